"""The alarms of a consumer, of a stream and of the long-running consumer, and whom they tell.

Each description says what happened and what it means; ``docs/operations/runbooks.md`` says what to
do.
"""

from __future__ import annotations

from dataclasses import dataclass

from aws_cdk import Aws, Stack
from aws_cdk import aws_cloudwatch as cloudwatch
from aws_cdk import aws_cloudwatch_actions as actions
from aws_cdk import aws_iam as iam
from aws_cdk import aws_kms as kms
from aws_cdk import aws_sns as sns
from aws_cdk import aws_sns_subscriptions as subscriptions
from constructs import Construct

from .metrics import Watched, behind_latest, stream_metric, worker_metric

MORE_THAN = cloudwatch.ComparisonOperator.GREATER_THAN_THRESHOLD
NO_DATA_CHANGES_NOTHING = cloudwatch.TreatMissingData.IGNORE
LONGEST_SUBSCRIPTION_MIN = 5
"""A fan-out subscription ends after 5 minutes at most, and its consumer opens the next one."""
STUCK_AFTER_S = 300
"""A worker's checkpoint is written at most once a second while records are settled."""


class AlarmTopic(sns.Topic):
    """Takes TLS only, and lets this account's alarms publish: a topic's policy replaces the
    default one, under which they may."""

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        email: str | None = None,
        key: kms.IKey | None = None,
    ) -> None:
        """``key``: one of the customer's own, whose policy has to let CloudWatch use it."""
        super().__init__(scope, construct_id, enforce_ssl=True, master_key=key)
        self.add_to_resource_policy(
            iam.PolicyStatement(
                principals=[iam.ServicePrincipal("cloudwatch.amazonaws.com")],
                actions=["sns:Publish"],
                resources=[self.topic_arn],
                conditions={"StringEquals": {"aws:SourceAccount": Aws.ACCOUNT_ID}},
            )
        )
        if email is not None:
            self.add_subscription(subscriptions.EmailSubscription(email))


@dataclass(frozen=True, slots=True, kw_only=True)
class AlarmProps:
    late_after_s: int = 60
    """Age of a batch above which its consumer counts as late."""
    retention_hours: int = 24
    """The stream's: what is not read by then is lost."""
    parked_after_s: int = 3_600
    """How long a key may be parked."""
    silent_after_min: int = 5
    """A mapping that has not polled for as long counts as dead."""
    topic: sns.ITopic | None = None
    """Told when an alarm goes off and when it is over."""

    @property
    def losing_after_ms(self) -> int:
        """At half of the retention there is as much time left as has been lost."""
        return self.retention_hours * 3_600_000 // 2


class AlarmGroup(Construct):
    """Alarms whose names and descriptions begin with whose they are. The stack's name is in front
    of the names, so that the same alarms can stand in an account twice."""

    def __init__(self, scope: Construct, construct_id: str, whose: str, props: AlarmProps) -> None:
        super().__init__(scope, construct_id)
        self._whose = whose
        self._props = props

    def add(
        self,
        what: str,
        metric: cloudwatch.Metric,
        reason: str,
        *,
        above: float = 0,
        minutes: tuple[int, int] = (1, 1),
        missing: cloudwatch.TreatMissingData = cloudwatch.TreatMissingData.NOT_BREACHING,
        comparison: cloudwatch.ComparisonOperator = MORE_THAN,
    ) -> None:
        """Goes off when the value is over ``above`` in so many of the last ``minutes``. Most
        metrics have values only while there are records: no records, no failure."""
        alarm = cloudwatch.Alarm(
            self,
            what,
            alarm_name=f"{Stack.of(self).stack_name}-{self._whose}-{what}",
            alarm_description=f"{self._whose}: {reason}",
            metric=metric,
            threshold=above,
            comparison_operator=comparison,
            datapoints_to_alarm=minutes[0],
            evaluation_periods=minutes[1],
            treat_missing_data=missing,
        )
        if self._props.topic is not None:
            alarm.add_alarm_action(actions.SnsAction(self._props.topic))
            alarm.add_ok_action(actions.SnsAction(self._props.topic))

    def silent(self, what: str, metric: cloudwatch.Metric, minutes: int, reason: str) -> None:
        """Goes off when the metric, a count of samples, has had none for as long."""
        self.add(
            what,
            metric,
            reason,
            above=1,
            minutes=(minutes, minutes),
            missing=cloudwatch.TreatMissingData.BREACHING,
            comparison=cloudwatch.ComparisonOperator.LESS_THAN_THRESHOLD,
        )


