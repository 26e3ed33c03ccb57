"""A client may send faster than a shard reads, or never end a message.

Memory then stays bounded, the process keeps running, and other clients are served.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.network import flood_guard
from aegis_cluster.security.handshakes import connect_with
from aegis_cluster.security.keys import KeyList, NodeKeys, new_pair, write_public
from chaos.age.memory import held_bytes
from chaos.hostile import greet
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


ROOT = Path(__file__).parents[2]
BOUND = 4 * MIB


@pytest.fixture
def shard(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sockets]:
    monkeypatch.setattr(flood_guard, "READ_AHEAD_BYTES_MAX", BOUND)
    monkeypatch.setattr(flood_guard, "READ_AHEAD_BYTES_TOTAL_MAX", 2 * BOUND)
    sockets = Sockets({Listener.DATA: "tcp://127.0.0.1:*"})
    yield sockets
    sockets.close()


def stranger(shard: Sockets) -> socket.socket:
    host, port = shard.address(Listener.DATA).removeprefix("tcp://").split(":")
    raw = socket.create_connection((host, int(port)), 20)
    greeting = threading.Thread(target=greet, args=(raw,))
    greeting.start()
    while greeting.is_alive():  # it waits for the shard's answer
        shard.poll(5)
    return raw


def flood(raw: socket.socket, chunk: bytes, ends: threading.Event) -> None:
    """Send half as much again as the bound, so that a later cut would never come."""
    raw.settimeout(0.1)
    left = memoryview(chunk * (3 * BOUND // 2 // len(chunk)))
    while left and not ends.is_set():
        try:
            left = left[raw.send(left) :]
        except TimeoutError:
            continue
        except OSError:
            return  # the connection was cut


def turn(shard: Sockets, limit: int = 512) -> tuple[list[bytes], list[str]]:
    """Does what a shard's loop does. Returns the messages' last parts, and who was cut off."""
    shard.poll(5)
    taken = []
    for _ in range(limit):
        received = shard.receive(Listener.DATA)
        if received is None:
            break
        taken.append(bytes(received[1][-1]))
    return taken, list(shard.cut_off())


ENDLESS = b"\x03" + struct.pack(">Q", 60_000) + bytes(60_000)
"""A part of a message with more to come."""
TINY = b"\x00\x01x" * 20_000


@pytest.mark.parametrize("chunk", [ENDLESS, TINY], ids=["a message without end", "tiny messages"])
def test_a_client_that_is_too_far_ahead_does_no_harm(shard: Sockets, chunk: bytes) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    honest = context.socket(zmq.DEALER)
    honest.connect(shard.address(Listener.DATA))
    ends = threading.Event()
    raw = stranger(shard)
    thread = threading.Thread(target=flood, args=(raw, chunk, ends))
    thread.start()
    reported: list[str] = []
    taken = 0
    try:
        until = time.monotonic() + WAIT_MAX_S
        while not reported and time.monotonic() < until and taken < 200_000:
            found, reported = turn(shard, limit=64)
            taken += len(found)
        assert reported
        assert all("was cut" in line for line in reported)
        heard: list[bytes] = []
        honest.send(b"honest")

        def answered() -> bool:
            taken, _ = turn(shard)
            heard.extend(taken)
            return b"honest" in heard

        wait_until(answered, "who sends what it should is heard")
        assert heard.count(b"x") < 20_000, "the others' messages do not wait for all of its own"
        assert held_bytes(shard) < BOUND
    finally:
        ends.set()
        thread.join()
        raw.close()
        context.destroy(linger=0)


def test_an_idle_connection_holds_no_buffer(shard: Sockets) -> None:
    before, heard = held_bytes(shard), []
    with zmq.Context() as context, ExitStack() as stack:
        context.linger = 0
        for _ in range(20):
            client = stack.enter_context(context.socket(zmq.DEALER))
            client.connect(shard.address(Listener.DATA))
            client.send(bytes(50 * KIB))
        wait_until(lambda: heard.extend(turn(shard)[0]) or len(heard) == 20, "all have sent")
        assert 0 < held_bytes(shard) - before < 20 * 16 * KIB


def test_a_burst_below_the_bound_is_delivered_whole(shard: Sockets) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    client = context.socket(zmq.DEALER)
    client.connect(shard.address(Listener.DATA))
    try:
        for _ in range(3):  # more in sum than the bound
            for number in range(30):
                client.send_multipart([b"%d" % number, bytes(100 * KIB)])
            count = 0

            def arrived() -> bool:
                nonlocal count
                taken, reported = turn(shard, limit=5)
                assert reported == []
                count += len(taken)
                return count == 30

            wait_until(arrived, "every message of the burst")
    finally:
        context.destroy(linger=0)


@pytest.mark.parametrize("keys", [False, True], ids=["plain", "with keys"])
def test_received_bytes_are_counted_exactly(tmp_path: Path, *, keys: bool) -> None:
    """Otherwise a long-lived connection would be cut for no reason."""
    first, second = new_pair("one"), new_pair("two")
    for accepted in ("peers", "clients"):
        (tmp_path / accepted).mkdir()
    write_public(second, tmp_path / "clients" / "two.pub")
    lists = (KeyList(tmp_path / "peers"), KeyList(tmp_path / "clients"))
    shard = Sockets(
        {Listener.DATA: "tcp://127.0.0.1:*"},
        keys=NodeKeys(first, peers=lists[0], clients=lists[1]) if keys else None,
    )
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    client = context.socket(zmq.DEALER)
    client.set(zmq.SNDHWM, 0)
    if keys:
        connect_with(client, second, first.public)
    client.connect(shard.address(Listener.DATA))
    messages = [[bytes(size % 300), bytes(size * 37 % 70_000)] for size in range(2_000)]
    try:
        count = 0

        def arrived() -> bool:
            # No `turn`: its check starts the count again, which would hide a wrong one.
            nonlocal count
            shard.poll(5)
            while shard.receive(Listener.DATA) is not None:
                count += 1
            return count == len(messages)

        for message in messages:
            client.send_multipart(message)
        wait_until(arrived, "all messages")
        (connection,) = shard._watched[Listener.DATA].read_ahead._connections.values()
        received = connection.handle.traffic().received
        assert 0 <= received - connection.taken < 4 * KIB, "the greeting, and some heartbeats"
    finally:
        context.destroy(linger=0)
        shard.close()


def test_a_backlog_that_was_taken_for_heartbeats_leaves_no_lasting_error() -> None:
    """Its bytes count twice, but only until the next check."""
    shard = Sockets({Listener.DATA: "tcp://127.0.0.1:*"})
    guard = shard._watched[Listener.DATA].read_ahead

    def takes_one() -> bool:
        shard.poll(5)
        return shard.receive(Listener.DATA) is not None

    with closing(shard), stranger(shard) as raw:
        raw.sendall(b"\x00\x01x" * 2)
        wait_until(takes_one, "the first message")
        (connection,) = guard._connections.values()
        guard.enforce_limits(time.monotonic() + 1)
        wait_until(takes_one, "the second message")
        assert connection.taken == connection.handle.traffic().received + 3
        guard.enforce_limits(time.monotonic() + 2)
        assert connection.taken == connection.handle.traffic().received


BREAKS = """
import socket, struct, time
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.network.sockets import Sockets
from chaos.hostile import greet

