"""Identifies the environment variables that could redirect a local process's requests to AWS."""

from __future__ import annotations

_PROXY_VARIABLES = ("ALL_PROXY", "FTP_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")


def can_redirect_requests(name: str) -> bool:
    """Whether the variable configures an AWS SDK, a proxy or the import path, which could supply
    an SDK that ignores the local endpoints. Python reads proxy variables in any case."""
    return name.upper().startswith("AWS_") or name.upper() in (*_PROXY_VARIABLES, "PYTHONPATH")
