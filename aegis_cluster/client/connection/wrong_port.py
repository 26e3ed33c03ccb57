"""Recognises the listeners that users most often take for the native one."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import Final

PROBE_S: Final = 2.0
_API_VERSIONS: Final = b"\0\0\0\x0a\0\x12\0\0\r\n\r\n\xff\xff"
"""Kafka's first request. Its correlation id ends a request for an HTTP server, which rejects it."""


async def protocol_at(endpoint: str) -> str | None:
    """Return "Kafka" or "HTTP" if that is spoken at a `tcp://` address, without TLS."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    with suppress(OSError, EOFError):
        async with asyncio.timeout(PROBE_S):
            reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
            with closing(writer):
                writer.write(_API_VERSIONS)
                answer = await reader.readexactly(8)
        if answer.startswith(b"HTTP/"):
            return "HTTP"
        if answer.endswith(b"\r\n\r\n"):
            return "Kafka"
    return None
