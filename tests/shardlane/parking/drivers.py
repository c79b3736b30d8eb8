"""Runs a batch inline, on one thread, on several threads or on an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor, Record
from tests.support.entries import Context, reported


class Driver:
    """Runs a batch in the way that ``name`` selects."""

    def __init__(self, name: str) -> None:
        self.name = name

    def run(
        self, on_failure: Any, event: Any, handler: Callable[[Record], Any], **more: Any
    ) -> tuple[int | None, KeyedBatchProcessor]:
        workers = 4 if self.name == "threads" else 1
        processor = KeyedBatchProcessor(workers=workers, on_failure=on_failure, **more)
        call: Any = handler
        if self.name == "event loop":

            async def call(record: Record) -> None:
                await asyncio.sleep(0)
                handler(record)

        context: Any = None if self.name == "inline" else Context()
        response = process_partial_response(
            event=event, record_handler=call, processor=processor, context=context
        )
        return reported(response), processor