class ConsumerAlarms(AlarmGroup):
    """On what one function's mapping failed to hand over, dropped or gave up, on lateness, on what
    is parked, and on a mapping that does nothing.

    Lambda's own ``Errors`` is not among them: a partial failure leaves it at 0.
    """

    def __init__(
        self, scope: Construct, construct_id: str, watched: Watched, props: AlarmProps
    ) -> None:
        super().__init__(scope, construct_id, watched.consumer, props)
        self._watched = watched
        self._failed()
        self._given_up()
        self._late()
        self._parked()
        if watched.stream_consumer_name is None:
            self._dead()
        else:
            self._fan_out(watched.stream_name, watched.stream_consumer_name)

    def _failed(self) -> None:
        self.add(
            "failed",
            self._watched.of_mapping("FailedInvokeEventCount"),
            "records failed in 3 of the last 5 minutes. One failure is retried and may pass; this "
            "has not passed, and holds up its shard.",
            minutes=(3, 5),
        )
        self.add(
            "throttled",
            self._watched.of_function("Throttles"),
            "records wait because the function was throttled in 3 of the last 5 minutes: the "
            "reserved or the account's concurrency is used up.",
            minutes=(3, 5),
        )

    def _given_up(self) -> None:
        self.add(
            "dropped",
            self._watched.of_mapping("DroppedEventCount"),
            "records were given up and the on-failure destination could not be told: Lambda counts "
            "as dropped only what did not reach it. Look at the destination's policy and the role.",
        )
        self.add(
            "on-failure",
            self._watched.of_mapping("OnFailureDestinationDeliveredEventCount"),
            "records were given up, after their retries or their maximum age ran out; the order of "
            "their keys is broken. The on-failure destination says which they are: read them again "
            "from the stream before its retention passes.",
        )
        self.add(
            "destination",
            self._watched.of_function("DestinationDeliveryFailures"),
            "records were given up and the message about them was not delivered: only the log "
            "says which they were. Look at the destination, its policy and the role.",
        )

    def _late(self) -> None:
        # 3 of 5: the first read of an idle shard or of a new mapping can report one absurd age.
        late_after_s, losing_ms = self._props.late_after_s, self._props.losing_after_ms
        self.add(
            "iterator-age",
            self._watched.iterator_age(),
            f"records are read more than {late_after_s} s after they arrived. If the age goes on "
            "growing up to the stream's retention, records are lost.",
            above=late_after_s * 1_000,
            minutes=(3, 5),
        )
        self.add(
            "losing",
            self._watched.iterator_age(),
            f"records are read {losing_ms // 3_600_000} h after they arrived, which is half of the "
            "stream's retention: raise the retention now, then find what holds them up.",
            above=losing_ms,
            minutes=(3, 5),
        )

    def _parked(self) -> None:
        age_s = self._props.parked_after_s
        self.add(
            "resting",
            self._watched.of_processor("RestingKeys", statistic="Maximum"),
            "records of a key have been tried again for a day, and failed each time: they wait for "
            "a person now. Find out why with `shardlane parked`, then redrive.",
            missing=NO_DATA_CHANGES_NOTHING,
        )
        self.add(
            "parked-age",
            self._watched.of_processor("OldestParkedKeyAge", statistic="Maximum"),
            f"records of a key have been parked for more than {age_s} s: it was tried again, and "
            "failed each time. Find out why with `shardlane parked`.",
            above=age_s,
            missing=NO_DATA_CHANGES_NOTHING,
        )

    def _dead(self) -> None:
        minutes = self._props.silent_after_min
        self.silent(
            "dead",
            self._watched.of_mapping("PolledEventCount", statistic="SampleCount"),
            minutes,
            f"records are not polled: the mapping has not looked for any for {minutes} minutes. An "
            "empty poll counts too, so it is disabled, deleted or may not read the stream.",
        )

    def _fan_out(self, stream: str, consumer: str) -> None:
        losing_ms = self._props.losing_after_ms
        # Not PolledEventCount: nothing says that an idle fan-out mapping has it. A subscription is
        # counted whether records come or not.
        minutes = max(self._props.silent_after_min, 2 * LONGEST_SUBSCRIPTION_MIN)
        self.silent(
            "dead",
            stream_metric("SubscribeToShard.Success", stream, consumer, statistic="SampleCount"),
            minutes,
            f"records are not read: nobody has subscribed as this fan-out consumer for {minutes} "
            "minutes, and no subscription lasts longer than 5. The mapping is disabled, deleted or "
            "may not read the stream.",
        )
        self.add(
            "behind",
            behind_latest(stream, consumer),
            f"records wait {losing_ms // 3_600_000} h for this fan-out consumer, which is half of "
            "the stream's retention. This counts while the function is not invoked at all, too.",
            above=losing_ms,
            minutes=(3, 5),
        )
        self.add(
            "subscribe",
            stream_metric("SubscribeToShard.RateExceeded", stream, consumer),
            "records wait because subscriptions were refused in 3 of the last 5 minutes: somebody "
            "else subscribes with this fan-out consumer's name.",
            minutes=(3, 5),
        )


