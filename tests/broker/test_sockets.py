"""A shard's connections begin and end without harm to others."""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.broker.network import sockets as sockets_module
from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.network import zeromq
from chaos.hostile import greet
from tests.ports import can_bind, free_endpoints
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PEER = PeerKey(NodeId(2), ShardId(0))


class Shard:
    """The sockets of a shard, turned by hand, and what they report."""

    def __init__(self, endpoint: str = "tcp://127.0.0.1:*") -> None:
        self.sockets = Sockets(dict.fromkeys(Listener, endpoint))
        self.heard: list[tuple[bytes, bytes]] = []
        """(origin, last part)"""
        self.gone: list[bytes] = []
        self.links: list[bool] = []
        self.replies: list[bytes] = []
        self._context = zmq.Context()
        self._clients: list[zmq.Socket] = []
        self._raw: list[socket.socket] = []

    def turn(self, limit: int = 100) -> None:
        sockets = self.sockets
        sockets.poll(5)
        for listener in Listener:
            for _ in range(limit):
                received = sockets.receive(listener)
                if received is None:
                    break
                self.heard.append((received[0], bytes(received[1][-1])))
        self.replies += [bytes(message[-1]) for _, message in sockets.peer_messages(10)]
        for key, is_up in sockets.link_events():
            self.links.append(is_up)
            if not is_up:
                sockets.renew_peer(key)
        self.gone += [origin for _, origin, _ in sockets.disconnected_clients()]
        sockets.check_connections(0)
        assert not list(sockets.cut_off())

    def until(self, what: str, condition) -> None:
        def step() -> bool:
            self.turn()
            return bool(condition())

        wait_until(step, what)

    def client(self, listener: Listener = Listener.CONTROL) -> zmq.Socket:
        """A client whose first message was heard."""
        created = self._context.socket(zmq.DEALER)
        self._clients.append(created)
        created.set(zmq.LINGER, 0)
        created.connect(self.sockets.address(listener))
        created.send(b"hello")
        before = len(self.heard)
        self.until("the client", lambda: len(self.heard) > before)
        return created

    def raw(self, *, is_greeted: bool = True) -> socket.socket:
        """A bare connection to the control listener."""
        host, port = self.sockets.address(Listener.CONTROL).removeprefix("tcp://").split(":")
        created = socket.create_connection((host, int(port)), 20)
        self._raw.append(created)
        greeting = threading.Thread(target=greet, args=(created,))
        if is_greeted:
            greeting.start()
            self.until("the greeting", lambda: not greeting.is_alive())
        return created

    def close(self) -> None:
        for raw in self._raw:
            raw.close()
        self._context.destroy(linger=0)
        self.sockets.close()


@pytest.fixture
def shard() -> Iterator[Shard]:
    created = Shard()
    yield created
    created.close()


def test_an_address_in_use_is_refused(shard: Shard) -> None:
    with pytest.raises(ConfigError, match="cannot be bound: Address already in use"):
        Sockets({Listener.DATA: shard.sockets.address(Listener.DATA)})


def test_every_client_that_ends_is_reported(shard: Shard) -> None:
    clients = [shard.client() for _ in range(20)]
    origins = {origin for origin, _ in shard.heard}
    for client in shard.client(Listener.DATA), *clients:
        client.close()
    shard.until("all ends", lambda: set(shard.gone) >= origins)
    assert set(shard.gone) == origins


def test_a_client_that_connects_at_the_first_moment_is_not_taken_for_gone(monkeypatch) -> None:
    def bind_and_be_called(listener: zmq.Socket, endpoint: str) -> None:
        zeromq.bind(listener, endpoint)
        client = context.socket(zmq.DEALER)
        clients.append(client)
        client.connect(listener.last_endpoint.decode())
        client.send(b"early")
        assert listener.poll(WAIT_MAX_S * 1_000)

    monkeypatch.setattr(sockets_module, "bind", bind_and_be_called)
    context, clients = zmq.Context(), []
    with contextlib.closing(Shard()) as shard:
        try:
            shard.until("their messages", lambda: len(shard.heard) == len(Listener))
            assert shard.gone == []
        finally:
            context.destroy(linger=0)


def test_a_client_of_another_protocol_is_cut(shard: Shard) -> None:
    browser = shard.raw(is_greeted=False)
    browser.sendall(b"GET / HTTP/1.1\r\n\r\n")
    with contextlib.suppress(ConnectionResetError):
        while browser.recv(100):
            pass
    shard.client()
    assert [word for _, word in shard.heard] == [b"hello"]


def test_others_hear_from_a_shard_whose_loop_is_busy(shard: Shard) -> None:
    raw = shard.raw()
    while b"PING" not in raw.recv(100):
        pass


def test_a_link_to_a_peer_comes_back_after_every_failure(shard: Shard) -> None:
    (address,) = free_endpoints(1)
    shard.sockets.open_peer(PEER, address)
    assert not shard.sockets.send_peer(PEER, [b"early"])
    context = zmq.Context()
    try:
        for _ in range(3):
            talk_once(shard, context, address)
    finally:
        context.destroy(linger=0)
    shard.sockets.close_peer(PEER)
    assert shard.sockets.unsent_to_peers.of(PEER) == 0
    assert not shard.sockets.send_peer(PEER, [b"late"])


def talk_once(shard: Shard, context: zmq.Context, address: str) -> None:
    """Exchange messages with a peer that appears at the address, and end it."""
    router = context.socket(zmq.ROUTER)
    router.set(zmq.LINGER, 0)
    router.bind(address)
    shard.until("the link", lambda: shard.links)
    assert shard.sockets.send_peer(PEER, [b"vote", bytes(100_000)])
    shard.until("it", lambda: router.poll(0))
    origin, *message = router.recv_multipart()
    assert message == [b"vote", bytes(100_000)]
    router.send_multipart([origin, b"yes"])
    shard.until("the answer", lambda: shard.replies)
    router.close()
    # ZeroMQ closes the listener later, and the shard must not dial it again before that.
    wait_until(lambda: can_bind(int(address.rpartition(":")[2])), "the port is free")
    shard.until("the end", lambda: False in shard.links)
    assert shard.links == [True, False]
    shard.links.clear()
    shard.replies.clear()