hangs_at = time.monotonic() + 40
shard = Sockets({Listener.DATA: "tcp://127.0.0.1:*"})
host, port = shard.address(Listener.DATA).removeprefix("tcp://").split(":")


def connected():
    raw = socket.create_connection((host, int(port)), 20)
    greet(raw)
    return raw


def read_until(raw, word, times=1):
    heard = b""
    while heard.count(word) < times:
        piece = raw.recv(4_096)
        assert piece, "the connection was closed"
        assert time.monotonic() < hangs_at, f"{word} does not come"
        heard += piece


raw = connected()
ping = bytes((4, 7)) + bytes((4,)) + b"PING" + bytes(2)
raw.sendall((bytes((0, 5)) + b"hello") * 2_000 + ((bytes((0, 5)) + b"hello") * 20 + ping) * 100)
raw.sendall(bytes((4, 11)) + bytes((4,)) + b"PING" + bytes(2) + b"last")
read_until(raw, b"last")  # the PONG repeats it, so everything was read ahead
raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
raw.close()
with connected() as other:  # by its second heartbeat, that of the first connection was due
    read_until(other, b"PING", 2)
count = 0
while count < 4_000 and time.monotonic() < hangs_at:
    shard.poll(20)
    while shard.receive(Listener.DATA) is not None:
        count += 1
shard.close()
print("alive", count)
"""


def test_a_connection_that_breaks_with_much_unread_does_not_stop_the_process() -> None:
    """libzmq 4.3.5 aborts (`!_io_error`) at a heartbeat or ping after it has stopped reading."""
    done = subprocess.run(
        [sys.executable, "-c", BREAKS],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "alive 4000\n"), done.stderr