class StreamAlarms(AlarmGroup):
    """On what a stream refuses, whoever asked."""

    def __init__(
        self, scope: Construct, construct_id: str, *, stream_name: str, props: AlarmProps
    ) -> None:
        super().__init__(scope, construct_id, "stream", props)
        self.add(
            "reads-throttled",
            stream_metric("ReadProvisionedThroughputExceeded", stream_name),
            "reads were throttled in 3 of the last 5 minutes: more readers share a shard than "
            "its 5 reads and 2 MiB a second carry. Give one of them enhanced fan-out.",
            minutes=(3, 5),
        )
        self.add(
            "writes-throttled",
            stream_metric("WriteProvisionedThroughputExceeded", stream_name),
            "writes were refused in 3 of the last 5 minutes: a shard takes 1,000 records and "
            "1 MiB a second. More shards help, unless one key is hot.",
            minutes=(3, 5),
        )


class WorkerAlarms(AlarmGroup):
    """On what the long-running consumers of one application tell of themselves. A metric is of all
    their processes: its maximum is that of the worst."""

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        stream_name: str,
        application: str,
        props: AlarmProps,
    ) -> None:
        super().__init__(scope, construct_id, "worker", props)

        def metric(name: str, statistic: str = "Maximum") -> cloudwatch.Metric:
            return worker_metric(name, stream_name, application, statistic=statistic)

        minutes, losing_ms = props.silent_after_min, props.losing_after_ms
        self.silent(
            "silent",
            metric("OwnedShards", "SampleCount"),
            minutes,
            f"records are not read: no worker has told how it does for {minutes} minutes.",
        )
        self.add(
            "late",
            metric("Lag"),
            f"records wait more than {props.late_after_s} s: the oldest one that is not settled is "
            "older, or a reader is further behind.",
            above=props.late_after_s * 1_000,
            minutes=(3, 5),
        )
        self.add(
            "losing",
            metric("Lag"),
            f"records wait {losing_ms // 3_600_000} h, which is half of the stream's retention: "
            "raise the retention now, then find what holds them up.",
            above=losing_ms,
            minutes=(3, 5),
        )
        self.add(
            "gaps",
            metric("Gaps", "Sum"),
            "records are lost: a checkpoint was older than the stream's retention, and reading "
            "went on at the oldest record that there was.",
        )
        self.add(
            "checkpoint-age",
            metric("CheckpointAge"),
            f"records have arrived, and the checkpoint behind them is older than {STUCK_AFTER_S} "
            "s: the first of them is not settled. After a restart all are delivered again.",
            above=STUCK_AFTER_S * 1_000,
            minutes=(3, 5),
        )
        self.add(
            "held-up",
            metric("KeysHeldUp"),
            "records of at least one key wait behind one that failed, under the policy stop. When "
            "10,000 of a shard do, its other keys wait too.",
            minutes=(3, 5),
        )
