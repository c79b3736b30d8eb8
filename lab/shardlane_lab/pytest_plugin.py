"""pytest fixtures that run your handler behind a mapping or in a worker, in virtual time.

They need neither Docker nor a network::

    def test_a_bad_order_is_discarded_alone(kinesis_mapping):
        trial = kinesis_mapping(my_app.handler, bisect_batch_on_function_error=True,
                                maximum_retry_attempts=2, report_batch_item_failures=True)
        trial.put_all([({"id": 1}, "alice"), ("not JSON", "bob"), ({"id": 2}, "carol")])
        trial.settle()
        assert trial.on_failure[0]["KinesisBatchInfo"]["batchSize"] == 1

pytest loads the plugin automatically when ``shardlane-lab`` is installed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    # These imports are deferred until the fixture is used, because pytest loads this plugin in
    # every run.
    from shardlane_lab.aws.functions import Handler
    from shardlane_lab.aws.mapping_config import MappingConfig
    from shardlane_lab.aws.trial import MappingTrial
    from shardlane_lab.worker_trial import WorkerTrial


def pytest_configure() -> None:
    """Sets a default region, because a handler's module may create AWS clients on import."""
    os.environ.setdefault("AWS_DEFAULT_REGION", "us-east-1")


class MappingTrials:
    """A factory that creates ``MappingTrial`` objects and closes them at the end of the test."""

    def __init__(self, closing: ExitStack) -> None:
        self._closing = closing

    def __call__(
        self, handler: Handler, *, config: MappingConfig | None = None, **options: Any
    ) -> MappingTrial:
        """Create a stream and a mapping that invokes ``handler(event, context)``.

        By default the mapping starts at TRIM_HORIZON, reads partial batch responses, bisects failed
        batches and reports discarded ones in ``trial.on_failure``. Parking tables are replaced with
        in-memory stores, and a handler that has one receives a redrive event every minute.

        Args:
            handler: The Lambda function handler.
            config: A complete mapping, such as ``read_assembly(folder).mappings[0].config``.
            **options: Fields of ``MappingConfig`` (``batch_size=10``) or of ``TrialSettings``
                (``source="efo"``, ``shards=2``, ``timeout_s=5``).

        Raises:
            TypeError: An option is unknown.
            MappingError: A mapping parameter is out of range.
        """
        from shardlane_lab.aws.trial import MappingTrial, split_options

        mapping_config, settings = split_options(config, {"redrives": True, **options})
        return self._closing.enter_context(MappingTrial(handler, mapping_config, settings))


@pytest.fixture
def kinesis_mapping() -> Iterator[MappingTrials]:
    """Provides ``kinesis_mapping(handler, **options)``, which returns a ``MappingTrial``.

    See ``MappingTrials`` for the options.
    """
    with ExitStack() as exit_stack:
        yield MappingTrials(exit_stack)


@pytest.fixture
def kinesis_worker() -> Iterator[Callable[..., WorkerTrial]]:
    """``kinesis_worker(handler, plan, **options)`` creates a ``WorkerTrial``."""
    from shardlane_lab.worker_trial import WorkerTrial

    with ExitStack() as exit_stack:
        yield lambda *args, **options: exit_stack.enter_context(WorkerTrial(*args, **options))
