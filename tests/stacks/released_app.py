"""A user's app that every release can synthesize.

As a script, it synthesizes this app and a stage with the release in the current directory.
"""

import json
import sys
from pathlib import Path

BEFORE_AGE_ALARMS = "03e53dd"
"""The last release whose alarms ignored the mapping's maximum record age."""
BEFORE_PAYLOADS = "033b788"
FIRST_WITH_MEASURE = "830da67"
BEFORE_DEV_PARKED = "f600d43"
"""The last release whose ``dev`` stage had the ``stop`` policy."""
MEASURE = {"stage": "measure", "stream_arn": "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"}
BEFORE_OWN_WORKER = "b7778ed"
"""The last release whose worker could run only the Dockerfile's handler."""
BUILT_WORKER = {"worker.image": "built"}
WITH_WORKER = {"worker.image": "public.ecr.aws/orders/worker:1"}


def synthesize_user_app(folder, release):
    from aws_cdk import App, RemovalPolicy, Stack, aws_kinesis, aws_lambda

    from stacks import constructs as ours

    app = App(outdir=str(folder), analytics_reporting=False)
    stack = Stack(app, "user")
    stream = aws_kinesis.Stream(stack, "Stream")

    def connect(name, **arguments):
        function = aws_lambda.Function(
            stack,
            f"{name}Function",
            runtime=aws_lambda.Runtime.PYTHON_3_13,
            code=aws_lambda.Code.from_inline("handler = print"),
            handler="index.handler",
        )
        ours.KeyedConsumer(stack, name, function=function, **arguments)
        return function

    shared = connect("Plain", source=stream, consumer="plain")
    refunds = aws_kinesis.Stream(stack, "Refunds")
    ours.KeyedConsumer(stack, "Second", function=shared, source=refunds, consumer="second")
    options = {"with_bucket": True} if release == "1cff22f" else {}
    lot = ours.ParkingLot(stack, "Lot", removal_policy=RemovalPolicy.DESTROY, **options)
    connect(
        "FanOut",
        source=aws_kinesis.StreamConsumer(stack, "Efo", stream=stream, stream_consumer_name="efo"),
        consumer=lot.part("fan-out"),
        mapping=ours.MappingProps(starting_position="LATEST"),
        on_failure=ours.OnFailureBucket(stack, "Discarded"),
    )
    app.synth()
    return folder


def synthesize_stopping_app(folder):
    """Synthesizes one function that reads two streams under ``stop``, with different age limits."""
    from aws_cdk import App, Stack, aws_kinesis

    from stacks.constructs import KeyedConsumer, MappingProps
    from tests.stacks.construct_helpers import new_function

    app = App(outdir=str(folder), analytics_reporting=False)
    stack = Stack(app, "user")
    function, part = new_function(stack), "billing"
    for name, age_s in (("Orders", 3_600), ("Refunds", 600)):
        stream = aws_kinesis.Stream(stack, f"{name}Stream")
        mapping = MappingProps(policy="stop", max_record_age_s=age_s)
        part = KeyedConsumer(
            stack, name, function=function, source=stream, consumer=part, mapping=mapping
        ).part
    app.synth()
    return folder


if __name__ == "__main__":
    sys.path[0] = str(Path.cwd())
    from stacks.synth import synthesize

    out, release, stage = Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3])
    synthesize(out / "stage", context={"stage": "test", "stages": {"test": stage}}, bundle=False)
    synthesize_user_app(out / "user", release)
    if release == BEFORE_AGE_ALARMS:
        synthesize_stopping_app(out / "stopping")
    if release == BEFORE_DEV_PARKED:
        synthesize(out / "dev-worker", context=WITH_WORKER, bundle=False)
    if release == BEFORE_OWN_WORKER:
        for layout in ("single-stack", "four-stacks"):
            synthesize(out / layout, context=BUILT_WORKER | {"layout": layout}, bundle=False)
    if release == FIRST_WITH_MEASURE:
        synthesize(out / "measure", context=MEASURE, bundle=False)
    if release in (BEFORE_AGE_ALARMS, BEFORE_DEV_PARKED, BEFORE_PAYLOADS, FIRST_WITH_MEASURE):
        for name in ("dev", "prod"):
            synthesize(out / name, context={"stage": name}, bundle=False)
