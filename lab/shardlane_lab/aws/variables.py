"""Identifies the environment variables that could redirect a local process's requests to AWS."""

from __future__ import annotations

_PROXY_VARIABLES = ("ALL_PROXY", "FTP_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")


def can_redirect_requests(name: str) -> bool:
    """Whether the variable configures an AWS SDK, a proxy or the import path.

    The import path could supply an SDK that ignores the local endpoints. The check ignores letter
    case, as Python does when it reads proxy variables.
    """
    return name.upper().startswith("AWS_") or name.upper() in (*_PROXY_VARIABLES, "PYTHONPATH")
