"""Starts moto for an app's other services, and creates the template's resources in it."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import logging
import os
import sys
import threading
import uuid
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.exceptions import ClientError, ParamValidationError

from shardlane_cli.common.text import printable
from shardlane_cli.lint.template import format_parameter
from shardlane_lab.aws.batches import object_key
from shardlane_lab.aws.blocking import finish_in_thread
from shardlane_lab.aws.cloudwatch import Client
from shardlane_lab.aws.intrinsics import SECRET, SECRET_SUFFIX, SSM_PARAMETER
from shardlane_lab.aws.mapping import Destination
from shardlane_lab.aws.sandbox import LOCAL_REGION
from shardlane_lab.aws.template import ResourceSpec
from shardlane_lab.errors import ProcessError, TemplateError

log = logging.getLogger(__name__)

STARTED_WITHIN_S = 60.0
ENDPOINT_VARIABLES = (
    "AWS_ENDPOINT_URL_CLOUDWATCH",
    "AWS_ENDPOINT_URL_CLOUDWATCH_LOGS",
    "AWS_ENDPOINT_URL_DYNAMODB",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL_SECRETS_MANAGER",
    "AWS_ENDPOINT_URL_SNS",
    "AWS_ENDPOINT_URL_SQS",
    "AWS_ENDPOINT_URL_SSM",
    "AWS_ENDPOINT_URL_STS",
)
"""The variables from which the AWS CLI and the SDKs read each service's endpoint."""


class LocalAws:
    """The moto process. ``client`` and ``variables`` work between ``start`` and ``stop``."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self.endpoint = ""

    async def start(self, port: int = 0) -> None:
        """Listens on 127.0.0.1. Port 0 selects a free port. Raises ``ProcessError`` on failure."""
        if importlib.util.find_spec("moto") is None:
            raise ModuleNotFoundError("the local services need moto", name="moto")
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "shardlane_lab.aws.moto_server",
            str(port),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=_build_environment(),
            start_new_session=True,  # Only the lab receives Ctrl+C, and it then stops this process.
        )
        try:
            status = await self._read_status()
        except BaseException:
            await self.stop()
            raise
        if "port" not in status:
            await self.stop()
            raise ProcessError(f"the local AWS services did not start: {status.get('error')}")
        self.endpoint = f"http://127.0.0.1:{status['port']}"

    async def _read_status(self) -> dict[str, Any]:
        assert self._process is not None
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(STARTED_WITHIN_S):
                line = await self._process.stdout.readline()
        except TimeoutError:
            return {"error": f"no response within {STARTED_WITHIN_S:.0f} s"}
        status: dict[str, Any] = json.loads(line) if line else {"error": "the process ended"}
        return status

    async def stop(self) -> None:
        """Stops the process, which discards all of its data. Calling it again has no effect."""
        process, self._process = self._process, None
        if process is None:
            return
        if process.returncode is None:
            process.kill()
        await process.wait()
        if process.stdin is not None:
            process.stdin.close()

    def client(self, service: str) -> Any:
        """Returns a botocore client for a local service, such as ``dynamodb``. Its calls block,
        so make them in a thread."""
        return local_client(service, self.endpoint)

    def variables(self) -> dict[str, str]:
        """Returns the endpoint variables for the AWS CLI, an SDK or a function. Unsupported
        services are also directed here and rejected, because their calls would otherwise go to
        AWS."""
        return dict.fromkeys(("AWS_ENDPOINT_URL", *ENDPOINT_VARIABLES), self.endpoint)


def local_client(service: str, endpoint: str, region: str = LOCAL_REGION) -> Any:
    """Creates a client that ignores the user's profile, credentials, proxy and endpoints."""
    with _MAKING:
        return _get_session().create_client(
            service,
            region_name=region,
            endpoint_url=endpoint,
            aws_access_key_id="local",
            aws_secret_access_key="local",
            config=Config(proxies={}, retries={"mode": "standard", "max_attempts": 2}),
        )


_MAKING = threading.Lock()
"""Serializes the creation of clients, which a botocore session cannot do concurrently."""


@cache
def _get_session() -> botocore.session.Session:
    """Returns the shared session. Each new session takes 0.3 s of CPU time to load botocore's
    data."""
    no_file = (None, None, os.devnull, None)
    return botocore.session.Session(
        {
            "profile": (None, None, None, None),
            "config_file": no_file,
            "credentials_file": no_file,
        }
    )


