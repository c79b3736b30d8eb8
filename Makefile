# Run `make` without a target to list the commands.
BIN := .venv/bin
INSTALLED := .venv/.installed

# A finished setup keeps its interpreter, unless PYTHON on the command line names another one.
IDENTIFY := -c 'import sys; print(sys.base_prefix, sys.version_info[:2])' 2>/dev/null
IN_USE := $(shell $(BIN)/python $(IDENTIFY))
ifneq ($(and $(IN_USE),$(wildcard $(INSTALLED))),)
PYTHON := $(BIN)/python
endif
PYTHON ?= python3
ifneq ($(shell $(PYTHON) $(IDENTIFY)),$(IN_USE))
# Without this option, venv would keep its links to the previous interpreter.
CLEAR := --clear
.PHONY: $(INSTALLED)
endif

# The targets start dozens of short processes. Without cached bytecode, each would recompile its imports.
export PYTHONDONTWRITEBYTECODE :=

# A test that lacks something from `make setup` fails here. Outside make, it is skipped.
export REQUIRE_FULL_SETUP := 1

.DEFAULT_GOAL := help
.PHONY: help setup demo test test-long test-deploy coverage realtime soak lowest recipes peers rehearse check format docs lock clean

help: ## List the commands
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-11s %s\n", $$1, $$2}'

setup: $(INSTALLED) ## Create .venv and install all dependencies

