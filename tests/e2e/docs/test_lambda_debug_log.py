"""The manual's logger levels keep secrets out of the log at Lambda's ``DEBUG`` and ``TRACE``."""

import uuid
from base64 import b64encode
from contextlib import closing

import pytest

from shardlane.parking.redrive import redrive_event
from tests.e2e.docs.blocks import named
from tests.lab.aws.sandbox_handlers import SandboxedHandler
from tests.shardlane.consumer.processes.local_services import local_services
from tests.support.parking_function import event_from

pytestmark = pytest.mark.long("it runs local services and functions in real time")

PAYLOAD = b"dummy card number"
SECRETS = {
    "session token": "dummy-session-token",
    "password": "dummy-database-password",
    "key": "dummy-customer",
    "payload": b64encode(PAYLOAD).decode(),
}
FUNCTION = """
import logging, os
from aws_lambda_powertools.utilities.batch import process_partial_response
from aws_lambda_powertools.utilities.parameters import get_secret
from shardlane import BadRecord, FailurePolicy, KeyedBatchProcessor, ParkingLot

PASSWORD = get_secret("database")
lot = ParkingLot(table=os.environ["PARKING_TABLE"], consumer="billing")
processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot), error_messages=False)

def bill(record):
    logging.getLogger("billing").debug("the password has %d characters", len(PASSWORD))
    raise BadRecord(record.text())

@processor.entrypoint
def handler(event, context):
    return process_partial_response(event, bill, processor, context)
"""
COPY_CONFIG = """
import boto3
from aws_lambda_powertools import Logger
from aws_lambda_powertools.logging.utils import copy_config_to_registered_loggers

copy_config_to_registered_loggers(Logger())
"""
LEVELS = {
    level: {"AWS_LAMBDA_LOG_FORMAT": "JSON", "AWS_LAMBDA_LOG_LEVEL": level}
    for level in ("DEBUG", "TRACE")
}
APP_LEVEL = {"POWERTOOLS_LOG_LEVEL": "DEBUG"}


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        url = services.variables["AWS_ENDPOINT_URL_DYNAMODB"]  # moto serves every service there.
        with closing(services.client("secretsmanager", url)) as client:
            client.create_secret(Name="database", SecretString=SECRETS["password"])
        yield services


@pytest.fixture
def park(services, tmp_path):
    """Returns the log of a function that reads a secret, parks a record and runs a redrive."""

    def run(variables, setup=""):
        services.create_parking_table(table := f"parked-{uuid.uuid4().hex}")
        function = SandboxedHandler(tmp_path)
        function.write(setup + FUNCTION)
        function.options["environment"] = variables | {"PARKING_TABLE": table}
        function.endpoints = {
            "AWS_ENDPOINT_URL": services.variables["AWS_ENDPOINT_URL_DYNAMODB"],
            "AWS_SESSION_TOKEN": SECRETS["session token"],
        }
        batch, redrive = function.invoke(event_from([(SECRETS["key"], PAYLOAD)]), redrive_event())
        assert (batch.payload, redrive.error) == ({"batchItemFailures": []}, None)
        assert str(PAYLOAD) in str(services.dynamodb.scan(TableName=table)["Items"])
        return "\n".join(function.lines)

    return run


def leaks(log):
    return {name for name, secret in SECRETS.items() if secret in log}


@pytest.mark.parametrize("level", LEVELS)
def test_sdk_logs_secrets_because_the_library_leaves_its_loggers_alone(park, level):
    assert leaks(park(LEVELS[level])) == set(SECRETS)


@pytest.mark.parametrize("level", LEVELS)
def test_manuals_levels_keep_the_handlers_debug_lines_but_no_secret(park, level):
    log = park(LEVELS[level], named("sdk-log-level").text)
    assert leaks(log) == set()
    assert "the password has 23 characters" in log


def test_manuals_levels_hold_after_powertools_has_copied_its_configuration(park):
    log = park(LEVELS["DEBUG"], COPY_CONFIG + named("sdk-log-level").text)
    assert leaks(log) == set()
    assert "the password has 23 characters" in log


def test_copying_powertools_configuration_resets_the_manuals_levels(park):
    assert leaks(park(LEVELS["DEBUG"], named("sdk-log-level").text + COPY_CONFIG)) == set(SECRETS)


def test_apps_log_level_alone_logs_no_secret(park):
    assert leaks(park(APP_LEVEL)) == set()


def test_apps_log_level_logs_secrets_once_powertools_has_copied_it(park):
    assert leaks(park(APP_LEVEL, COPY_CONFIG)) == set(SECRETS)


def test_manuals_levels_also_limit_the_copied_log_level(park):
    assert leaks(park(APP_LEVEL, COPY_CONFIG + named("sdk-log-level").text)) == set()
