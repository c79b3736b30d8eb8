"""``shardlane consume --log-level debug`` logs no credential, secret or payload of the AWS SDK."""

import os
import subprocess
import sys
from base64 import b64encode
from contextlib import closing

import pytest

from tests.e2e.operations.stage import eventually
from tests.shardlane.consumer.processes.consumer_process import PATIENCE_S
from tests.shardlane.consumer.processes.gateway import IDENTITY_TOKEN, SECRET_KEY, SOURCES

pytestmark = pytest.mark.long("it runs workers in real time")

HANDLER = "tests.shardlane.consumer.processes.secret_reader:bill"
PASSWORD, PAYLOAD = "dummy-database-password", "dummy card number"
OWN_LINE = f"the password has {len(PASSWORD)} characters"


@pytest.fixture(scope="module")
def secrets_url(services):
    url = services.variables["AWS_ENDPOINT_URL_DYNAMODB"]  # moto serves every service there.
    with closing(services.client("secretsmanager", url)) as client:
        client.create_secret(Name="database", SecretString=PASSWORD)
    return url


@pytest.fixture
def consume(services, gateway, secrets_url, name, monkeypatch):
    """Returns the output of a worker that fails on one record and reads a secret for the next."""

    def run(source="role profile", policy="park", reader="polling", setup=""):
        services.create_stream(name, 1)
        services.create_parking_table(name)
        services.put(name, (PAYLOAD, "alice"), ("last", "bob"))
        gateway.use(source, monkeypatch)
        command = [sys.executable, "-m", "shardlane_cli.main", "consume", name]
        command += ["--handler", HANDLER, "--start", "horizon", "--log-level", "debug"]
        command += ["--on-failure", policy, "--parking-table", name, "--source", reader]
        command += ["--leases", f"dynamodb:{name}-leases"]
        environment = os.environ | {
            "AWS_ENDPOINT_URL_SECRETS_MANAGER": secrets_url,
            "HOME": str(gateway.folder),
            "LOGGING_SETUP": setup,
        }
        log = gateway.folder / "log"

        def has_finished():
            assert worker.poll() is None, log.read_text("utf-8")
            is_parked = PAYLOAD in str(services.dynamodb.scan(TableName=name)["Items"])
            return OWN_LINE.encode() in log.read_bytes() and is_parked == (policy == "park")

        with (
            log.open("w") as file,
            subprocess.Popen(command, env=environment, stdout=file, stderr=file) as worker,
        ):
            try:
                eventually(has_finished, PATIENCE_S)
                worker.terminate()
                assert worker.wait(PATIENCE_S) == 0
            finally:
                worker.kill()
        return log.read_text("utf-8")

    return run


def leaks(log):
    secrets = {
        "secret key": SECRET_KEY,
        "session token": "session-token-",
        "identity token": IDENTITY_TOKEN,
        "password": PASSWORD,
        "payload as text": PAYLOAD,
        "payload": b64encode(PAYLOAD.encode()).decode(),
    }
    return {name for name, secret in secrets.items() if secret in log}


@pytest.mark.parametrize("source", SOURCES)
def test_debug_log_has_the_handlers_lines_but_no_secret(consume, source):
    log = consume(source=source)
    assert leaks(log) == set()
    assert OWN_LINE in log


@pytest.mark.parametrize(
    ("policy", "reader"), [("stop", "polling"), ("stop", "efo:billing"), ("park", "efo:billing")]
)
def test_debug_log_has_no_secret_with_any_policy_or_reader(consume, policy, reader):
    log = consume(policy=policy, reader=reader)
    assert leaks(log) == set()
    assert OWN_LINE in log


@pytest.mark.parametrize(
    "setup",
    ["logging.getLogger('botocore').setLevel('DEBUG')", "logging.basicConfig(level='DEBUG')"],
    ids=["botocore", "root"],
)
def test_module_can_enable_the_sdks_log(consume, setup):
    """This also shows that ``leaks`` finds each secret."""
    found = leaks(consume(source="web identity", setup=setup))
    assert found >= {"secret key", "session token", "identity token", "password", "payload"}


@pytest.mark.parametrize(
    ("level", "setup", "expected"),
    [
        ("debug", "", "INFO INFO DEBUG"),
        ("debug", "logging.getLogger('botocore').setLevel('ERROR')", "INFO ERROR DEBUG"),
        ("debug", "logging.getLogger('boto3').setLevel('DEBUG')", "DEBUG INFO DEBUG"),
        ("debug", "logging.basicConfig(level='ERROR')", "ERROR ERROR ERROR"),
        ("info", "", "INFO INFO INFO"),
        ("warning", "", "WARNING WARNING WARNING"),
        ("error", "", "ERROR ERROR ERROR"),
    ],
)
def test_only_debug_changes_the_sdks_unset_levels(level, setup, expected):
    script = f"""
import logging
from shardlane_cli.consume.output import configure_logging
{setup}
configure_logging({level!r})
for name in ("boto3.resources", "botocore.endpoint", "urllib3"):
    print(logging.getLevelName(logging.getLogger(name).getEffectiveLevel()))
"""
    printed = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=PATIENCE_S)
    assert printed.split() == expected.split()
