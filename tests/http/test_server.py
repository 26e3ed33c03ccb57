"""A door does not keep connections that bring no request."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from aegis_cluster.http import server
from tests.http.door import doors


@pytest.mark.slow
def test_a_connection_without_a_whole_request_is_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "IDLE_S", 0.05)

    async def run() -> None:
        async with doors(tmp_path) as (_, (address,)):
            for sent in (b"", b"GET /health HTTP/1.1\r\nHo"):
                reader, writer = await asyncio.open_connection(*address[7:].split(":"))
                writer.write(sent)
                with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                    assert await asyncio.wait_for(reader.read(), 60) == b""

    asyncio.run(run())


@pytest.mark.slow
def test_idle_connections_make_room_for_a_probe(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 3)

    async def run() -> None:
        async with doors(tmp_path) as (_, (address,)):
            links = [await asyncio.open_connection(*address[7:].split(":")) for _ in range(6)]
            links[-1][1].write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b" 200 " in await links[-1][0].readline()
            with contextlib.suppress(ConnectionError):
                assert await links[0][0].read() == b""
            for _, writer in links:
                writer.close()

    asyncio.run(run())
