"""An outlet sends all pieces in order, and keeps those that the kernel does not take."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager
from random import Random

from aegis_cluster.kafka.response_writer import ResponseWriter
from aegis_cluster.limits import MIB


class Sender(asyncio.Protocol):
    def __init__(self):
        self.is_paused = False
        self.lost = asyncio.Event()

    def connection_made(self, transport):
        self.transport, self.outlet = transport, ResponseWriter(transport)

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False
        asyncio.get_running_loop().call_soon(self.outlet.flush)

    def connection_lost(self, exc):
        self.lost.set()


@asynccontextmanager
async def connected():
    near, far = socket.socketpair()
    far.setblocking(False)
    transport, sender = await asyncio.get_running_loop().create_connection(Sender, sock=near)
    try:
        async with asyncio.timeout(60):
            yield sender, far
    finally:
        far.close()
        transport.abort()
        await sender.lost.wait()


def test_chunks_arrive_in_order_at_a_slow_reader():
    random = Random(1)
    sizes = (0, 1, 50, 5_000)
    responses = [
        [random.randbytes(random.choice(sizes)) for _ in range(count)]
        for count in (1, 3_000, 1, 2, 0, 1, 500)
    ]
    wanted = b"".join(chunk for chunks in responses for chunk in chunks)

    async def main():
        found = bytearray()
        async with connected() as (sender, far):
            for chunks in responses:
                sender.outlet.send(chunks)
            assert sender.is_paused
            while len(found) < len(wanted):
                found += await asyncio.get_running_loop().sock_recv(far, 30_000)
            assert sender.outlet.waiting == 0
        return found

    assert asyncio.run(main()) == wanted


def test_what_waits_is_counted_and_not_copied_and_a_broken_connection_ends():
    chunks = [b"head", bytes(20 * MIB), b"tail"]

    async def main():
        async with connected() as (sender, far):
            sender.outlet.send(chunks)
            rest, tail = sender.outlet._chunks
            assert rest.obj is chunks[1]
            assert sender.outlet.waiting == len(rest) + len(tail) > MIB
            assert sender.transport.get_write_buffer_size() == 1
            far.close()
            await sender.lost.wait()
            sender.outlet.flush()

    asyncio.run(main())
