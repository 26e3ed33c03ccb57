"""Requests to the HTTP gateway of a simulated node."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from typing import Any, Final

from aegis_cluster.testing.simulator.gateways import HTTP_PORT
from chaos.gateways.schemas.model import Refused

ANSWER_S: Final = 5.0
CLUSTER_FAILED: Final = (50001, 50002)


class NoAnswer(Exception):
    """It is not known whether the request was carried out, or whether it will be."""


async def ask(host: str, method: str, path: str, body: Any = None) -> Any:
    """Return the answer. Raises `Refused` with the registry's code, or `NoAnswer`."""
    data = b"" if body is None else json.dumps(body).encode()
    head = (
        f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
    )
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_connection(host, HTTP_PORT)
            with closing(writer):
                writer.write(head.encode() + data)
                status, _, text = (await reader.read()).partition(b"\r\n\r\n")
    except OSError as error:
        raise NoAnswer(f"{host}: {error!r}") from error
    if not text:
        raise NoAnswer(f"{host} has closed the connection")
    answer = json.loads(text)
    if status.startswith(b"HTTP/1.1 200"):
        return answer
    if answer["error_code"] in CLUSTER_FAILED:
        raise NoAnswer(f"{host}: {answer['message']}")
    raise Refused(answer["error_code"])
