"""What may differ between stages, read from ``cdk.json`` (context ``stages.<stage>``) and checked
before anything is built. ``-c stage=prod`` chooses the stage.

All of it can be changed on a deployed stage with one ``cdk deploy``; ``docs/lab/deploying.md`` says
what each change does.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from stacks.constructs.keyed_consumer import MappingSettings
from stacks.synth import SettingsError

DEFAULT_STAGE = "dev"
OF_A_NEW_STREAM = (
    "stream_name",
    "stream_mode",
    "shard_count",
    "max_record_kib",
    "warm_throughput_mibps",
)

Text = Annotated[str, Field(min_length=1, max_length=256)]
StreamName = Annotated[str, Field(pattern=r"^[a-zA-Z0-9_.-]{1,128}\Z")]
StreamArn = Annotated[
    str,
    Field(pattern=r"^arn:aws[a-z-]*:kinesis:[a-z0-9-]+:\d{12}:stream/[a-zA-Z0-9_.-]{1,128}\Z"),
]
KeyArn = Annotated[str, Field(pattern=r"^arn:aws[a-z-]*:kms:[a-z0-9-]+:\d{12}:key/[0-9a-z-]+\Z")]
FunctionName = Annotated[str, Field(pattern=r"^[a-zA-Z0-9_-]{1,40}\Z")]
TagKey = Annotated[str, Field(pattern=r"^(?!aws:).{1,128}\Z")]


class Settings(BaseModel):
    # JSON's true is an int in Python: without `strict`, as a number it would be a silent 1.
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, regex_engine="python-re")


class ConsumerSettings(Settings):
    """One function and its mapping. Ranges: Lambda API, CreateFunction."""

    function_name: FunctionName | None = None
    """``None``: one that CloudFormation makes."""
    memory_mb: Annotated[int, Field(ge=128, le=32_768)] = 128
    timeout_s: Annotated[int, Field(ge=1, le=5_400)] = 30
    """Of one invocation. Much more than a batch needs: it bounds how long a hanging call can hold
    up a shard."""
    workers: Annotated[int, Field(ge=1, le=64)] = 4
    """Threads that handle keys of one batch."""
    reserved_concurrency: Annotated[int | None, Field(ge=2)] = None
    """Of the account's concurrency, for this function alone and at most. It needs one for each
    shard and parallel batch, and one for redrives."""
    log_keys: bool = False
    """Whether partition keys may be in logs; they may name people."""
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"] = "INFO"
    mapping: MappingSettings = MappingSettings()


class WorkerSettings(Settings):
    """The long-running consumer in containers; there is none without an image."""

    image: Annotated[str | None, Field(pattern=r"^[a-z0-9][a-zA-Z0-9._/:@-]{1,255}\Z")] = None
    """``built`` builds ``deploy/Dockerfile`` at deployment, which takes Docker."""
    handler: Annotated[str, Field(pattern=r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*\Z")] = "orders:handle"
    """``MODULE:FUNCTION``."""
    source: Literal["polling", "efo"] = "polling"
    """``efo`` reads as the registered consumer that no mapping uses."""
    start: Literal["latest", "horizon"] = "latest"
    """Of shards that have no lease yet."""
    tasks: Annotated[int, Field(ge=1, le=100)] = 2
    workers: Annotated[int, Field(ge=1, le=256)] = 8
    """Handlers at once in a task, one a partition key."""
    cpu_units: Literal[256, 512, 1_024, 2_048, 4_096] = 256
    memory_mb: Annotated[int, Field(ge=512, le=30_720)] = 1_024
    """A worker of 60 shards that reads 10 MiB of each at once was measured at 820 MB."""
    stop_timeout_s: Annotated[int, Field(ge=30, le=120)] = 60
    """From SIGTERM to SIGKILL (Fargate: 120 s at most); all but 15 s of it is for draining."""


class StageSettings(Settings):
    """Everything that a stage is built from."""

    removal: Literal["destroy", "retain"] = "retain"
    """What becomes of the stream, the parking lot, the queue and the logs when the stack is
    deleted."""
    policy: Literal["park", "stop", "drop"] = "park"
    """What becomes of a record that keeps failing."""
    architecture: Literal["arm64", "x86_64"] = "arm64"
    key_arn: KeyArn | None = None
    """A key of one's own that encrypts stream, lot, queue and bucket instead of AWS's keys."""
    stream_name: StreamName | None = None
    """``None``: one that CloudFormation makes."""
    stream_mode: Literal["provisioned", "on-demand"] = "provisioned"
    shard_count: Annotated[int, Field(ge=1, le=10_000)] = 1
    """Of a provisioned stream."""
    warm_throughput_mibps: Annotated[int | None, Field(ge=0)] = None
    """What an on-demand stream can take at any time; the account needs On-demand Advantage."""
    max_record_kib: Annotated[int, Field(ge=1_024, le=10_240)] = 1_024
    stream_retention_hours: Annotated[int, Field(ge=24, le=8_760)] = 24
    """Of an attached stream: what it has, for the alarms."""
    stream_arn: StreamArn | None = None
    """An existing stream to read instead of a new one; it is left as it is."""
    lambda_efo_consumer_name: StreamName | None = None
    boto3_efo_consumer_name: StreamName | None = None
    """Of the stream's fan-out consumers; ``None``: the stack's name and what it is for."""
    standard: ConsumerSettings = ConsumerSettings()
    efo: ConsumerSettings = ConsumerSettings()
    service_name: Annotated[str, Field(pattern=r"^[a-zA-Z0-9][\w.-]{0,63}\Z")] = "order-latency"
    """The dimension ``service`` of the functions' own metrics."""
    metrics_namespace: Annotated[str, Field(pattern=r"^(?!AWS/)[\w.#/-]{1,255}\Z")] = "Shardlane"
    log_retention_days: Literal[
        1, 3, 5, 7, 14, 30, 60, 90, 120, 150, 180, 365, 400, 545, 731, 1096, 1827
    ] = 7
    on_failure: Literal["queue", "bucket"] = "queue"
    """Where a batch goes that was given up: what it was, or the whole event."""
    on_failure_retention_days: Annotated[int, Field(ge=1, le=14)] = 14
    """Of the queue (Amazon SQS, MessageRetentionPeriod: 14 days at most)."""
    on_failure_bucket_days: Annotated[int, Field(ge=1, le=3_650)] = 90
    alarm_email: Annotated[str | None, Field(pattern=r"^[^\s@]{1,64}@[^\s@]{1,255}\Z")] = None
    """Who is told of the alarms."""
    late_after_s: Annotated[int, Field(ge=1, le=604_800)] = 60
    """Iterator age above which a consumer counts as late and its alarm goes off."""
    parked_after_s: Annotated[int, Field(ge=1, le=604_800)] = 3_600
    """How long a key may be parked before its alarm goes off."""
    worker: WorkerSettings = WorkerSettings()
    load: bool = False
    """Whether there is a function that sends load from inside the region."""
    tags: dict[TagKey, Annotated[str, Field(max_length=256)]] = {}
    """On every resource but the stream consumers, which a changed tag would replace."""

    @model_validator(mode="after")
    def _fits_together(self) -> Self:
        given = self.model_fields_set
        for name in OF_A_NEW_STREAM:
            if self.stream_arn is not None and name in given:
                raise ValueError(
                    f"{name} is {getattr(self, name)!r}, but stream_arn attaches an existing "
                    "stream, which is left as it is; allowed: one of the two"
                )
        if self.stream_mode == "on-demand" and "shard_count" in given:
            raise ValueError(
                f"shard_count is {self.shard_count} with stream_mode 'on-demand'; allowed: leave "
                "it out, because the service decides how many shards there are"
            )
        if self.stream_mode == "provisioned" and self.warm_throughput_mibps is not None:
            raise ValueError(
                f"warm_throughput_mibps is {self.warm_throughput_mibps} with stream_mode "
                "'provisioned'; allowed: with 'on-demand'"
            )
        for one, other in (
            (self.efo.function_name, self.standard.function_name),
            (self.boto3_efo_consumer_name, self.lambda_efo_consumer_name),
        ):
            if one is not None and one == other:
                raise ValueError(f"{one!r} names two things; allowed: a name for each")
        return self


