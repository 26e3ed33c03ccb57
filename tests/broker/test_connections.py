"""Every closed connection is reported, however the ends coincide."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.broker.network.connections import Connections
from aegis_cluster.broker.network.readiness import Readiness
from aegis_cluster.network.flood_guard import FloodGuard
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

CLIENTS = 20


class Listener:
    """A router that records the clients it has heard and those reported as gone."""

    def __init__(self) -> None:
        self._context = zmq.Context()
        self._router = self._context.socket(zmq.ROUTER)
        self._router.set(zmq.ROUTER_MANDATORY, 1)
        self._port = self._router.bind_to_random_port("tcp://127.0.0.1")
        self.connections = Connections(self._router, Readiness(), encrypted=False, watch_ends=True)
        self.heard: set[bytes] = set()
        self.descriptors: set[int] = set()
        self.gone: list[bytes] = []

    def client(self, linger_ms: int = 0) -> zmq.Socket[bytes]:
        dealer = self._context.socket(zmq.DEALER)
        dealer.set(zmq.LINGER, linger_ms)
        dealer.connect(f"tcp://127.0.0.1:{self._port}")
        dealer.send(b"hello")
        return dealer

    def hear(self) -> None:
        while self._router.poll(0):
            frames = self._router.recv_multipart(copy=False)
            self.descriptors.add(int(frames[0].get(zmq.SRCFD)))
            assert self.connections.heard(frames)
            self.heard.add(frames[0].bytes)

    def ask(self) -> None:
        """Asks at the first sign of news, as a shard's loop does."""
        if self.connections.monitor.poll(1) or self.connections.has_news:
            self.gone.extend(self.connections.gone())

    def until_heard(self, count: int) -> None:
        def heard() -> bool:
            self.hear()
            self.ask()
            return len(self.heard) >= count

        wait_until(heard, f"{count} are heard")

    def until_gone(self, count: int) -> None:
        def gone() -> bool:
            self.hear()
            self.ask()
            return len(set(self.gone)) >= count

        wait_until(gone, f"{count} are told of")

    def close(self) -> None:
        self.connections.close()
        self._context.destroy(0)


@pytest.fixture
def listener() -> Iterator[Listener]:
    listener = Listener()
    yield listener
    listener.close()


def test_every_closed_connection_is_reported_once(listener: Listener) -> None:
    """ZeroMQ reports a closed connection before its router knows of it.

    If the router is asked too early, some ends are missed, and dead members keep their
    partitions until their sessions expire.
    """
    for count in range(CLIENTS, 11 * CLIENTS, CLIENTS):
        clients = [listener.client() for _ in range(CLIENTS)]
        listener.until_heard(count)
        for client in clients:
            client.close()
        listener.until_gone(count)
    assert set(listener.gone) == listener.heard
    assert len(listener.gone) == len(listener.heard)


def test_an_open_connection_is_not_reported(listener: Listener) -> None:
    """Other clients come and go meanwhile, and their descriptors are reused."""
    stays = listener.client()
    listener.until_heard(1)
    (name,) = listener.heard
    for _ in range(100):
        listener.client(linger_ms=-1).close()
        stays.send(b"still here")
    listener.until_heard(101)
    listener.until_gone(100)
    assert name not in listener.gone
    stays.close()
    listener.until_gone(101)
    assert name in listener.gone


def test_a_closed_connection_that_sends_again_is_reported_again(listener: Listener) -> None:
    """Its last message may have begun something that ends with the connection."""
    client = listener.client(linger_ms=-1)
    listener.until_heard(1)
    client.send(b"last word")
    client.close()
    wait_until(lambda: bool(listener.connections.monitor.poll(1)), "its end is seen")
    listener.ask()
    assert listener.gone == list(listener.heard)
    listener.hear()
    assert listener.connections.has_news
    listener.ask()
    assert listener.gone == list(listener.heard) * 2


def test_a_message_on_the_descriptor_of_an_open_connection_does_not_replace_it(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message of a client that closed unnoticed may be read after its descriptor was reused."""
    stays = listener.client()
    listener.until_heard(1)
    (name,) = listener.heard
    (descriptor,) = listener.descriptors
    other = listener.client()
    monkeypatch.setattr(FloodGuard, "heard", lambda *_: descriptor)
    listener.until_heard(2)
    listener.until_gone(1)
    assert set(listener.gone) == listener.heard - {name}
    for client in (stays, other):
        client.close()
