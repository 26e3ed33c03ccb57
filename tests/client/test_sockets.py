"""A client's socket delivers messages in order and in turns, and reports a connection's end."""

from __future__ import annotations

import asyncio
import os
import platform
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from aegis_cluster.client.connection.socket import ClientSocket
from aegis_cluster.host import system
from aegis_cluster.network.link_limits import MESSAGES_PER_TURN
from aegis_cluster.network.link_socket import CONNECTED, LOST
from aegis_cluster.security.handshakes import Handshakes
from tests.client.fake_node import run_on_sockets, until
from tests.ports import free_endpoints
from tests.tiers import does_not_apply

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

MIB = 1 << 20


class Node:
    """A ROUTER that the test reads and writes by hand."""

    def __init__(self, context: zmq.Context, endpoint: str, options: dict[int, Any]) -> None:
        self.endpoint = endpoint
        self.socket = context.socket(zmq.ROUTER)
        for option, value in {zmq.LINGER: 5_000, zmq.ROUTER_MANDATORY: 1, **options}.items():
            self.socket.set(option, value)
        self.socket.bind(endpoint)
        self.client = b""

    def received(self) -> list[list[bytes]]:
        """Return the messages that have arrived since the last call."""
        found = []
        while self.socket.poll(0):
            self.client, *message = self.socket.recv_multipart()
            found.append(message)
        return found

    def send(self, *message: bytes) -> None:
        self.socket.send_multipart([self.client, *message], zmq.DONTWAIT)


@contextmanager
def own_context() -> Iterator[zmq.Context]:
    context: zmq.Context = zmq.Context()
    try:
        yield context
    finally:
        context.destroy(linger=0)


@contextmanager
def node(**options: Any) -> Iterator[Node]:
    """options: of the ROUTER, by their names in ZeroMQ."""
    with own_context() as context:
        named = {getattr(zmq, name): value for name, value in options.items()}
        yield Node(context, free_endpoints(1)[0], named)


class Client:
    """A socket, and everything that it has reported, in order."""

    def __init__(self, context: zmq.Context, endpoint: str) -> None:
        self.notices: list[Any] = []
        handshakes = Handshakes(endpoint, None, who="this client")
        self.socket = ClientSocket(
            context,
            endpoint,
            handshakes=handshakes,
            on_message=self.notices.append,
            on_event=self.notices.append,
        )

    @property
    def messages(self) -> list[list[bytes]]:
        return [
            [bytes(part) for part in notices]
            for notices in self.notices
            if isinstance(notices, list)
        ]


@asynccontextmanager
async def client(node: Node) -> AsyncIterator[Client]:
    """A client that is connected, and that the node knows."""
    with own_context() as context:
        found = Client(context, node.endpoint)
        try:
            await until(lambda: found.notices == [CONNECTED])
            assert found.socket.send([b"hello"])
            await until(node.received)
            yield found
        finally:
            found.socket.close()


def test_messages_of_every_size_go_both_ways_in_order() -> None:
    sizes = [0, 1, 255, 256, 65_535, 65_536, 3 * MIB, 7]
    sent = [[bytes([place]) * size, b"", b"end"] for place, size in enumerate(sizes)]
    sent += [[b"x"] * 1_000]

    async def test() -> None:
        with node() as router:
            async with client(router) as found:
                assert all(found.socket.send(message) for message in sent)
                got: list[list[bytes]] = []
                await until(lambda: got.extend(router.received()) or len(got) == len(sent))
                assert got == sent
                for message in sent:
                    router.send(*message)
                await until(lambda: len(found.messages) == len(sent))
                assert found.messages == sent
                assert found.socket.received > sum(sizes)

    run_on_sockets(test())


def test_a_busy_socket_leaves_turns_to_others() -> None:
    async def test() -> None:
        with node() as router:
            async with client(router) as found:
                for number in range(10 * MESSAGES_PER_TURN):
                    router.send(b"%d" % number)
                turns = [0]
                while turns[-1] < 10 * MESSAGES_PER_TURN:
                    await asyncio.sleep(0)
                    turns.append(len(found.notices) - 1)
                # A turn may have the calls of two readings, one of which was scheduled before.
                assert max(b - a for a, b in pairwise(turns)) <= (2 * MESSAGES_PER_TURN)
                numbers = [int(message[0]) for message in found.messages]
                assert numbers == list(range(10 * MESSAGES_PER_TURN))

    run_on_sockets(test())


def test_the_end_of_a_connection_is_reported() -> None:
    async def test() -> None:
        with node() as router:
            async with client(router) as found:
                router.send(b"last")
                await until(lambda: found.messages)
                router.socket.close()
                await until(lambda: LOST in found.notices)
                assert found.notices == [CONNECTED, [b"last"], LOST]

    run_on_sockets(test())


@pytest.mark.slow
def test_a_program_that_blocks_its_loop_keeps_its_connection() -> None:
    async def test() -> None:
        with node(HEARTBEAT_IVL=300, HEARTBEAT_TIMEOUT=60_000) as router:
            async with client(router) as found:
                for _ in range(2):
                    time.sleep(1.5)  # noqa: ASYNC251 - this is what the program does
                    await asyncio.sleep(0.01)
                router.send(b"still there")
                await until(lambda: len(found.notices) > 1)
                assert found.notices == [CONNECTED, [b"still there"]]

    run_on_sockets(test())


def test_a_connection_that_nobody_reads_refuses_messages_and_loses_none(monkeypatch) -> None:
    """A queue without a limit would take all memory."""
    monkeypatch.setattr(ClientSocket, "silent_ms", 600_000)  # a node that reads nothing is silent

    async def test() -> None:
        with node(RCVHWM=1) as router:
            async with client(router) as found:
                count = 0
                while found.socket.send([b"%d" % count, bytes(65_536)]):
                    count += 1
                    await asyncio.sleep(0)
                    assert count < 2_000
                got: list[list[bytes]] = []
                await until(lambda: got.extend(router.received()) or len(got) == count)
                assert [int(message[0]) for message in got] == list(range(count))

    run_on_sockets(test())


def test_the_allocator_is_prepared_only_after_a_large_reply(monkeypatch) -> None:
    calls = []
    monkeypatch.setattr(system, "expect_large_buffers", lambda: calls.append(1))

    async def test() -> None:
        with node() as router:
            async with client(router) as found:
                router.send(b"small", b"reply")
                await until(lambda: found.messages)
                assert not calls
                router.send(b"large", bytes(MIB))
                await until(lambda: calls)

    run_on_sockets(test())


REUSING = """
import resource
from aegis_cluster.host import system

system.expect_large_buffers()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    replies = [b"x" * 4_000_000 for _ in range(4)]
    del replies
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
def test_the_memory_of_large_replies_is_used_again() -> None:
    if platform.libc_ver()[0] != "glibc":
        does_not_apply("other allocators have other rules")
    environment = {name: text for name, text in os.environ.items() if "MALLOC_" not in name}
    page_faults = subprocess.check_output([sys.executable, "-c", REUSING], env=environment)
    assert int(page_faults) < 100  # of 4,000 pages
