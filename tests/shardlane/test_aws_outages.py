"""The classification of AWS errors, compared with botocore's service models and retry tables."""

import pytest
from botocore.loaders import Loader
from botocore.model import ServiceModel
from botocore.retries.standard import ThrottledRetryableChecker, TransientRetryableChecker

from shardlane.errors import is_transient
from tests.shardlane.client_failures import cases, raising, waits
from tests.shardlane.sink_errors import INVALID_TOOL_USE, bedrock_error, plain_error, streamed_error

RETRIED_CODES = {
    *ThrottledRetryableChecker._THROTTLED_ERROR_CODES,
    *TransientRetryableChecker._TRANSIENT_ERROR_CODES,
    "IDPCommunicationError",  # botocore.retries.special retries it for STS.
}


def list_modeled_errors(service):
    """Yield each error of the service's event streams, as streamed and as a plain response."""
    # A loader keeps every model that it has read, so each service gets its own.
    description = Loader().load_service_model(service, "service-2")
    for name, shape in description["shapes"].items():
        if shape.get("eventstream"):
            stream = ServiceModel(description).shape_for(name)
            for member, error in stream.members.items():
                if error.metadata.get("exception"):
                    default = 500 if error.metadata.get("fault") else 400
                    status = error.metadata.get("error", {}).get("httpStatusCode", default)
                    yield streamed_error(stream, member), plain_error(error.error_code, status)


@pytest.mark.long("it reads every service model of botocore")
def test_an_error_has_the_same_verdict_in_a_stream_as_in_a_plain_response():
    verdicts = {
        (service, streamed.response["Error"]["Code"]): (
            waits(raising(streamed)),
            waits(raising(plain)),
        )
        for service in Loader().list_available_services("service-2")
        for streamed, plain in list_modeled_errors(service)
    }
    assert [name for name, (streamed, plain) in verdicts.items() if streamed != plain] == []
    assert verdicts["bedrock-runtime", "throttlingException"] == (True, True)
    assert verdicts["bedrock-runtime", "validationException"] == (False, False)


@pytest.mark.parametrize("code", [503, None])
def test_a_server_error_is_an_outage_even_if_its_code_is_not_text(code):
    assert waits(raising(plain_error(code, 503)))


def test_every_code_that_botocore_retries_is_an_outage():
    assert [code for code in RETRIED_CODES if not waits(raising(plain_error(code, 400)))] == []


@pytest.mark.parametrize(
    ("message", "outage"), cases(["Retry your request.", ""], [INVALID_TOOL_USE])
)
def test_a_model_stream_error_is_an_outage_unless_it_reports_invalid_tool_use(message, outage):
    streamed = bedrock_error("modelStreamErrorException", message)
    plain = plain_error("ModelStreamErrorException", 424, message)
    for error in (streamed, plain):
        assert waits(raising(error), message) == outage
        assert waits(raising(RuntimeError("the agent failed"), error)) == outage
        assert waits(raising(ExceptionGroup("", [error]))) == outage


def test_invalid_tool_use_does_not_change_the_verdict_of_another_code():
    assert waits(raising(plain_error("RequestTimeoutException", 400, INVALID_TOOL_USE)))
    assert not waits(raising(plain_error("ModelErrorException", 424, INVALID_TOOL_USE)))


@pytest.mark.parametrize(
    ("code", "outage"), cases(["ReplicatedWriteConflict", "RetryableConflict"], ["Conflict"])
)
def test_a_conflict_is_an_outage_only_if_its_code_is_retryable(code, outage):
    assert waits(raising(plain_error(f"{code}Exception", 409))) == outage


@pytest.mark.parametrize("code", ["throttlingException", "PriorRequestNotComplete", "BadGateway"])
def test_the_parking_table_does_not_retry_the_codes_of_other_services(code):
    assert not is_transient(plain_error(code, 400).response)
