"""Makes the cost of a request to moto's DynamoDB independent of the size of the table.

moto copies the whole table for each action of a transaction, sorts the whole table for each query,
and keeps every item and copy for its dashboard. Here, moto's own code still validates and executes
each request, but on a view that contains only the items that the request can reach.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
from collections import defaultdict
from functools import cache
from itertools import dropwhile, islice
from typing import Any

from moto.core import responses, utils
from moto.core.base_backend import BaseBackend
from moto.core.serialize import ResponseSerializer
from moto.dynamodb.models import DynamoDBBackend
from moto.dynamodb.models.dynamo_type import DynamoType, Item
from moto.dynamodb.models.table import Table

moto_transaction = DynamoDBBackend.transact_write_items
moto_query = Table.query
moto_member = ResponseSerializer.get_value
moto_routes = vars(BaseBackend)["urls"].fget
_ROUTES: dict[type, Any] = {}
_VALUE_TYPES = frozenset(("S", "N", "B", "SS", "NS", "BS", "M", "L", "NULL", "BOOL"))
_QUERY_SIGNATURE = inspect.signature(moto_query)

_Key = tuple[DynamoType, DynamoType | None]


def install() -> None:
    """Patch moto in this process. Calling it again has no effect."""
    for owner, name, replacement in (
        (DynamoDBBackend, "transact_write_items", _run_transaction),
        (Table, "query", _query),
        (ResponseSerializer, "get_value", _get_member),
        (BaseBackend, "urls", property(_build_routes)),
        (responses, "method_names_from_class", cache(utils.method_names_from_class)),
        (Table, "__new__", staticmethod(_create_untracked)),
        (Item, "__new__", staticmethod(_create_untracked)),
    ):
        setattr(owner, name, replacement)


def _build_routes(backend: BaseBackend) -> Any:
    """Build a service's routes once. moto builds them for each request."""
    if type(backend) not in _ROUTES:
        _ROUTES[type(backend)] = moto_routes(backend)
    return _ROUTES[type(backend)]


def _create_untracked(cls: type, *_args: Any, **_kwargs: Any) -> Any:
    return object.__new__(cls)


def _get_member(serializer: ResponseSerializer, value: Any, key: str, shape: Any) -> Any:
    """Skip moto's search for other spellings of a value's type, which dominates large responses."""
    if key in _VALUE_TYPES and isinstance(value, dict):
        return value.get(key)
    return moto_member(serializer, value, key, shape)


class _View(Table):
    """A disposable table with the definition of another one, and initially no items."""

    def __init__(self, table: Table) -> None:
        vars(self).update(vars(table), items=defaultdict(dict))

    def __deepcopy__(self, _memo: object) -> _View:
        return self  # The view of a failed transaction is discarded, so it needs no backup.


def _store(table: Table, key: _Key, item: Item | None) -> None:
    hash_key, range_key = key
    items: dict[DynamoType, Any] = table.items if range_key is None else table.items[hash_key]
    place = hash_key if range_key is None else range_key
    if item is None:
        items.pop(place, None)
    else:
        items[place] = item


def _list_targets(
    backend: DynamoDBBackend, actions: list[dict[str, Any]]
) -> list[tuple[Table, _Key]]:
    targets = []
    for action in actions:
        # moto rejects an action without a valid table or key when it executes the transaction.
        with contextlib.suppress(Exception):
            (request,) = action.values()
            table = backend.get_table(request["TableName"])
            key = backend.get_keys_value(table, request.get("Key") or request["Item"])
            targets.append((table, key))
    return targets


def _run_transaction(backend: DynamoDBBackend, transact_items: list[dict[str, Any]]) -> None:
    targets = _list_targets(backend, transact_items)
    if any(table.stream_shard is not None for table, _ in targets):
        # A view shares the table's stream, so a failed transaction would leave stream records
        # behind. moto's backup of the whole table rolls them back.
        moto_transaction(backend, transact_items)
        return
    draft = copy.copy(backend)
    draft.tables = {name: _View(table) for name, table in backend.tables.items()}  # type: ignore[abstract]
    for table, key in targets:
        _store(draft.tables[table.name], key, copy.deepcopy(table.get_item(*key)))
    moto_transaction(draft, transact_items)
    for action, (table, key) in zip(transact_items, targets, strict=True):
        if "ConditionCheck" not in action:
            _store(table, key, draft.tables[table.name].get_item(*key))


def _query(table: Table, *args: Any, **kwargs: Any) -> Any:
    request = _QUERY_SIGNATURE.bind(table, *args, **kwargs).arguments
    if request.get("index_name") or request.get("filter_kwargs") or not table.has_range_key:
        return moto_query(table, *args, **kwargs)
    view = _View(table)  # type: ignore[abstract]
    view.items[request["hash_key"]] = {item.range_key: item for item in _read_page(table, request)}
    return moto_query(view, *args, **kwargs)


def _read_page(table: Table, request: dict[str, Any]) -> list[Item]:
    """Return the requested page's items and one extra item, so that moto detects a next page."""
    backward = request["scan_index_forward"] is False
    partition = list(table.items.get(request["hash_key"], {}).values())
    items = {item.range_key.cast_value: item for item in partition}
    positions = sorted(items, reverse=backward)
    if start_key := request["exclusive_start_key"]:
        start = DynamoType(start_key[table.range_key_attr]).cast_value
        positions = [
            position
            for position in positions
            if (position < start if backward else position > start)
        ]
    comparison, operands = request["range_comparison"], request["range_objs"]
    from_first_match = dropwhile(
        lambda item: comparison and not item.range_key.compare(comparison, operands),
        (items[position] for position in positions),
    )
    return list(islice(from_first_match, request["limit"] + 1 if request["limit"] else None))
