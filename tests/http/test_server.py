"""The gateway keeps no connection without a request, and begins no change without its client."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from aegis_cluster.http import server
from aegis_cluster.http.guards import Guards
from aegis_cluster.http.proxy import NO_PROXY
from aegis_cluster.http.responses import json_response
from tests.http.in_process_gateway import doors
from tests.http.listening import listening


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
def test_idle_connections_give_way_to_a_probe(tmp_path, monkeypatch):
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "is_begun"),
    [
        ("DELETE /subjects/orders-value", False),
        ("PUT /config", False),
        ("DELETE /ui/api/topics/orders", False),
        ("POST /ui/api/groups/billing/reset", False),
        ("POST /topics/orders/messages", True),
    ],
)
def test_a_change_whose_client_has_left_during_a_pause_is_not_begun(line, is_begun):
    begun = []

    async def route(scope, receive, send):
        begun.append(scope["path"])
        await json_response({})(scope, receive, send)

    async def run() -> None:
        guards = Guards(route, host="127.0.0.1", has_users=False, proxy=NO_PROXY, prefix="")
        handled = asyncio.Event()

        async def app(scope, receive, send):
            await guards(scope, receive, send)
            handled.set()

        async with listening(app) as address:
            with socket.create_connection(address) as client:  # the gateway's loop stands still
                client.sendall(f"{line} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            await handled.wait()

    asyncio.run(run())
    assert bool(begun) == is_begun
