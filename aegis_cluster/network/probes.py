"""A minimal HTTP server for the health probes of processes that have no HTTP gateway."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final

REQUEST_S: Final = 5.0
"""The time that a client has to send its request and to take the response."""

ProbeHandler = Callable[[str, str], tuple[HTTPStatus, object]]
"""Takes the method and path of a request, and returns the status and the value for a JSON body."""


async def start_probe_server(handler: ProbeHandler, **options: Any) -> asyncio.Server:
    """Answer one request on each connection. Raises `OSError` if the address cannot be used.

    options: where to listen, as for `asyncio.start_server`.
    """

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # asyncio would log a connection that is cancelled when the event loop ends.
        with suppress(OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError):
            async with asyncio.timeout(REQUEST_S):
                method, path = await _read_request(reader)
                writer.write(_response(*handler(method, path)))
                await writer.drain()
        writer.close()

    return await asyncio.start_server(serve, **options)


async def _read_request(reader: asyncio.StreamReader) -> tuple[str, str]:
    """Return the method and the path without its query, and skip the headers."""
    request_line = await reader.readuntil(b"\n")
    while (await reader.readuntil(b"\n")).strip():
        pass
    method, _, rest = request_line.decode("latin-1").partition(" ")
    return method, rest.partition(" ")[0].partition("?")[0]


def _response(status: HTTPStatus, value: object) -> bytes:
    body = json.dumps(value)
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 {status.value} {status.phrase}\r\n{head}\r\n\r\n{body}".encode()
