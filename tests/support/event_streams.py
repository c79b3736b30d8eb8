"""Builds the messages of an AWS event stream, such as the response of a streaming Bedrock call."""

import json
from struct import pack
from zlib import crc32


def stream_message(kind, member, **fields):
    """Return a message with ``fields``. ``kind`` is ``event`` or ``exception``."""
    body = json.dumps(fields).encode()
    headers = b"".join(
        bytes([len(name)]) + name.encode() + pack(">BH", 7, len(value)) + value.encode()
        for name, value in ((":message-type", kind), (f":{kind}-type", member))
    )
    prelude = pack(">II", 16 + len(headers) + len(body), len(headers))
    message = prelude + pack(">I", crc32(prelude)) + headers + body
    return message + pack(">I", crc32(message))
