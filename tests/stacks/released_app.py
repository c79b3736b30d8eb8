"""A user's app that every release can synthesize.

As a script, it synthesizes this app and a stage with the release in the current directory.
"""

import json
import sys
from pathlib import Path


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


if __name__ == "__main__":
    sys.path[0] = str(Path.cwd())
    from stacks.synth import synthesize

    out, release, stage = Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3])
    synthesize(out / "stage", context={"stage": "test", "stages": {"test": stage}}, bundle=False)
    synthesize_user_app(out / "user", release)
