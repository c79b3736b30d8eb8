"""The parent process of a setup script, which is started as ``… setup_child FILE``.

It ends the script and the script's own processes if the lab is killed.
"""

from __future__ import annotations

import subprocess
import sys

from shardlane_lab.aws.runtime_child import end_group_with_lab

if __name__ == "__main__":
    end_group_with_lab()
    status = subprocess.call([sys.executable, "-u", sys.argv[1]])
    sys.exit(status if status >= 0 else 128 - status)  # Signal N becomes 128 + N, as in a shell.
