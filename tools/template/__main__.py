"""Writes the CloudFormation template for SAM users: ``python -m tools.template``."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from stacks.synth import ROOT, prepare_node

OUTPUT = ROOT / "docs" / "snippet" / "keyed-consumer.yaml"


def main() -> None:
    prepare_node()  # This must run before the CDK is imported.
    from tools.template import generator, reference_app

    with tempfile.TemporaryDirectory() as folder:
        assembly = reference_app.synthesize(Path(folder))
        polled, pushed = (
            json.loads((assembly / f"{name}.template.json").read_text("utf-8"))
            for name in ("polled", "pushed")
        )
    OUTPUT.write_text(generator.generate(polled, pushed), encoding="utf-8")


if __name__ == "__main__":
    main()
