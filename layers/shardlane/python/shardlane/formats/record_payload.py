"""The class behind ``Record.kinesis``. It is separate because importing it loads Powertools."""

from __future__ import annotations

import json
from binascii import a2b_base64
from typing import Any

from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import (
    KinesisStreamRecordPayload,
)

_decode_document = json.JSONDecoder().raw_decode


class RecordPayload(KinesisStreamRecordPayload):
    """Powertools' payload class, with a fast path for the method that most handlers call."""

    _record: Any = None
    """The ``Record``, which copies its entry before a handler can change it."""

    @property
    def raw_event(self) -> dict[str, Any]:
        if self._record is not None:
            self._record.to_event()
        return self._data

    def __getstate__(self) -> dict[str, Any]:
        """Omit the record. ``raw_event`` saves its entry first, which a shallow copy can change."""
        return {**self.__dict__, "_data": self.raw_event, "_record": None}

    def data_as_json(self) -> Any:
        try:
            text = a2b_base64(self._data["data"]).decode()
            value, end = _decode_document(text)
            if end == len(text):
                return value
        except (ValueError, TypeError):
            pass
        return super().data_as_json()  # accepts whitespace, and raises Powertools' own errors