def stage_settings(stage: object, stages: object) -> StageSettings:
    """``stages`` is the context of that name. Raises ``SettingsError``."""
    if not isinstance(stages, Mapping):
        raise SettingsError(f'context "stages" is {stages!r}; allowed: an object of stages')
    if not isinstance(stage, str) or stage not in stages:
        raise SettingsError(f"stage is {stage!r}; allowed: {', '.join(sorted(stages))}")
    if not (stage.isascii() and stage.isalnum() and stage.islower() and len(stage) <= 16):
        raise SettingsError(f"stage is {stage!r}; allowed: 1 to 16 lower-case letters and digits")
    try:
        return StageSettings.model_validate(stages[stage])
    except ValidationError as error:
        raise refusal(error, f"stages.{stage}") from error


def refusal(error: ValidationError, path: str) -> SettingsError:
    """Each mistake in a line, with its key as it stands in ``cdk.json`` below ``path``."""
    lines = []
    for each in error.errors():
        key = ".".join((path, *map(str, each["loc"])))
        if each["type"] == "value_error":  # our own, which says all of it
            lines.append(f"{key}: {each['ctx']['error']}")
        elif each["type"] == "extra_forbidden":
            lines.append(f"{key} is no setting; the settings are in stacks/settings.py")
        else:
            lines.append(f"{key} is {each['input']!r}: {each['msg']}")
    return SettingsError("\n".join(lines))
