"""Answers HTTP probes while a node waits for its cluster: it lives, and is not ready."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.security.certificates import RenewedContext, TlsFiles

if TYPE_CHECKING:
    from aegis_cluster.config import HostPort
    from aegis_cluster.node.bootstrap.empty_node import EmptyNode
    from aegis_cluster.node_config import NodeConfig

REQUEST_S: Final = 5.0


async def serve_probes(empty_node: EmptyNode, config: NodeConfig, at: HostPort) -> asyncio.Server:
    """Listen where the gateway for HTTP will. Raises `ConfigError`."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(REQUEST_S):
                writer.write(_response(await reader.readuntil(b"\r\n\r\n"), empty_node.waiting))
                await writer.drain()
        writer.close()

    tls = config.tls
    files = TlsFiles(str(tls.certificate), str(tls.key))
    try:
        return await asyncio.start_server(
            answer, *at, ssl=RenewedContext(files) if tls.certificate else None
        )
    except OSError as error:
        raise ConfigError(
            f"The address {at} for HTTP cannot be used: {error.strerror or error}. Stop the"
            " program that has it, or choose another port.",
            address=str(at),
        ) from error


def _response(request: bytes, why: str) -> bytes:
    path = request.partition(b" ")[2].partition(b" ")[0].partition(b"?")[0]
    if path.endswith(b"/health"):
        status = "200 OK"
        body = json.dumps({"healthy": True, "node": 0, "reasons": []})
    else:
        status = "503 Service Unavailable"
        body = json.dumps({"ready": False, "node": 0, "reasons": [why]})
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}".encode()
