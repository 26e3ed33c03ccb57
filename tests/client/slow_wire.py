"""Proxies to a node: one has a limited bandwidth, and one can stop forwarding."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

STEP_S = 0.05
FROZEN_S = 0.5
"""A wire that stands still for so long looks like a dead node."""


@asynccontextmanager
async def wire(endpoint: str, pass_on):
    """Forward both directions. `pass_on(data)` is awaited before each piece is forwarded."""
    host, port = endpoint.removeprefix("tcp://").split(":")
    tasks: set[asyncio.Task] = set()
    writers: list[asyncio.StreamWriter] = []

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(32_768):
                await pass_on(data)
                writer.write(data)
                await writer.drain()
        except ConnectionError:
            pass
        finally:
            writer.close()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        tasks.add(asyncio.create_task(connect(reader, writer)))

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        other_reader, other_writer = await asyncio.open_connection(host, int(port))
        writers.append(other_writer)
        tasks.add(asyncio.create_task(carry(reader, other_writer)))
        tasks.add(asyncio.create_task(carry(other_reader, writer)))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for writer in writers:
            writer.close()


async def unless_frozen(attempt) -> None:
    """Make an attempt again if it has failed while the machine let this event loop stand still."""
    loop = asyncio.get_running_loop()
    while True:
        task, longest_s = asyncio.create_task(attempt()), 0.0
        while not task.done():
            began = loop.time()
            await asyncio.wait([task], timeout=STEP_S)
            longest_s = max(longest_s, loop.time() - began)
        if task.exception() is None or longest_s < FROZEN_S:
            return task.result()


@asynccontextmanager
async def slow_wire(endpoint: str, bytes_per_s: int):
    async with wire(endpoint, lambda data: asyncio.sleep(len(data) / bytes_per_s)) as found:
        yield found


@asynccontextmanager
async def stopped_later(endpoint: str):
    """Yield a proxy and a function that stops its forwarding, as when the node's process stops."""
    is_open = asyncio.Event()
    is_open.set()

    async def pass_on(_: bytes) -> None:
        await is_open.wait()

    async with wire(endpoint, pass_on) as found:
        yield found, is_open.clear
