"""The entry point of a sandbox process, which is started as ``… runtime_child HANDLER``.
Two more arguments can list the lab's modules and distributions that the handler may use.

It runs the real runtime client (``awslambdaric``), while a thread watches standard input. The
kernel closes that however the lab ends, so a killed lab leaves no sandbox behind, even if a handler
never returns. This module imports only the standard library, because its imports count toward the
handler's cold start and memory.
"""

from __future__ import annotations

import os
import signal
import sys
import threading


def _end_with_parent(stdin: int) -> None:
    os.read(stdin, 1)
    os.killpg(0, signal.SIGKILL)  # The sandbox has its own process group.


def end_group_with_lab() -> None:
    """Starts a thread that kills this process group when standard input closes."""
    stdin, devnull = os.dup(0), os.open(os.devnull, os.O_RDONLY)
    os.dup2(devnull, 0)  # As on AWS, the handler's standard input is empty.
    threading.Thread(target=_end_with_parent, args=(stdin,), daemon=True).start()


def main() -> None:
    end_group_with_lab()
    from awslambdaric import lambda_runtime_client
    from awslambdaric.__main__ import main as run

    if lambda_runtime_client.runtime_client is None:
        from shardlane_lab.aws.runtime_calls import RuntimeCalls

        lambda_runtime_client.runtime_client = RuntimeCalls(os.environ["AWS_LAMBDA_RUNTIME_API"])
    if package_lists := sys.argv[2:]:
        from shardlane_lab.aws.import_filter import ImportFilter

        del sys.argv[2:]
        ImportFilter(*(names.split(",") for names in package_lists)).install()
    run(["awslambdaric", sys.argv[1]])


if __name__ == "__main__":
    main()
