"""The files and build arguments of the worker's image, and the permission to pull an image."""

import json
import re
import shlex

import pytest

from stacks.errors import SettingsError
from stacks.settings import stage_settings
from tests.e2e.docs.blocks import ROOT
from tests.stacks.construct_helpers import warnings_of
from tests.stacks.own_worker import FOLDER, write_files
from tests.stacks.worker_stack import PUBLIC_IMAGE, WorkerStack
from tests.stacks.worker_task import TASK, container, image_source

pytestmark = pytest.mark.long("it synthesizes a stack for each case")

USED = [
    "LICENSE",
    "README.md",
    "cli/shardlane_cli/main.py",
    "deploy/Dockerfile",
    "layers/shardlane/python/shardlane/__init__.py",
    "pyproject.toml",
    "stacks/constructs/layer.py",
]
UNUSED = [
    "cdk.json",
    "deploy/terraform/main.tf",
    "examples/worker/orders.py",
    "functions/ledger2/handler.py",
    "functions/order_latency/handler.py",
    "layers/dependencies/requirements.txt",
    "stacks/order_latency_stack.py",
    "stacks/constructs/__pycache__/layer.cpython-313.pyc",
    f"{FOLDER}/.DS_Store",
    f"{FOLDER}/.mypy_cache/3.13/handler.json",
    f"{FOLDER}/.venv/lib/module.py",
    f"{FOLDER}/models/__pycache__/order.cpython-313.pyc",
]
HANDLER, REQUIREMENTS = f"{FOLDER}/handler.py", f"{FOLDER}/requirements.txt"
REPOSITORY = "444455556666.dkr.ecr.us-west-2.amazonaws.com/orders/worker"
DIGEST = "sha256:" + "ab" * 32


@pytest.fixture
def built(tmp_path):
    """Returns a function that writes files and synthesizes a worker with a built image."""
    write_files(tmp_path, dict.fromkeys([*USED, *UNUSED, HANDLER], ""))

    def synthesize(files=None, architecture="arm64", **settings):
        write_files(tmp_path, files or {})
        stack = WorkerStack(tmp_path)
        stack.add_worker(
            {"image": "built", "folder": FOLDER, "handler": "handler:handle"} | settings,
            architecture,
        )
        return stack.synthesize()

    return synthesize


def staged(app):
    folder = app.folder / image_source(app)["directory"]
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("written", "folder"),
    [
        (FOLDER, FOLDER),
        (f"./{FOLDER}/", FOLDER),
        ("ledger", "ledger"),
        ("examples/sam", "examples/sam"),
        ("services/v1.2/größere ledger", "services/v1.2/größere ledger"),
    ],
)
def test_the_context_has_only_the_folder_and_the_files_of_shardlane(built, written, folder):
    files = [f"{folder}/handler.py", f"{folder}/models/order.py"]
    app = built(dict.fromkeys(files, ""), folder=written)
    assert staged(app) == {*USED, *files}
    assert image_source(app)["dockerBuildArgs"] == {"HANDLERS": folder}
    assert warnings_of(app, "shop") == []


def test_the_context_has_every_path_that_the_dockerfile_copies(built):
    lines = re.findall(r"(?m)^COPY ([^$]+?) \S+$", (ROOT / "deploy/Dockerfile").read_text("utf-8"))
    paths, files = shlex.split(" ".join(lines)), staged(built())
    assert "stacks/constructs" in paths
    assert [path for path in paths if not any(file.startswith(path) for file in files)] == []


def test_the_image_changes_only_with_the_files_that_its_build_uses(built):
    image = container(built())["Image"]
    assert container(built(dict.fromkeys(UNUSED, "changed")))["Image"] == image
    assert container(built({HANDLER: "changed"}))["Image"] != image


@pytest.mark.parametrize("package", ["common", "layers/shop/python/common"])
def test_a_link_to_shared_code_is_staged_as_its_files(built, tmp_path, package):
    write_files(tmp_path, {f"{package}/money.py": "CENTS = 100"})
    assert staged(built()) == {*USED, HANDLER}
    (tmp_path / FOLDER / "common").symlink_to(f"../../{package}")
    app = built()
    assert f"{FOLDER}/common/money.py" in staged(app)
    write_files(tmp_path, {f"{package}/money.py": "CENTS = 1000"})
    assert container(built())["Image"] != container(app)["Image"]


@pytest.mark.parametrize("folder", [FOLDER, None])
@pytest.mark.parametrize(
    ("architecture", "platform"), [("arm64", "linux/arm64"), ("x86_64", "linux/amd64")]
)
def test_the_image_is_built_for_the_platform_of_its_task(built, folder, architecture, platform):
    app = built(folder=folder, architecture=architecture)
    assert image_source(app)["platform"] == platform
    assert app.one(TASK).properties["RuntimePlatform"]["CpuArchitecture"] == architecture.upper()


def test_a_folder_with_requirements_asks_the_build_to_install_them(built):
    arguments = image_source(built({REQUIREMENTS: "pydantic"}))["dockerBuildArgs"]
    assert arguments == {"HANDLERS": FOLDER, "REQUIREMENTS": "requirements.txt"}


def test_without_a_folder_the_dockerfile_chooses_among_the_examples(built):
    files = {"examples/mine/orders.py": "", "examples/worker/requirements.txt": "pydantic"}
    app = built(files, folder=None)
    assert "dockerBuildArgs" not in image_source(app)
    assert staged(app) >= {*USED, *files, "examples/worker/orders.py"}
    assert warnings_of(app, "shop") == []


