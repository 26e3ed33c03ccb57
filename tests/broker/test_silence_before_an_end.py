"""If a connection was silent before it closed, its client may still be alive.

The network may have broken the connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.network.flood_guard import FloodGuard
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


class SilentConnection:
    """One client of a router that sends no pings. The test sets the time."""

    def __init__(self) -> None:
        self._context = zmq.Context()
        self._router = self._context.socket(zmq.ROUTER)
        port = self._router.bind_to_random_port("tcp://127.0.0.1")
        self.read_ahead = FloodGuard(self._router, encrypted=False, now_s=0.0)
        self.client = self._context.socket(zmq.DEALER)
        self.client.set(zmq.LINGER, 1_000)
        self.client.connect(f"tcp://127.0.0.1:{port}")

    def say(self) -> None:
        self.client.send(b"x")
        assert self._router.poll(round(WAIT_MAX_S * 1_000))
        self.read_ahead.heard(self._router.recv_multipart(copy=False))

    def enforce_limits(self, *times_s: float) -> None:
        for now_s in times_s:
            self.read_ahead.enforce_limits(now_s, keep_closed=True)

    def was_silent(self) -> bool:
        """Closes the client and returns what the router concludes."""
        self.client.close()
        found: list[tuple[int, bool]] = []
        wait_until(lambda: bool(found.extend(self.read_ahead.closed()) or found), "its end is seen")
        ((_, was_silent),) = found
        return was_silent

    def close(self) -> None:
        self.read_ahead.close()
        self._context.destroy(0)


@pytest.fixture
def line() -> Iterator[SilentConnection]:
    line = SilentConnection()
    line.say()
    line.enforce_limits(1.0)
    yield line
    line.close()


def test_a_connection_that_talks_to_the_end_was_not_silent(line: SilentConnection) -> None:
    line.enforce_limits(1.5)
    line.say()
    line.enforce_limits(2.0, 2.5)
    assert not line.was_silent()


def test_a_connection_without_traffic_was_silent(line: SilentConnection) -> None:
    line.enforce_limits(1.5, 2.0)
    assert line.was_silent()


def test_a_message_that_comes_with_the_end_does_not_break_the_silence(
    line: SilentConnection,
) -> None:
    """The other machine's kernel resends it once the network works again."""
    line.enforce_limits(2.0)
    line.say()
    line.enforce_limits(2.1)
    assert line.was_silent()


def test_a_connection_that_has_talked_again_for_long_was_not_silent(line: SilentConnection) -> None:
    line.enforce_limits(2.0)
    for now_s in (2.5, 3.0, 3.5, 4.0, 4.5):
        line.say()
        line.enforce_limits(now_s)
    assert not line.was_silent()


def test_a_pause_of_this_process_does_not_count_as_silence(line: SilentConnection) -> None:
    line.say()
    line.enforce_limits(60.0)
    assert not line.was_silent()
