"""The settings of a stage, read from the context ``stages.<stage>`` in ``cdk.json``.

``docs/reference/settings.md`` describes each setting and the effect of changing it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from operator import attrgetter
from typing import Annotated, Any, Literal, Self

from pydantic import Field, ValidationError, model_validator
from pydantic.fields import FieldInfo

from stacks.constructs.mapping_props import MappingSettings
from stacks.constructs.redrive_schedule import MAX_INTERVAL_MIN
from stacks.constructs.validation import Validated
from stacks.errors import SettingsError

DEFAULT_STAGE = "dev"
BUILT = "built"
"""The value of ``worker.image`` that builds the image from ``deploy/Dockerfile``."""
OF_A_NEW_STREAM = (
    "stream_name",
    "stream_mode",
    "shard_count",
    "max_record_kib",
    "warm_throughput_mibps",
)
REPLACED_STREAM_NOTE = (
    "Adding or changing stream_arn in a deployed stage replaces its stream and its mappings. A "
    "stream that the stage created is deleted with its records, unless it was deployed with "
    "removal set to retain."
)
_LATENCY_ONLY_VALUES = {
    "payloads": "any",
    "load": False,
    "worker.image": None,
    "parking_table": None,
    "payload_bucket": False,
    "on_failure": "queue",
}
"""The values that the ``latency-only`` layout requires, so that it cannot write, process or store
the stream's records, or redrive those of another stack."""


def _text_field(pattern: str, description: str) -> Any:
    return Field(pattern=rf"^{pattern}\Z", description=description)


def _name_field(min_length: int, max_length: int, *, periods: bool = True) -> Any:
    return _text_field(
        f"[a-zA-Z0-9_{'.' if periods else ''}-]{{{min_length},{max_length}}}",
        f"{min_length} to {max_length} letters, digits, {'periods, ' if periods else ''}"
        "underscores or hyphens",
    )


