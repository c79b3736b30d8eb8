"""Builds the errors that sinks' clients raise, without a request."""

from functools import cache
from types import SimpleNamespace

import pytest
from botocore.eventstream import EventStream
from botocore.exceptions import ClientError, EventStreamError
from botocore.parsers import EventStreamJSONParser
from botocore.session import get_session

from tests.shardlane.client_failures import cases
from tests.support.event_streams import stream_message

INVALID_TOOL_USE = "Model produced invalid sequence as part of ToolUse."
FRAME_TOO_LARGE = "FRAME_ERROR - type 2, all octets = <<>>: {frame_too_large,140025,131064}"
CLASS_CAST = "java.lang.ClassCastException: UTF8Type cannot be cast to MapType"
UNENCODABLE = UnicodeEncodeError("utf-8", "\ud83d", 0, 1, "surrogates not allowed")
REDSHIFT_CLOSED = "BrokenPipe: server socket closed."
REDSHIFT_STATES = cases(["08006", "28000", "53300", "57P03"], ["22001", "23505", "42703", "XX000"])


def plain_error(code, status, message=""):
    error = {"Code": code, "Message": message}
    return ClientError({"Error": error, "ResponseMetadata": {"HTTPStatusCode": status}}, "")


def streamed_error(stream, member, **fields):
    """Return the error that botocore raises for a member of the event stream's shape."""
    body = SimpleNamespace(stream=lambda: [stream_message("exception", member, **fields)])
    with pytest.raises(EventStreamError, match=member) as raised:
        list(EventStream(body, stream, EventStreamJSONParser(), ""))
    return raised.value


def bedrock_error(member, message):
    return streamed_error(_load_converse_stream(), member, message=message)


@cache
def _load_converse_stream():
    return get_session().get_service_model("bedrock-runtime").shape_for("ConverseStreamOutput")


def error_of(module, *classes, message="from the stub", **attributes):
    """Imitate an exception of a client that only ``peers_clients.py`` can import."""
    kind = Exception
    for name in classes:
        kind = type(name, (kind,), {"__module__": module})
    error = kind(message)
    vars(error).update(attributes)
    return error


def pika_error(name, message=""):
    return error_of("pika.exceptions", "AMQPConnectionError", name, message=message)


def rejected_message(message="NOT_FOUND"):
    return error_of("pika.exceptions", "ChannelClosedByBroker", message=message)


def closed_channel():
    return error_of("pika.exceptions", "ChannelWrongStateError")


def cassandra_server_error(message):
    return cassandra_error({"host": error_of("cassandra.protocol", "ServerError", message=message)})


def cassandra_error(errors):
    return error_of("cassandra.cluster", "NoHostAvailable", errors=errors)


def redshift_error(name, argument):
    """Imitate an error of ``redshift_connector``, which only ``peers_clients.py`` can import."""
    return type(name, (Exception,), {"__module__": "redshift_connector.error"})(argument)
