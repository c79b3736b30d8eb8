"""Creates botocore clients from the options of ``Boto3Kinesis`` and ``DynamoDBLeaseStore``."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any

from shardlane.errors import SettingsError
from shardlane.support.validation import invalid

_creating = threading.RLock()
"""A session is not thread-safe, and the application may pass the same one to several objects.

The lock is reentrant because its holder may fork: gevent does so to run a ``credential_process``.
"""

if hasattr(os, "register_at_fork"):
    # A child must not inherit the lock from a thread that exists only in its parent.
    os.register_at_fork(
        before=_creating.acquire,
        after_in_parent=_creating.release,
        after_in_child=_creating.release,
    )


class ClientFactory:
    """``options`` are ``session``, ``profile`` and the arguments of ``create_client``."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = dict(options)
        self._profile = self._options.pop("profile", None)
        self._config = self._options.pop("config", None)
        session = self._options.pop("session", None)
        self._create = getattr(session, "client", None) or getattr(session, "create_client", None)
        self.returns_datetimes = session is not None
        """The application's session is not changed. Otherwise, times are epoch seconds."""
        if session is not None and self._create is None:
            raise invalid("session", "a boto3 or botocore Session", session)
        if session is not None and self._profile is not None:
            raise SettingsError("pass either session= or profile=, and not both")
        if self._config is not None and not hasattr(self._config, "merge"):
            raise invalid("config", "a botocore.config.Config", self._config)

    def create(
        self, service: str, defaults: Mapping[str, Any] | None = None, **required: Any
    ) -> Any:
        """The user's ``config`` overrides ``defaults``, but not the ``required`` settings."""
        from botocore.config import Config

        from shardlane.support.truncation import reject_truncated

        config = Config(**defaults or {}).merge(self._config or Config()).merge(Config(**required))
        with _creating:
            if self._create is None:
                self._create = _new_session(self._profile).create_client
            client = self._create(service, config=config, **self._options)
        reject_truncated(client)
        return client


def _new_session(profile: str | None) -> Any:
    from botocore.parsers import ResponseParserFactory
    from botocore.session import Session

    session = Session(profile=profile)
    factory = ResponseParserFactory()
    factory.set_parser_defaults(timestamp_parser=float)
    session.register_component("response_parser_factory", factory)
    return session