# The version and the constructs are installed as copies, so a change needs another installation.
COPIED := layers/shardlane/python/shardlane/__init__.py $(wildcard stacks/constructs/*.py)
CLIENTS := tests/lab/kinesis/contract/requirements-clients
REQUIREMENTS := requirements.txt requirements-dev.txt $(CLIENTS).txt
$(INSTALLED): $(REQUIREMENTS) pyproject.toml lab/pyproject.toml $(COPIED)
	@$(PYTHON) tools/check_machine.py
	@echo "Setting up .venv (once; about a minute) …"
	@$(PYTHON) -m venv $(CLEAR) .venv
	@$(BIN)/python tools/install.py
	@touch $(INSTALLED)

SECONDS ?= 20
OUT ?= out/demo
demo: setup ## Compare the four consumers on this machine: two rounds of 20 s, report in out/demo
	@$(BIN)/shardlane-lab demo --seconds $(SECONDS) --out $(OUT)

# Every worker collects every test, so more workers than cores would only add work.
XDIST := $(BIN)/python -m pytest --dist loadscope --no-loadscope-reorder
MARKERS := not long
test: export WITHOUT_GIT_HISTORY := 1
test: setup ## Run the tests that are not marked `long`, and list those over three seconds
	@$(XDIST) -m "$(MARKERS)" -n logical --maxprocesses 4 --durations 0 --durations-min 3

# Many of these tests wait for other processes, so it takes four workers to keep two cores busy.
PYTEST := $(XDIST) -n 4
test-long: setup ## Run the tests that are marked `long` or listed in tests/slow.toml
	@$(PYTEST) -m long --durations 25

# The CDK CLI is pinned so that a new version cannot fail CI. Raise it when aws-cdk-lib requires a later one.
test-deploy: export REHEARSAL_CDK_VERSION := 2.1149.0
test-deploy: setup ## Deploy the unedited app (tests/shipped) on a local AWS emulator, invoke it and destroy it
	@$(BIN)/python tools/rehearse.py --only default

TESTS := tests/shardlane
coverage: export WITHOUT_GIT_HISTORY := 1
coverage: setup ## List the library's branches that its short tests miss, with a report in out/coverage
	@$(BIN)/coverage run --source layers/shardlane/python/shardlane -m pytest -q -m "$(MARKERS)" $(TESTS)
	@$(BIN)/coverage report
	@$(BIN)/coverage html

REAL_TIME := \
  $(addprefix cli/,common/test_exit_status.py stuck/test_stuck_timeouts.py) \
  $(addprefix e2e/,operations whole_functions docs/test_bulk_sinks.py docs/test_demo.py \
    docs/test_deployment_page.py \
    docs/test_async_client.py docs/test_python_blocks.py docs/test_quick_start.py docs/test_worker_quick_start.py) \
  $(addprefix lab/,aws kinesis/contract mapping/test_local_stack.py verify cli/test_aws_run.py \
    cli/test_lab_command_run.py) \
  $(addprefix shardlane/batch/,recovery/test_processor_timeouts.py recovery/test_watchdog.py \
    test_processor_async.py test_processor_bulk.py test_processor_memory.py \
    test_processor_threads.py) \
  $(addprefix shardlane/consumer/,contract processes supervision test_embedding.py \
    test_thread_stress.py) \
  $(addprefix shardlane/parking/,dynamodb/test_table_requests.py test_processor_parking.py \
    redrive/test_redrive_in_lambda.py) \
  shardlane/kcl/test_kcl_daemon.py stacks/test_alarms_on_a_running_stack.py
realtime: setup ## Run the tests that use real time, for example beside a busy process
	@$(PYTEST) $(addprefix tests/,$(REAL_TIME))

SHARE ?= 1
soak: setup ## Run the long tests, which take hours (SHARE=0.01 shortens them)
	@$(BIN)/python tools/soak.py --share $(SHARE)

PROCESSOR_TESTS := batch formats handling parking test_batch_metrics.py test_policy.py test_record.py \
  test_typed_value.py
lowest: setup ## Test the Lambda processor with the oldest Powertools and boto3 that pyproject.toml allows
	@rm -rf .venv/lowest
	@$(BIN)/uv pip install --quiet --system-certs --python $(BIN)/python --target .venv/lowest \
	  --resolution lowest-direct -r pyproject.toml --extra aws
	@PYTHONPATH="$(CURDIR)/.venv/lowest" $(PYTEST) -q $(addprefix tests/shardlane/,$(PROCESSOR_TESTS)) \
	  --ignore=tests/shardlane/parking/test_every_condition.py

recipes: setup ## Test the manual's database examples with PostgreSQL, MariaDB and PgBouncer
	@$(BIN)/python -m pip install -q --upgrade --target .venv/databases -r tests/e2e/docs/peers_databases.txt
	@PYTHONPATH=.venv/databases $(BIN)/python -m pytest -q tests/e2e/docs/peers_databases.py tests/e2e/docs/peers_recipes.py \
	  tests/e2e/docs/peers_flask.py tests/e2e/docs/peers_own_consumer.py

peers: lowest recipes ## Test with real databases, SDKs, OpenTofu, the worker's image and third-party consumers (see CONTRIBUTING.md)
	@$(BIN)/python -m pip install -q --upgrade --target .venv/peers -r tests/shardlane/peers_clients.txt
	@PYTHONPATH=.venv/peers $(BIN)/python -m pytest -q -W ignore::DeprecationWarning tests/shardlane/peers_clients.py
	@$(BIN)/python -m pip install -q --upgrade --target .venv/peers-old -r tests/shardlane/peers_clients_old.txt
	@PYTHONPATH=.venv/peers-old:.venv/peers $(BIN)/python -m pytest -q -W ignore::DeprecationWarning \
	  tests/shardlane/peers_clients.py -k clickhouse
	@$(BIN)/python -m pip install -q --upgrade --target .venv/monitoring -r tests/e2e/docs/peers_monitoring.txt
	@PYTHONPATH=.venv/monitoring $(BIN)/python -m pytest -q tests/e2e/docs/peers_monitoring.py
	@$(BIN)/python -m bench.databases
	@$(BIN)/python -m pytest -q tests/e2e/whole_functions/soak_whole_functions.py -k "not sqlite3"
	@$(BIN)/python -m pytest -q tests/stacks/soak_typescript.py
	@$(BIN)/python -m pytest -q tests/stacks/peers_worker_image.py
	@$(BIN)/python tools/check_terraform.py
	@$(BIN)/python -m pytest -q tests/e2e/operations/peers_terraform.py
	@$(BIN)/python -m bench.peers.run

rehearse: setup ## Deploy, update and destroy the CDK apps on a local AWS emulator
	@$(BIN)/python tools/rehearse.py

check: setup ## Check formatting, lint, types, imports, compatibility and the docs site
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy
	@$(BIN)/python tools/import_directions.py
	@$(BIN)/python tools/code_shape.py
	@$(BIN)/python -m tools.surface check tools/released/interface.txt
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

format: setup ## Format the code, apply lint fixes and regenerate the reference and the SAM template
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .
	@$(BIN)/python tools/cli_reference.py
	@$(BIN)/python -m tools.api_reference
	@$(BIN)/python -m shardlane_lab.experiment.fields > docs/reference/experiments.md
	@$(BIN)/python -m tools.template

docs: setup ## Serve the documentation site on http://127.0.0.1:8000
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs serve

LAYER := layers/dependencies/requirements
UPGRADE :=
# The layer takes the project's versions, so that the tests run with the packages that are deployed.
lock: setup ## Pin the dependencies; UPGRADE="NAME …" also upgrades packages of the project and its layer
	@for package in $(UPGRADE:%='%'); do \
	  grep -qi "^$$(echo "$${package%%[<=>~!]*}" | tr _ -)==" requirements-dev.txt $(LAYER).txt || \
	  { echo "error: neither requirements-dev.txt nor $(LAYER).txt pins $$package" >&2; exit 1; }; done
	@$(BIN)/uv pip compile --universal --quiet --group dev --extra lab --extra prometheus \
	  pyproject.toml lab/pyproject.toml --no-emit-package shardlane $(UPGRADE:%=--upgrade-package '%') \
	  --custom-compile-command "make lock" --output-file requirements-dev.txt
	@$(BIN)/uv pip compile --quiet --generate-hashes --no-annotate --python-version 3.13 \
	  --python-platform x86_64-manylinux2014 $(LAYER).in --constraints requirements-dev.txt \
	  $(UPGRADE:%=--upgrade-package '%') --custom-compile-command "make lock" --output-file $(LAYER).txt
	@$(BIN)/uv pip compile --universal --quiet $(CLIENTS).in \
	  --custom-compile-command "make lock" --output-file $(CLIENTS).txt
	@printf '%s\n' ministack==1.5.33 boto3 | $(BIN)/uv pip compile --universal --quiet --no-annotate - \
	  --custom-compile-command "make lock" --output-file tools/emulator_requirements.txt

clean: ## Delete generated files, except .venv
	@rm -rf out cdk.out .pytest_cache .mypy_cache .ruff_cache .hypothesis