StreamName = Annotated[str | None, _name_field(1, 128)]
ConsumerName = Annotated[str | None, _name_field(1, 100)]
TableName = Annotated[str | None, _name_field(3, 255)]
BucketName = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]\Z")]
StreamArn = Annotated[
    str | None,
    _text_field(
        r"arn:aws[a-z-]*:kinesis:[a-z0-9-]+:\d{12}:stream/[a-zA-Z0-9_.-]{1,128}",
        "a stream ARN (arn:aws:kinesis:REGION:ACCOUNT:stream/NAME)",
    ),
]
KeyArn = Annotated[
    str | None,
    _text_field(
        r"arn:aws[a-z-]*:kms:[a-z0-9-]+:\d{12}:key/[0-9a-z-]+",
        "a key ARN (arn:aws:kms:REGION:ACCOUNT:key/ID)",
    ),
]
ServiceName = Annotated[
    str,
    _text_field(
        r"[a-zA-Z0-9][\w.-]{0,63}",
        "a letter or digit followed by up to 63 letters, digits, periods, underscores or hyphens",
    ),
]
Namespace = Annotated[
    str,
    _text_field(r"(?!AWS/)[\w.#/-]{1,255}", "a CloudWatch namespace that does not start with AWS/"),
]
Image = Annotated[
    str | None, _text_field(r"[a-z0-9][a-zA-Z0-9._/:@-]{1,255}", 'an image URI or "built"')
]
Handler = Annotated[
    str, _text_field(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", "in the form MODULE:FUNCTION")
]
# Docker and the CDK read the path as a pattern, in which other characters have a meaning.
Folder = Annotated[
    str | None,
    _text_field(
        r"(\./)?((?!\.\.?(/|\Z))[\w.-]+( +[\w.-]+)*(/|\Z))+",
        "the relative path of a folder inside the repository, such as functions/ledger, with only "
        "letters, digits, spaces, periods, underscores or hyphens between its slashes",
    ),
]
Email = Annotated[str | None, _text_field(r"[^\s@]{1,64}@[^\s@]{1,255}", "an email address")]
TagKey = Annotated[str, Field(pattern=r"^(?!aws:).{1,128}\Z")]
Tags = Annotated[
    dict[TagKey, Annotated[str, Field(max_length=256)]],
    Field(
        description="an object of strings (up to 256 characters) whose keys have 1 to 128 "
        "characters and do not start with aws:"
    ),
]


class ConsumerSettings(Validated):
    """One function and its mapping. The ranges are those of Lambda's CreateFunction API."""

    function_name: Annotated[str | None, _name_field(1, 64, periods=False)] = None
    parking_consumer: ConsumerName = None
    memory_mb: Annotated[int, Field(ge=128, le=32_768)] = 128
    timeout_s: Annotated[int, Field(ge=1, le=5_400)] = 30
    """The function's timeout, which limits how long a hanging call blocks a shard. The default is
    much longer than a batch needs."""
    workers: Annotated[int, Field(ge=1, le=64)] = 4
    reserved_concurrency: Annotated[int | None, Field(ge=1)] = None
    log_keys: bool = False
    """Whether logs contain partition keys. It is off by default because keys can identify
    people."""
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"] = "INFO"
    paused: Annotated[bool | None, Field(description="true or false")] = None
    mapping: MappingSettings = MappingSettings()


class WorkerSettings(Validated):
    """The long-running consumer on Fargate. It is deployed only when ``image`` is set."""

    image: Image = None
    name: ConsumerName = None
    folder: Folder = None
    """The handler's folder, which a built image contains together with the packages of its
    ``requirements.txt``. By default, the Dockerfile chooses the folder, and installs none."""
    handler: Handler = "orders:handle"
    source: Literal["polling", "efo"] = "polling"
    start: Literal["latest", "horizon"] = "latest"
    tasks: Annotated[int, Field(ge=0, le=100)] = 2
    workers: Annotated[int, Field(ge=1, le=256)] = 8
    cpu_units: Literal[256, 512, 1_024, 2_048, 4_096] = 256
    memory_mb: Annotated[int, Field(ge=512, le=30_720)] = 1_024
    """The memory of each task. A worker that read 10 MiB from each of 60 shards concurrently was
    measured at 820 MB."""
    stop_timeout_s: Annotated[int, Field(ge=30, le=120)] = 60
    handler_timeout_s: Annotated[int | None, Field(ge=1)] = None
    status_port: Annotated[int | None, Field(ge=0, le=65_535)] = None
    """The loopback port of the health check. The default is 8080 for a built image. Another image
    has none by default, because releases before 0.4 reject the option."""
    lease_table: TableName = None
    parking_table: TableName = None
    payload_bucket: Annotated[BucketName | None, Field(description="a bucket name")] = None

    @model_validator(mode="after")
    def _check_bucket(self) -> Self:
        if self.payload_bucket and not self.parking_table:
            raise ValueError("payload_bucket requires parking_table, the table that refers to it")
        return self

    @model_validator(mode="after")
    def _check_folder(self) -> Self:
        if self.folder and self.image not in (None, BUILT):
            raise ValueError(
                f"folder requires the image {BUILT!r}, got {self.image!r}, which has its own code"
            )
        return self


class StageSettings(Validated):
    layout: Literal["single-stack", "four-stacks", "latency-only"] = "single-stack"
    removal: Literal["destroy", "retain"] = "retain"
    policy: Literal["park", "stop", "drop"] = "park"
    payloads: Literal["test-load", "any"] = "test-load"
    """With ``any``, the two measuring functions only time the stream's records. Those records
    bypass ``record_handler``, including any work that you added to it."""
    architecture: Literal["arm64", "x86_64"] = "arm64"
    bytecode: bool = False
    key_arn: KeyArn = None
    tags: Tags = Field(default_factory=dict)

    stream_name: StreamName = None
    stream_mode: Literal["provisioned", "on-demand"] = "provisioned"
    shard_count: Annotated[int, Field(ge=1, le=10_000)] = 1
    warm_throughput_mibps: Annotated[int | None, Field(ge=0)] = None
    max_record_kib: Annotated[int, Field(ge=1_024, le=10_240)] = 1_024
    stream_retention_hours: Annotated[int, Field(ge=24, le=8_760)] = 24
    stream_arn: StreamArn = None
    """An existing stream. The app's handler rejects other producers' payloads, so ``park`` stores
    all of them, at a cost, unless ``payloads`` is ``any``."""
    lambda_efo_consumer_name: StreamName = None
    boto3_efo_consumer_name: StreamName = None

    standard: ConsumerSettings = ConsumerSettings()
    efo: ConsumerSettings = ConsumerSettings()
    worker: WorkerSettings = WorkerSettings()
    load: bool = False

    parking_table: TableName = None
    payload_bucket: Annotated[
        bool | BucketName, Field(description="true, false or a bucket name")
    ] = False
    redrive_every_min: Annotated[int, Field(ge=1, le=MAX_INTERVAL_MIN)] = 1
    on_failure: Literal["queue", "bucket"] = "queue"
    on_failure_retention_days: Annotated[int, Field(ge=1, le=14)] = 14
    on_failure_bucket_days: Annotated[int, Field(ge=1, le=3_650)] = 90

    service_name: ServiceName = "order-latency"
    metrics_namespace: Namespace = "Shardlane"
    log_retention_days: Literal[
        1, 3, 5, 7, 14, 30, 60, 90, 120, 150, 180, 365, 400, 545, 731, 1096, 1827
    ] = 7
    dashboard_name: Annotated[str | None, _name_field(1, 255, periods=False)] = None
    alarm_name_prefix: Annotated[str | None, _name_field(0, 100)] = None
    alarm_email: Email = None
    late_after_s: Annotated[int, Field(ge=1, le=604_800)] = 60
    parked_after_s: Annotated[int, Field(ge=1, le=604_800)] = 3_600
    parked_keys_threshold: Annotated[int, Field(ge=1)] = 100

    @model_validator(mode="after")
    def _check_layout(self) -> Self:
        if self.layout == "latency-only":
            for name, required in _LATENCY_ONLY_VALUES.items():
                if (value := attrgetter(name)(self)) != required:
                    raise ValueError(
                        f"{name} must be {json.dumps(required)} with the layout latency-only, got "
                        f"{json.dumps(value)}. See docs/getting-started/measure.md."
                    )
        return self

    @model_validator(mode="after")
    def _check_stream(self) -> Self:
        explicit_fields = self.model_fields_set
        for name in OF_A_NEW_STREAM:
            if self.stream_arn is not None and name in explicit_fields:
                raise ValueError(
                    f"{name} must be omitted when stream_arn attaches an existing stream, got "
                    f"{getattr(self, name)!r}. {self._attachment_advice(name)}"
                )
        if self.stream_mode == "on-demand" and "shard_count" in explicit_fields:
            raise ValueError(
                f"shard_count must be omitted when stream_mode is on-demand, got {self.shard_count}"
            )
        if self.stream_mode == "provisioned" and self.warm_throughput_mibps is not None:
            raise ValueError(
                "warm_throughput_mibps must be omitted when stream_mode is provisioned, "
                f"got {self.warm_throughput_mibps}"
            )
        return self

    def _attachment_advice(self, name: str) -> str:
        """Returns the ways to resolve a conflict between ``stream_arn`` and the setting ``name``.

        The harmless way comes first, because the usual cause is a forgotten ``-c stage=measure``.
        """
        if self.layout == "latency-only":
            return f"Remove it, or pass -c {name}=null. This layout creates and deletes no stream."
        return (
            "To measure that stream in a separate stack, pass -c stage=measure.\n"
            f"The alternative can lose data. {REPLACED_STREAM_NOTE} By default, the functions then "
            "read the attached stream's backlog and park every record that is not test load. To "
            "attach it anyway, read docs/reference/settings.md#attach-an-existing-stream, and then "
            f"remove {name} or pass -c {name}=null."
        )

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        shares_lot = self.layout == "single-stack" and not self.worker.parking_table
        for description, names in {
            "function names": [self.standard.function_name, self.efo.function_name],
            "stream consumer names": [self.lambda_efo_consumer_name, self.boto3_efo_consumer_name],
            "parking_consumer and worker.name values": [
                self.standard.parking_consumer or "lambda-standard",
                self.efo.parking_consumer or "lambda-efo",
                self.worker.name if shares_lot else None,
            ],
        }.items():
            for name in filter(None, names):
                if names.count(name) > 1:
                    raise ValueError(f"the {description} must differ, got {name!r} twice")
        return self


def _iter_fields(model: type[Validated], prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    for name, field in model.model_fields.items():
        yield prefix + name, field
        if isinstance(field.default, Validated):
            yield from _iter_fields(type(field.default), f"{prefix}{name}.")


FIELDS = dict(_iter_fields(StageSettings))
"""Every setting by its dotted path."""


def stage_settings(
    stage: object, stages: object, overrides: Mapping[str, Any] | None = None
) -> StageSettings:
    """Validates one stage. An override of ``None`` restores a default. Raises ``SettingsError``."""
    if not isinstance(stages, Mapping) or not stages:
        raise SettingsError(
            f"stages must be a JSON object with one entry per stage, got {stages!r}"
        )
    if not isinstance(stage, str) or stage not in stages:
        raise SettingsError(f"stage must be one of {', '.join(sorted(stages))}, got {stage!r}")
    if not (stage.isascii() and stage.isalnum() and stage.islower() and len(stage) <= 16):
        raise SettingsError(f"stage must be 1 to 16 lowercase letters or digits, got {stage!r}")
    if not isinstance(stages[stage], Mapping):
        raise SettingsError(f"stages.{stage} must be an object, got {stages[stage]!r}")
    try:
        return StageSettings.model_validate(_apply_overrides(stages[stage], overrides or {}))
    except ValidationError as error:
        raise settings_error(error, f"stages.{stage}") from error


def _apply_overrides(
    base: object, overrides: Mapping[str, Any], prefix: str = ""
) -> dict[str, Any]:
    """Returns ``base`` with the overrides applied. An override of ``None`` removes a setting.

    Keeps unknown keys, so that validation reports them.
    """
    result = dict(base) if isinstance(base, Mapping) else {}
    for name, value in overrides.items():
        is_known = prefix + name in FIELDS or prefix == "tags."
        if is_known and isinstance(value, Mapping):
            result[name] = _apply_overrides(result.get(name), value, f"{prefix}{name}.")
        elif is_known and value is None:
            result.pop(name, None)
        else:
            result[name] = value
    return result


def settings_error(error: ValidationError, prefix: str) -> SettingsError:
    """Reports each mistake on its own line, under its full path in ``cdk.json``."""
    lines = []
    for detail in error.errors():
        path = ".".join(map(str, detail["loc"]))
        key = f"{prefix}.{path if path.isprintable() else repr(path)}" if path else prefix
        if detail["type"] == "extra_forbidden":
            similar = get_close_matches(path, FIELDS, n=1, cutoff=0.8)
            hint = f"did you mean {similar[0]}?" if similar else "see docs/reference/settings.md"
            lines.append(f"{key} is not a setting; {hint}")
        else:
            problem = detail["msg"].removeprefix("Value error, ")
            lines.append(f"{key}{' ' if problem.startswith('must ') else ': '}{problem}")
    return SettingsError("\n".join(lines))
