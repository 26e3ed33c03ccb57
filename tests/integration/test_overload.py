"""Real nodes serve a client while others do not read, or write without waiting.

`tests/broker/test_overload.py` counts what a shard holds then.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from aegis_cluster import Message, TopicConfig
from aegis_cluster.limits import (
    MIB,
)
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.protocol import PROTOCOL_VERSION, Acks, Api, encode_request
from chaos.hostile import GREETING, READY
from tests.integration.cluster import RunningCluster, cluster, run

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from aegis_cluster import StreamingEngine

pytestmark = [pytest.mark.processes, pytest.mark.release, pytest.mark.timeout(240)]

FLOOD_BYTES = 90_000
LOAD_S = 5


@pytest.fixture(scope="module")
def nodes(module_path: Path) -> Iterator[RunningCluster]:
    with cluster(module_path) as running:

        async def fill() -> None:
            async with running.engine() as engine:
                await engine.create_topic("big", TopicConfig(partitions=3))
                for _ in range(2):
                    await engine.publish_many("big", [os.urandom(900_000) for _ in range(36)])

        run(fill(), 120)
        yield running


async def write_and_read(engine: StreamingEngine) -> None:
    """Write for some seconds, which bound the load, and read the newest messages."""
    offsets, until = [], time.monotonic() + LOAD_S
    while time.monotonic() < until:
        offsets.append((await engine.publish("big", Message(key="honest", payload=b"x"))).offset)
        await asyncio.sleep(0.02)
    assert offsets == sorted(set(offsets))
    assert len(await engine.history("big", 5)) == 5


# ---- clients that do not read


class NeverReads:
    """A ZMTP connection that sends requests and never reads; its answers fill the kernel's buffers.

    It continues to send, so that the heartbeats of the other side consider it alive.
    """

    def __init__(self, address: tuple[str, int]) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        self._socket.settimeout(5)
        self._socket.connect(address)
        self._socket.sendall(GREETING + READY)
        hello = Hello(PROTOCOL_VERSION, "client", "", 0, "", "never", 0)
        self.ask(Api.HELLO, hello.to_fields())

    def ask(self, api: Api, fields: Sequence[Any]) -> None:
        (body,) = encode_request(api, fields, correlation=1, ms_left=30_000)
        self._socket.setblocking(False)
        try:
            self._socket.sendall(b"\x02" + struct.pack(">Q", len(body)) + bytes(body))
        except OSError:
            pass  # the node has closed the connection, or does not read requests either
        finally:
            self._socket.settimeout(5)

    def close(self) -> None:
        self._socket.close()


@contextmanager
def many_that_never_read(
    nodes: RunningCluster, groups: Sequence[int], *, count: int
) -> Iterator[None]:
    addresses = [
        (node.config.host, node.config.base_port + port)
        for node in nodes.nodes()
        for port in (1, 2)
    ]
    guests = [NeverReads(addresses[number % len(addresses)]) for number in range(count)]
    ends = threading.Event()

    def ask() -> None:
        items = [[group, 0, 32 * MIB] for group in groups]
        while not ends.wait(0.3):
            for guest in guests:
                for _ in range(4):
                    guest.ask(Api.FETCH, [1_000, items])
                guest.ask(Api.METADATA, [0, None])
                guest.ask(Api.STATUS, [])

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ends.set()
        thread.join(10)
        for guest in guests:
            guest.close()


def test_a_client_is_served_while_others_request_much_and_read_nothing(
    nodes: RunningCluster,
) -> None:
    async def test() -> None:
        async with nodes.engine(60) as engine:
            info = engine.cluster.metadata.topic("big")
            groups = [place.log_id for place in info.partitions]
            with many_that_never_read(nodes, groups, count=200):
                await write_and_read(engine)

    run(test(), 120)


# ---- writers


def flood(endpoint: str, group: int, size: int, ends: threading.Event) -> None:
    """Send produce requests without waiting for their answers."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.set(zmq.LINGER, 0)
    dealer.set(zmq.SNDHWM, 4)
    dealer.connect(endpoint)
    hello = Hello(PROTOCOL_VERSION, "client", "", 0, "", "flood", 0).to_fields()
    dealer.send_multipart(
        [bytes(p) for p in encode_request(Api.HELLO, hello, correlation=0, ms_left=1_000)]
    )
    data = encode_batch([(1, None, os.urandom(size), [])])
    number = 0
    while not ends.is_set():
        number += 1
        acks = (Acks.NONE, Acks.LEADER, Acks.QUORUM)[number % 3]
        request = encode_request(
            Api.PRODUCE, [[[group, "big", 0]], acks], [data], correlation=number, ms_left=9_000
        )
        if dealer.poll(50, zmq.POLLOUT):
            dealer.send_multipart([bytes(part) for part in request], zmq.DONTWAIT)
        while dealer.poll(0):
            dealer.recv_multipart()
    context.destroy(linger=0)


def test_a_client_is_served_with_a_stopped_follower_and_writers_that_do_not_wait(
    nodes: RunningCluster,
) -> None:
    """A follower is stopped for a while, and two writers send as fast as the machine allows."""

    async def test() -> None:
        async with nodes.engine(60) as engine:
            leader = await nodes.leader_of("big")
            follower = next(n.name for n in nodes.nodes() if n.name != leader)
            info = engine.cluster.metadata.topic("big")
            config = next(n.config for n in nodes.nodes() if n.name == leader)
            ends = threading.Event()
            endpoint = f"tcp://{config.host}:{config.base_port + 2}"
            arguments = (endpoint, info.partitions[0].log_id, FLOOD_BYTES, ends)
            threads = [threading.Thread(target=flood, args=arguments) for _ in range(2)]
            stopped = nodes.processes(follower)
            for process in stopped:
                process.send_signal(signal.SIGSTOP)
            try:
                for thread in threads:
                    thread.start()
                await write_and_read(engine)
            finally:
                ends.set()
                for process in stopped:
                    process.send_signal(signal.SIGCONT)
                for thread in threads:
                    await asyncio.to_thread(thread.join)
            await asyncio.to_thread(nodes.up)

    run(test(), 150)
