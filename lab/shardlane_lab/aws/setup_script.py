"""Runs the user's script that prepares the local services before the functions start."""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from shardlane_lab.aws.sandbox import FunctionConfig, check_botocore, kill_group, local_environment
from shardlane_lab.aws.variables import can_redirect_requests
from shardlane_lab.errors import LabError

_STDERR = 2


@dataclass(frozen=True, slots=True)
class SetupScript:
    """The Python file of ``--setup``, with the variables of ``--env``."""

    file: Path
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)

    async def run(self, functions: Iterable[FunctionConfig], endpoints: Mapping[str, str]) -> None:
        """Runs the script in the current folder, and then kills any processes that it left running.

        Raises ``LabError`` if the script fails.
        """
        config = FunctionConfig(
            name=f"the setup script {self.file}",
            handler="",
            code_folder=self.file.resolve().parent,
            environment={**_collect_unambiguous_variables(functions), **self.variables},
        )
        check_botocore(config)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", f"{__package__}.setup_child", self.file.absolute()),
            env=local_environment(config, endpoints),
            # The child exits when this pipe closes, which happens even if the lab is killed.
            stdin=asyncio.subprocess.PIPE,
            stdout=_STDERR,  # Keep standard output free for the command's JSON.
            start_new_session=True,
        )
        try:
            status = await process.wait()
        finally:
            kill_group(process.pid)
            await process.wait()
        if status != 0:
            raise LabError(f"{config.name} failed with exit status {status}")


def _collect_unambiguous_variables(functions: Iterable[FunctionConfig]) -> dict[str, str]:
    """Returns the functions' variables, which tell a script the generated names of resources. A
    variable with several values is omitted, so that the script cannot change the wrong resource."""
    values = defaultdict(set)
    for function in functions:
        for name, value in function.environment.items():
            if not can_redirect_requests(name):
                values[name].add(value)
    return {name: candidates.pop() for name, candidates in values.items() if len(candidates) == 1}