@pytest.mark.parametrize("folder", ["functions/ledgr", HANDLER])
def test_a_missing_folder_is_rejected(built, folder):
    with pytest.raises(SettingsError, match=rf"worker\.folder must name an existing .*{folder} is"):
        built(folder=folder)


@pytest.mark.parametrize(
    "folder", ["", ".", "./", "..", "../ledger", "a/../..", "/srv/ledger", "a\\b", "a/*", "a\nb", 7]
)
def test_a_path_that_names_no_folder_inside_the_repository_is_rejected(built, folder):
    with pytest.raises(SettingsError, match=r"worker\.folder must be the relative path of a"):
        built(folder=folder)


def test_a_folder_without_an_image_is_accepted():
    worker = stage_settings("dev", {"dev": {"worker": {"folder": FOLDER}}}).worker
    assert (worker.folder, worker.image) == (FOLDER, None)


def test_a_folder_beside_another_image_is_rejected(built):
    with pytest.raises(SettingsError, match="worker: folder requires the image 'built', got 'pub"):
        built(image=PUBLIC_IMAGE)


@pytest.mark.parametrize(
    ("handler", "missing"),
    [
        ("orders:handle", "orders.py"),
        ("shop.refunds:handle", "shop/refunds.py"),
        ("shop:handle", None),
        ("shop.orders:handle", None),
    ],
)
def test_a_missing_handler_module_causes_a_warning(built, handler, missing):
    files = {f"{FOLDER}/shop/__init__.py": "", f"{FOLDER}/shop/orders.py": ""}
    warnings = warnings_of(built(files, handler=handler), "shop")
    assert [f"worker.folder has no {missing}" in each for each in warnings] == [True] * bool(
        missing
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "files",
    [
        {REQUIREMENTS: "--index-url https://user:hunter2@example.com/simple\npydantic"},
        {REQUIREMENTS: "pydantic\n# --extra-index-url=https://hunter2@example.com/simple"},
        {REQUIREMENTS: "shop @ https://${USER}:hunter2@example.com/shop-1-py3-none-any.whl"},
        {f"{FOLDER}/requirements.in": "-i https://user:hunter2@example.com/simple"},
        {f"{FOLDER}/pyproject.toml": 'url = "https://user:hunter2@example.com/simple"'},
        {
            REQUIREMENTS: "-r pins/base.txt\r\n",
            f"{FOLDER}/pins/base.txt": "-r ../requirements.txt\n--constraint=index.txt",
            f"{FOLDER}/pins/index.txt": "-i https://me@example.com:hunter2@example.com/simple",
        },
    ],
)
def test_an_index_password_is_rejected_before_it_is_staged(built, tmp_path, files, encoding):
    with pytest.raises(SettingsError, match=r"must not have a password.*your own image") as error:
        built({name: text.encode(encoding) for name, text in files.items()})
    assert "hunter2" not in str(error.value)
    assert list(tmp_path.glob("cdk.out.*/asset.*")) == []


def test_a_password_variable_causes_a_warning_and_stays_unexpanded(built, monkeypatch):
    monkeypatch.setenv("TOKEN", "hunter2")
    app = built({REQUIREMENTS: "--index-url https://user:${TOKEN}@example.com/simple"})
    (warning,) = warnings_of(app, "shop")
    assert "does not receive ${TOKEN}" in warning
    files = (path for path in app.folder.rglob("*") if path.is_file())
    assert [path for path in files if b"hunter2" in path.read_bytes()] == []


def test_a_url_without_a_password_is_accepted(built):
    text = "-i https://example.com:8443/simple\nshop @ git+https://example.com/shop.git@v1\n"
    text += "# https://example.com?contact=me@example.com\n"
    assert warnings_of(built({REQUIREMENTS: text}), "shop") == []


@pytest.mark.parametrize("folder", [FOLDER, None])
def test_a_built_image_has_a_volume_for_temporary_files(built, folder):
    app = built(folder=folder)
    (volume,), (mount,) = app.one(TASK).properties["Volumes"], container(app)["MountPoints"]
    assert mount == {"ContainerPath": "/tmp", "ReadOnly": False, "SourceVolume": volume["Name"]}
    assert container(app)["ReadonlyRootFilesystem"] is True


def test_nothing_is_mounted_in_another_image(built):
    app = built(image=PUBLIC_IMAGE, folder=None)
    assert "Volumes" not in app.one(TASK).properties
    assert "MountPoints" not in container(app)


@pytest.mark.parametrize(
    ("suffix", "pulled"),
    [(":7", ":7"), ("", ":latest"), (f"@{DIGEST}", f"@{DIGEST}"), (f":7@{DIGEST}", f"@{DIGEST}")],
)
def test_the_task_may_pull_a_private_image(built, suffix, pulled):
    app = built(image=REPOSITORY + suffix, folder=None)
    host, _, path = container(app)["Image"]["Fn::Join"][1]
    assert f"{host}amazonaws.com{path}" == REPOSITORY + pulled
    role, _ = app.follow(app.one(TASK).properties["ExecutionRoleArn"])
    (statement,) = (each for each in app.statements(role) if "ecr:BatchGetImage" in each["Action"])
    assert ":ecr:us-west-2:444455556666:repository/orders/worker" in json.dumps(statement)
    assert "ecr:GetAuthorizationToken" in json.dumps(app.statements(role))
