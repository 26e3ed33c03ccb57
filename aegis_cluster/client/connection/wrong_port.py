"""Recognises the listeners that users most often take for the native one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing, suppress
from typing import Final

from aegis_cluster.client.connection.link import Link, WrongPort

PROBE_S: Final = 2.0
_API_VERSIONS: Final = b"\0\0\0\x0a\0\x12\0\0\r\n\r\n\xff\xff"
"""Kafka's first request. Its correlation id ends a request for an HTTP server, which rejects it."""


async def refuse_wrong_ports(links: Iterable[Link]) -> None:
    """End the links that have never worked, because another protocol is spoken there."""
    for link in list(links):
        is_odd = link.hello is None and link._dialer.handshakes._failures
        if (
            is_odd
            and link.endpoint.startswith("tcp://")
            and (found := await _protocol_at(link.endpoint))
        ):
            advice = "Give the native address (usually port 7101), or `kafka.bootstrap` in a test."
            link.fail(WrongPort(f"{link.endpoint} is a listener for {found} clients. {advice}"))


async def _protocol_at(endpoint: str) -> str | None:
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
