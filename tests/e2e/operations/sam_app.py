"""Applies ``examples/sam``, with its nested stack, to the local stack.

The SAM CLI is not used. This module expands the function as SAM would, and omits the layer.
"""

import json
import re
import shutil

from shardlane_cli.lint.template import parse_document
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import ROOT
from tests.e2e.operations.changed_consumer import SHARDLANE, STREAM_ARN
from tests.stacks.resolved_templates import SAM, TEMPLATE, load

STACK = {"type": "aws:cloudformation:stack", "properties": {"templateFile": "shop.template.json"}}
ASSETS = {
    name: {"source": {"path": name}, "destinations": {"local": {"objectKey": name}}}
    for name in ("code", "keyed-consumer.yaml")
}


def _merge(target, change):
    for name, value in change.items():
        if isinstance(value, dict) and name in target:
            _merge(target[name], value)
        else:
            target[name] = value


class SamApp:
    def __init__(self, operator):
        self._operator, self._template = operator, load(SAM)
        del self._template["Transform"]
        self._template["Parameters"]["StreamArn"]["Default"] = STREAM_ARN
        resources = self._template["Resources"]
        resources["BillingRole"] = {"Type": "AWS::IAM::Role"}
        resources["Billing"]["Type"] = "AWS::Lambda::Function"
        function = resources["Billing"]["Properties"]
        del resources["Shardlane"], function["Layers"], function["CodeUri"]
        function |= {
            "FunctionName": "billing",
            "Handler": "billing.handler",
            "Code": {"S3Bucket": "assets", "S3Key": "code"},
            "Timeout": 120,
        }

    def change(self, block):
        _merge(self._template, parse_document(block, "block.yaml"))

    def remove_consumer(self):
        resources = self._template["Resources"]
        del resources["Consumer"], resources["ParkingTable"]
        del resources["Billing"]["Properties"]["Environment"]["Variables"]["PARKING_TABLE"]
        del self._template["Outputs"]["OnFailureQueueUrl"]

    def merge_consumer(self, mapping_id, kept, policy):
        """Replaces the nested stack with its contents, as "Keep an existing mapping" describes.

        ``kept`` has the existing mapping's source and starting position.
        """
        text = re.sub(r'(?<=["{])Mapping(?=["}])', mapping_id, json.dumps(load(TEMPLATE)))
        consumer, resources = json.loads(text), self._template["Resources"]
        del resources["Consumer"], resources["ParkingTable"], resources["StreamConsumer"]
        for name in ("Parameters", "Conditions", "Resources", "Outputs"):
            self._template[name] |= consumer[name]
        variables = resources["Billing"]["Properties"]["Environment"]["Variables"]
        variables |= {"PARKING_TABLE": {"Ref": "LotTable"}, "FAILURE_POLICY": policy}
        del resources[mapping_id]["Properties"]["StartingPositionTimestamp"]
        resources[mapping_id]["Properties"] |= kept
        self.override("FunctionName=billing", "FunctionRoleName=billing", "Consumer=billing")
        self.override(f"StreamArn={STREAM_ARN}")

    def override(self, *parameters):
        """Takes the values of ``--parameter-overrides``, which later deployments keep."""
        for parameter in parameters:
            name, _, value = parameter.partition("=")
            self._template["Parameters"][name]["Default"] = value

    def package(self, folder):
        """Adds the templates to a folder from ``Operator.build``, and returns that folder."""
        shutil.copy(ROOT / TEMPLATE, folder)
        for name, value in {
            "manifest.json": {"artifacts": {"shop": STACK}},
            "shop.assets.json": {"files": ASSETS},
            "shop.template.json": self._template,
        }.items():
            (folder / name).write_text(json.dumps(value))
        return folder

    def deploy(self, code=SHARDLANE, release="first"):
        """Returns the function's policy, and the retry and age limits of each mapping."""
        operator = self._operator
        folder = self.package(operator.build(code, release))
        operator.traffic()
        operator.run(operator.stack.deploy(folder))
        deployed = read_assembly(folder)
        configs = [each.config for each in deployed.mappings]
        return {
            "policy": deployed.function("billing").environment["FAILURE_POLICY"],
            "limits": [
                (each.maximum_retry_attempts, each.maximum_record_age_s) for each in configs
            ],
        }
