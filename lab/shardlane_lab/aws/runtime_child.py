"""Runs inside the sandbox, before the handler, as ``… runtime_child HANDLER``.

It starts the real runtime client (``awslambdaric``) and keeps one thread on its standard input,
which the kernel closes when the parent goes away, however it went: so a killed lab leaves no
sandbox behind, not even one whose handler never returns. Only the standard library is imported
here, because what is imported here counts as the handler's cold start and memory.
"""

from __future__ import annotations

import os
import signal
import sys
import threading


def _end_with_parent(stdin: int) -> None:
    os.read(stdin, 1)
    os.killpg(0, signal.SIGKILL)  # the sandbox leads a group of its own


def main() -> None:
    stdin, nothing = os.dup(0), os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)  # a handler that reads its input finds none, as on AWS
    threading.Thread(target=_end_with_parent, args=(stdin,), daemon=True).start()
    from awslambdaric import lambda_runtime_client
    from awslambdaric.__main__ import main as run

    if lambda_runtime_client.runtime_client is None:
        from shardlane_lab.aws.runtime_calls import RuntimeCalls

        lambda_runtime_client.runtime_client = RuntimeCalls(os.environ["AWS_LAMBDA_RUNTIME_API"])
    run(["awslambdaric", sys.argv[1]])


if __name__ == "__main__":
    main()
