"""Imports an earlier release under another package name, to run it beside the current code."""

import importlib
import re
import sys
from functools import cache

from tests.shardlane.parking.lots import CONSUMER, TABLE
from tests.support.releases import checkout


def released(release, module=""):
    """Return the release's ``shardlane`` package, or one of its modules."""
    return importlib.import_module(f"{_package(release)}.{module}".rstrip("."))


def released_store(release, dynamodb):
    """Return the release's store on the table of the current store ``dynamodb``."""
    module = released(release, "parking.dynamodb_store")
    return module.DynamoDBParkingStore(TABLE, client=dynamodb._table.client)


def released_processor(release, store, **settings):
    old = released(release)
    policy = old.FailurePolicy.park(old.ParkingLot(consumer=CONSUMER, store=store), attempts=1)
    return old.KeyedBatchProcessor(on_failure=policy, **settings)


@cache
def _package(release):
    name, root = f"shardlane_{release}", checkout(release)
    source, target = root / "layers/shardlane/python/shardlane", root / "renamed" / name
    for path in source.rglob("*.py"):
        copy = target / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(re.sub(r"\bfrom shardlane\b", f"from {name}", path.read_text()))
    sys.path.append(str(target.parent))
    return name
