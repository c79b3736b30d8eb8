"""A stack with only a worker, which synthesizes much faster than a stage."""

import tempfile
from pathlib import Path

from aws_cdk import App, Environment, RemovalPolicy, Stack

from stacks.constructs import ParkingLot
from stacks.settings import stage_settings
from stacks.stream import OrderStream
from stacks.worker import Worker
from tests.stacks.cloud_assembly import CloudAssembly, shipped_context

PUBLIC_IMAGE = "public.ecr.aws/orders/worker:1"
ENVIRONMENT = Environment(account="111122223333", region="eu-west-1")


class WorkerStack(Stack):
    def __init__(self, folder, **context):
        outdir = tempfile.mkdtemp(prefix="cdk.out.", dir=folder)
        context = shipped_context() | context
        self.app = App(outdir=outdir, context=context, analytics_reporting=False)
        super().__init__(self.app, "shop", env=ENVIRONMENT)
        self.sources = folder

    def add_worker(self, worker=None, architecture="arm64", **options):
        stage = {"architecture": architecture, "worker": {"image": PUBLIC_IMAGE} | (worker or {})}
        settings, removal = stage_settings("dev", {"dev": stage}), RemovalPolicy.DESTROY
        return Worker(
            self,
            "Worker",
            settings,
            orders=OrderStream(self, "Orders", settings, key=None, removal=removal),
            part=ParkingLot(self, "Lot").part("worker"),
            removal=removal,
            sources=self.sources,
            **options,
        )

    def synthesize(self):
        return CloudAssembly(Path(self.app.synth().directory))
