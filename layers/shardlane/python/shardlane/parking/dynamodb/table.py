"""Sends requests to the parking table, and translates botocore's errors to shardlane's errors."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from io import BytesIO
from typing import Any

import boto3
from botocore import exceptions
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError

from shardlane.errors import ParkingError, StoreUnavailable, is_transient
from shardlane.formats.dynamodb import Item, serialize_item
from shardlane.parking.retries import abandonment, raise_if_abandoned
from shardlane.parking.transactions import TransactionCancelled
from shardlane.support.aws_errors import (
    add_advice,
    clarify_client_error,
    get_code_and_message,
    hide_header_value,
    is_denial,
)
from shardlane.support.certificates import reuse_root_certificates
from shardlane.support.truncation import reject_truncated_responses

MAX_CONNECTIONS = 300
"""The size of the connection pool. It allows one request for each of a batch processor's up to 256
concurrent handler calls. Connections are opened on demand."""
_EXPIRED_CODES = ("ExpiredToken", "RequestExpired", "RequestTimeTooSkewed")
_IDENTITY_PROVIDER_CODES = ("IDPCommunicationError", "InvalidIdentityToken")
"""The error codes that STS returns while it cannot reach the provider of a web identity."""
_WRONG_SESSION_CODES = ("AccessDeniedException", "ResourceNotFoundException")
"""The error codes that DynamoDB returns if a client has the wrong Region or role."""
_KEY_SCHEMA_ERROR_PATTERN = re.compile(
    "schema|key condition|missing the key|mismatch for key", re.IGNORECASE
)
_TRANSIENT_ERRORS = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    exceptions.ChecksumError,
    exceptions.CredentialRetrievalError,
    exceptions.MetadataRetrievalError,
    ResponseParserError,
)
_CONDITION_FAILED = "ConditionalCheckFailed"
"""DynamoDB's cancellation reason for a failed condition in a transaction. Outside a transaction,
the error code is this text followed by ``Exception``."""


@contextmanager
def parking_errors(resource: str, table: str = "", session_advice: str = "") -> Iterator[None]:
    """Translate the errors of the enclosed request to ``StoreUnavailable`` if they are transient,
    and to ``ParkingError`` otherwise. ``session_advice`` ends the message of an error that the
    wrong Region or role can cause."""
    raise_if_abandoned()
    try:
        yield
    except ClientError as error:
        is_retryable = is_transient(error.response) or _is_auth_expired(error)
        clarify_client_error(error)
        if table and _is_key_schema_error(error):
            add_advice(error, "Use a table with the string partition key pk and sort key sk")
        message = f"{resource}: {error}{_suggest_deployed_table(error, table)}"
        if session_advice and get_code_and_message(error)[0] in _WRONG_SESSION_CODES:
            message = f"{message.rstrip('. ')}. {session_advice}"
        raise (StoreUnavailable if is_retryable else ParkingError)(message) from error
    except _TRANSIENT_ERRORS as error:
        hide_header_value(error)
        raise StoreUnavailable(f"{resource}: {error}") from error
    except BotoCoreError as error:
        raise ParkingError(f"{resource}: {error}") from error
    except RuntimeError as error:
        # botocore raises a plain RuntimeError when refreshed credentials are still expired.
        if type(error) is not RuntimeError:
            raise
        raise StoreUnavailable(f"{resource}: {error}") from error


def _suggest_deployed_table(error: ClientError, table: str) -> str:
    """Return advice to use the table in ``PARKING_TABLE`` if the requested table is a different one
    and does not exist. Otherwise, return an empty string."""
    deployed = os.environ.get("PARKING_TABLE")
    is_missing = error.response.get("Error", {}).get("Code") == "ResourceNotFoundException"
    if not (is_missing and table and deployed) or deployed == table:
        return ""
    return (
        f"; PARKING_TABLE names another table, {deployed}. "
        "To use that one, set on_failure=failure_policy(os.environ)"
    )


def _describe_default_session(client: Any) -> str:
    """Return advice for a client that was created from boto3's default session, which the
    application may have changed to reach its own sink."""
    region = getattr(getattr(client, "meta", None), "region_name", None)
    return (
        f"The request used boto3's default session, in {region}. If you called "
        "boto3.setup_default_session for another client, create that client from its own "
        "boto3.Session instead"
    )


def _is_auth_expired(error: ClientError) -> bool:
    """Return whether the request may succeed when it is retried with new credentials or a new
    signature."""
    code, message = get_code_and_message(error)
    if code == "InvalidSignatureException":
        return not is_denial(code, message)
    if code == "SignatureDoesNotMatch":  # STS also uses this code for a skewed clock.
        return message.startswith(("Signature expired", "Signature not yet current"))
    return code.startswith(_EXPIRED_CODES) or code in _IDENTITY_PROVIDER_CODES


def _is_key_schema_error(error: ClientError) -> bool:
    code, message = get_code_and_message(error)
    return code == "ValidationException" and _KEY_SCHEMA_ERROR_PATTERN.search(message) is not None


def _parse_failed_conditions(error: ClientError, resource: str) -> list[bool]:
    """Return for each write of a cancelled transaction whether its condition failed.

    Raise ``StoreUnavailable`` if any write was in conflict or throttled, because a retry may then
    find that other conditions fail. Raise ``ParkingError`` for any other cancellation reason.
    Re-raise an error that is not a cancellation.
    """
    if error.response["Error"]["Code"] != "TransactionCanceledException":
        raise error
    reasons: list[Any] = error.response.get("CancellationReasons", [])
    codes = [reason.get("Code", "None") for reason in reasons]
    if is_transient(error.response):
        message = f"{resource}: transaction cancelled: {', '.join(codes)}"
        raise TransactionCancelled(message, codes) from error
    if set(codes) - {"None"} != {_CONDITION_FAILED}:
        raise ParkingError(f"{resource}: transaction rejected: {error}") from error
    return [code == _CONDITION_FAILED for code in codes]


def create_client(service: Any) -> Any:
    """Create a boto3 client with short timeouts and no retries. The caller retries, because it
    knows the deadline."""
    config = Config(
        connect_timeout=1,
        read_timeout=2,
        retries={"total_max_attempts": 1},
        max_pool_connections=MAX_CONNECTIONS,
    )
    # Use boto3's default session, to share the loaded service models with the application's
    # clients.
    client = boto3.client(service, config=config)
    reuse_root_certificates(client)
    return client


class _GuardedBody(BytesIO):
    """A request body whose ``read`` raises an error if the caller has stopped waiting for the
    request. This prevents a late write: the body is read only after name resolution and the TLS
    handshake, which can be slow."""

    def read(self, size: int | None = -1, /) -> bytes:
        raise_if_abandoned()
        return super().read(size)


def _stop_abandoned_request(**_: Any) -> None:
    raise_if_abandoned()


def _guard_request_body(request: Any, event_name: str, **_: Any) -> None:
    is_read = event_name.endswith(("Query", "GetItem"))
    if not is_read and abandonment.get() is not None and isinstance(request.body, bytes):
        request.body = _GuardedBody(request.body)


def _skip_item_parser(
    response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: Any
) -> None:
    """Take the items of a Query response directly from its JSON, bypassing botocore's parser.

    That parser takes ten times as long as the rest of a lookup, and changes only binary values. It
    is still used for a page that is invalid or may contain a binary value.
    """
    body = response_dict["body"]
    if response_dict["status_code"] != 200 or b'"B"' in body or b'"BS"' in body:
        return
    with suppress(ValueError, RecursionError):
        if isinstance(page := json.loads(body), dict) and "Items" in page:
            customized_response_dict["Items"] = page.pop("Items")
            response_dict["body"] = json.dumps(page).encode()


def _add_hooks(client: Any) -> None:
    """Register botocore hooks that speed up Query parsing and stop a request whose caller is no
    longer waiting.

    Other users of the client get the same results as before. A test double that has no event system
    gets no hooks.
    """
    if (events := getattr(getattr(client, "meta", None), "events", None)) is None:
        return
    # Check just before sending that the caller is still waiting. It may have given up while the
    # request waited for credentials, for a retry or for a connection.
    events.register_last("before-send.dynamodb", _stop_abandoned_request, "shardlane-check")
    events.register_last("before-send", _guard_request_body, "shardlane-body")
    events.register("before-parse.dynamodb.Query", _skip_item_parser, "shardlane-items")


class Table:
    """A table with the string keys ``pk`` and ``sk``. Every read is strongly consistent."""

    def __init__(self, name: str, client: Any = None) -> None:
        self.name = name
        self.where = f"table {name}"
        self._may_batch_get = True
        with parking_errors(self.where):
            self.client = client or create_client("dynamodb")
        self._session_advice = "" if client else _describe_default_session(self.client)
        _add_hooks(self.client)
        reject_truncated_responses(self.client)

    def get(self, key: Item) -> Item | None:
        item: Item | None = self._call("get_item", Key=key, ConsistentRead=True).get("Item")
        return item

    def get_batch(self, pk: str, sks: Sequence[str]) -> dict[str, Item | None]:
        """Read at least one of the requested items. Return a mapping from sort key to item, with
        None for an item that does not exist. Sort keys that were not read are omitted."""
        keys = [serialize_item({"pk": pk, "sk": sk}) for sk in sks]
        response = self._batch_get(keys) if self._may_batch_get else None
        if response is None:
            return {sks[0]: self.get(keys[0])}
        # Ignore the keys of ``Responses``, which can be either the table's name or its ARN.
        items_by_sk: dict[str, Item | None] = dict.fromkeys(sks)
        for items in response["Responses"].values():
            items_by_sk.update((item["sk"]["S"], item) for item in items)
        for request in response.get("UnprocessedKeys", {}).values():
            for key in request["Keys"]:
                del items_by_sk[key["sk"]["S"]]
        if not items_by_sk:
            raise StoreUnavailable(f"{self.where}: BatchGetItem was throttled")
        return items_by_sk

    def query(
        self, pk: str, limit: int | None = None, after: str = "", *, ascending: bool = True
    ) -> list[Item]:
        pages = self.pages(pk, limit, after, ScanIndexForward=ascending)
        return [item for page in pages for item in page["Items"]]

    def count(self, pk: str, limit: int | None = None, after: str = "") -> int:
        return sum(page["Count"] for page in self.pages(pk, limit, after, Select="COUNT"))

    def put(self, item: Item, condition: str = "", **values: Any) -> bool:
        """Write an item and return whether the condition held."""
        return self._call("put_item", Item=item, **build_expression(condition, values)) is not None

    def delete(self, key: Item, condition: str = "", **values: Any) -> bool:
        """Delete an item and return whether the condition held."""
        return self._call("delete_item", Key=key, **build_expression(condition, values)) is not None

    def update(self, key: Item, update: str, condition: str = "", **values: Any) -> Item | None:
        """Update an item and return it, or return None if the condition failed."""
        response = self._call(
            "update_item",
            Key=key,
            UpdateExpression=update,
            ReturnValues="ALL_NEW",
            **build_expression(condition, values),
        )
        return None if response is None else response["Attributes"]

    def transact(self, writes: Sequence[tuple[str, Mapping[str, Any]]]) -> list[bool]:
        """Apply all writes or none. Return for each write whether its condition failed."""
        items = [{action: {"TableName": self.name, **request}} for action, request in writes]
        with parking_errors(self.where, self.name, self._session_advice):
            try:
                self.client.transact_write_items(TransactItems=items)
            except ClientError as error:
                return _parse_failed_conditions(error, self.where)
        return [False] * len(writes)

    def _batch_get(self, keys: list[Item]) -> Any:
        """Call BatchGetItem and return its response, or None if the IAM role lacks permission for
        the call. Earlier releases did not grant that permission."""
        request = {self.name: {"Keys": keys, "ConsistentRead": True}}
        with parking_errors(self.where, self.name, self._session_advice):
            try:
                return self.client.batch_get_item(RequestItems=request)
            except ClientError as error:
                if not error.response["Error"]["Code"].startswith("AccessDenied"):
                    raise
        self._may_batch_get = False
        return None

    def pages(self, pk: str, limit: int | None, after: str, **request: Any) -> Iterator[Any]:
        request |= {
            "ConsistentRead": True,
            "KeyConditionExpression": "pk = :pk AND sk > :after" if after else "pk = :pk",
            "ExpressionAttributeValues": serialize_item(
                {":pk": pk} | ({":after": after} if after else {})
            ),
        }
        while limit is None or limit > 0:
            page = self._call("query", **request | ({"Limit": limit} if limit else {}))
            yield page
            if "LastEvaluatedKey" not in page:
                return
            limit = None if limit is None else limit - page["Count"]
            request["ExclusiveStartKey"] = page["LastEvaluatedKey"]

    def _call(self, operation: str, **request: Any) -> Any:
        """Call a DynamoDB operation and return its response, or None if its condition failed."""
        with parking_errors(self.where, self.name, self._session_advice):
            try:
                return getattr(self.client, operation)(TableName=self.name, **request)
            except ClientError as error:
                if error.response["Error"]["Code"] != f"{_CONDITION_FAILED}Exception":
                    raise
                return None


def build_expression(condition: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request fields for a condition expression and its ``:name`` placeholders."""
    request: dict[str, Any] = {"ConditionExpression": condition} if condition else {}
    if values:
        named = {f":{name}": value for name, value in values.items()}
        request["ExpressionAttributeValues"] = serialize_item(named)
    return request
