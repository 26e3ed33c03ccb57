"""A readable socket is found whatever was done with it before."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.broker.network.readiness import Readiness

if TYPE_CHECKING:
    from collections.abc import Iterator

    Socket = zmq.Socket[bytes]

LONG_MS = 5_000


@pytest.fixture
def pair() -> Iterator[tuple[Socket, Socket]]:
    context: zmq.Context[Socket] = zmq.Context()
    first, other = context.socket(zmq.DEALER), context.socket(zmq.DEALER)
    first.bind("inproc://readiness")
    other.connect("inproc://readiness")
    yield first, other
    context.destroy(linger=0)


def wait_for(readiness: Readiness, socket: Socket) -> None:
    """Waits for a message. A single wait may end early, because something else has changed."""
    for _ in range(20):
        if socket in readiness.wait(LONG_MS):
            return
    raise AssertionError("the message was not found")


def test_a_message_is_reported_until_it_is_read(pair: tuple[Socket, Socket]) -> None:
    readiness = Readiness()
    readiness.register(pair[0])
    pair[1].send(b"first")
    pair[1].send(b"second")
    wait_for(readiness, pair[0])
    wait_for(readiness, pair[0])
    assert pair[0].recv() == b"first"
    wait_for(readiness, pair[0])
    assert pair[0].recv() == b"second"
    assert readiness.wait(0) == set()


def test_a_message_is_found_after_a_send_has_consumed_its_event(
    pair: tuple[Socket, Socket],
) -> None:
    readiness = Readiness()
    readiness.register(pair[0])
    for number in range(50):
        pair[1].send(b"%d" % number)
        # ZeroMQ may consume its events while it sends or is asked for them.
        pair[0].send(b"answer")
        pair[0].get(zmq.EVENTS)
        readiness.used(pair[0])
        wait_for(readiness, pair[0])
        assert pair[0].recv() == b"%d" % number
        assert readiness.wait(0) == set()


def test_descriptors_are_reported_and_unregistered_sources_are_not(
    pair: tuple[Socket, Socket],
) -> None:
    readiness = Readiness()
    read_fd, write_fd = os.pipe()
    readiness.register(read_fd)
    readiness.register(pair[0])
    os.write(write_fd, b".")
    pair[1].send(b"unread")
    wait_for(readiness, pair[0])
    assert readiness.wait(0) == {read_fd, pair[0]}
    readiness.unregister(pair[0])
    assert readiness.wait(0) == {read_fd}
    readiness.unregister(read_fd)
    assert readiness.wait(0) == set()
    os.close(read_fd)
    os.close(write_fd)