def _build_environment() -> dict[str, str]:
    """Returns moto's environment, without the user's AWS credentials and settings."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    return variables | {
        "AWS_ACCESS_KEY_ID": "local",
        "AWS_SECRET_ACCESS_KEY": "local",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "MOTO_ACCOUNT_ID": "000000000000",
    }


Properties = Mapping[str, Any]

_QUEUE_ATTRIBUTES = (
    "ContentBasedDeduplication",
    "DelaySeconds",
    "FifoQueue",
    "MaximumMessageSize",
    "MessageRetentionPeriod",
    "ReceiveMessageWaitTimeSeconds",
    "VisibilityTimeout",
)
_GENERATED_VALUE = "placeholder"
_TABLE_PARTS = ("AttributeDefinitions", "KeySchema", "LocalSecondaryIndexes")


def create_resources(resources: Iterable[ResourceSpec], client: Client) -> list[ResourceSpec]:
    """Creates the resources with blocking calls, and returns those that moto accepted.

    ``client`` returns the client for a service.
    """
    created = []
    for resource in resources:
        try:
            _CREATE[resource.type](resource.name, resource.properties, client)
        except (ClientError, ParamValidationError, TemplateError) as error:
            reason = " ".join(str(error).split())
            log.warning(
                "%s", printable(f"warning: skipped the {resource.type} {resource.name}: {reason}")
            )
        else:
            created.append(resource)
    return created


def _create_queue(name: str, properties: Properties, client: Client) -> None:
    attributes = {
        key: str(properties[key]).lower() if properties[key] is True else str(properties[key])
        for key in _QUEUE_ATTRIBUTES
        if properties.get(key) not in (None, False)
    }
    client("sqs").create_queue(QueueName=name, Attributes=attributes)


def _create_topic(name: str, properties: Properties, client: Client) -> None:
    attributes = {
        key: "true" for key in ("FifoTopic", "ContentBasedDeduplication") if properties.get(key)
    }
    client("sns").create_topic(Name=name, Attributes=attributes)


def _create_bucket(name: str, properties: Properties, client: Client) -> None:
    s3 = client("s3")
    region = s3.meta.region_name
    needs_location = region != "us-east-1"
    location = (
        {"CreateBucketConfiguration": {"LocationConstraint": region}} if needs_location else {}
    )
    s3.create_bucket(Bucket=name, **location)


def _create_table(name: str, properties: Properties, client: Client) -> None:
    """Creates a table in on-demand mode whatever the template says, because capacity is not
    modeled."""
    dynamodb = client("dynamodb")
    schema = {key: properties[key] for key in _TABLE_PARTS if key in properties}
    indexes = [
        {key: index[key] for key in ("IndexName", "KeySchema", "Projection")}
        for index in properties.get("GlobalSecondaryIndexes", [])
    ]
    if indexes:
        schema["GlobalSecondaryIndexes"] = indexes
    dynamodb.create_table(TableName=name, BillingMode="PAY_PER_REQUEST", **schema)
    ttl = properties.get("TimeToLiveSpecification")
    if ttl:
        dynamodb.update_time_to_live(TableName=name, TimeToLiveSpecification=ttl)


def _create_log_group(name: str, properties: Properties, client: Client) -> None:
    logs = client("logs")
    logs.create_log_group(logGroupName=name)
    days = properties.get("RetentionInDays")
    if days:
        logs.put_retention_policy(logGroupName=name, retentionInDays=days)


def _create_secret(name: str, properties: Properties, client: Client) -> None:
    """Creates a secret. A temporary tag tells moto which ARN suffix to use, so that the ARN matches
    the one that the functions receive."""
    secrets, value = client("secretsmanager"), properties.get("SecretString")
    if "GenerateSecretString" in properties:
        value = _generate_secret(properties["GenerateSecretString"])
    content = {} if value is None else {"SecretString": format_parameter(value)}
    tag = {"Key": "_custom_id_", "Value": SECRET_SUFFIX}
    secrets.create_secret(Name=name, Tags=[tag], **content)
    secrets.untag_resource(SecretId=name, TagKeys=[tag["Key"]])


def _generate_secret(rule: Properties) -> str:
    if "GenerateStringKey" not in rule:
        return _GENERATED_VALUE
    try:
        fields = json.loads(rule.get("SecretStringTemplate", ""))
        return json.dumps(fields | {rule["GenerateStringKey"]: _GENERATED_VALUE})
    except (TypeError, ValueError):
        raise TemplateError("SecretStringTemplate must be the text of a JSON object") from None


def _create_parameter(name: str, properties: Properties, client: Client) -> None:
    value = format_parameter(properties.get("Value", ""))
    client("ssm").put_parameter(Name=name, Type=properties.get("Type"), Value=value)


_CREATE: Mapping[str, Callable[[str, Properties, Client], None]] = {
    "AWS::SQS::Queue": _create_queue,
    "AWS::SNS::Topic": _create_topic,
    "AWS::S3::Bucket": _create_bucket,
    "AWS::DynamoDB::Table": _create_table,
    "AWS::DynamoDB::GlobalTable": _create_table,
    "AWS::Logs::LogGroup": _create_log_group,
    SECRET: _create_secret,
    SSM_PARAMETER: _create_parameter,
}


def destination(arn: str, mapping_uuid: str, client: Client) -> Destination:
    """Returns an on-failure destination that sends its messages from a thread."""
    send = _build_sender(arn, mapping_uuid, client)

    async def deliver(message: dict[str, Any]) -> None:
        await finish_in_thread(send, message)

    return deliver


def _build_sender(arn: str, mapping_uuid: str, client: Client) -> Callable[[dict[str, Any]], Any]:
    service, *_, name = arn.split(":")[2:]
    match service:
        case "sqs":
            sqs = client("sqs")
            url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
            return lambda message: sqs.send_message(QueueUrl=url, MessageBody=json.dumps(message))
        case "sns":
            sns = client("sns")
            return lambda message: sns.publish(TopicArn=arn, Message=json.dumps(message))
        case _:
            s3 = client("s3")
            return lambda message: s3.put_object(
                Bucket=name,
                Key=object_key(message, mapping_uuid, uuid.uuid4()),
                Body=json.dumps(message).encode(),
            )
