"""Connections without keys take turns, and end without harm to others; clients may use libzmq."""

from __future__ import annotations

import socket
import threading
from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.broker.network import plain_sockets
from aegis_cluster.broker.network.plain_sockets import PlainSockets
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.network.zmtp import PING
from chaos.hostile import greet
from tests.ports import free_endpoints
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PEER = PeerKey(NodeId(2), ShardId(0))


class Shard:
    """The sockets of a shard, turned by hand, and what they report."""

    def __init__(self, endpoint: str = "tcp://127.0.0.1:*") -> None:
        self.sockets = PlainSockets(dict.fromkeys(Listener, endpoint))
        self.heard: list[tuple[bytes, bytes]] = []
        """(origin, last part)"""
        self.gone: list[bytes] = []
        self.reported: list[str] = []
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
        self.reported += sockets.cut_off()

    def until(self, what: str, condition) -> None:
        def step() -> bool:
            self.turn()
            return bool(condition())

        wait_until(step, what)

    def client(self, name: bytes = b"", listener: Listener = Listener.CONTROL) -> zmq.Socket:
        """A client of libzmq that has said its name."""
        created = self._context.socket(zmq.DEALER)
        self._clients.append(created)
        created.set(zmq.LINGER, 0)
        if name:
            created.set(zmq.ROUTING_ID, name)
            created.set(zmq.RECONNECT_IVL, -1)  # it would take its name back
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
        PlainSockets({Listener.DATA: shard.sockets.address(Listener.DATA)})


def test_every_client_that_ends_is_reported_once_after_its_last_message(shard: Shard) -> None:
    clients = [shard.client() for _ in range(20)]
    data = shard.client(listener=Listener.DATA)
    for client in clients:
        client.send(b"last word")
        client.close(linger=5_000)
    data.close()
    shard.until("all ends", lambda: len(shard.gone) == len(clients))
    shard.turn()
    origins = {origin for origin, word in shard.heard if word == b"last word"}
    assert len(shard.gone) == len(clients)
    assert set(shard.gone) == origins


def test_messages_before_an_unfinished_one_are_heard(shard: Shard) -> None:
    raw = shard.raw()
    raw.sendall(b"\0\5whole" + b"\2" + (100_000).to_bytes(8, "big") + b"the beginning")
    raw.shutdown(socket.SHUT_WR)
    shard.until("the end", lambda: shard.gone)
    assert [word for _, word in shard.heard] == [b"whole"]


def test_a_new_connection_takes_the_name_of_an_older_one(shard: Shard) -> None:
    first = shard.client(b"same")
    (old, _), *_ = shard.heard
    monitor = first.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    second = shard.client(b"same", Listener.DATA)
    assert not monitor.poll(0), "each listener has its own names"
    third = shard.client(b"same")
    shard.until("the end of the first", lambda: old in shard.gone)
    assert monitor.poll(20_000)
    first.disable_monitor()
    monitor.close(0)
    second.send(b"still here")
    third.send(b"here, too")
    words = {b"still here", b"here, too"}
    shard.until("both", lambda: words <= {word for _, word in shard.heard})


def test_strangers_are_cut_and_the_log_says_why(shard: Shard) -> None:
    browser = shard.raw(is_greeted=False)
    browser.sendall(b"GET / HTTP/1.1\r\n\r\n")
    shard.until("a sentence", lambda: shard.reported)
    (reported,) = shard.reported
    host, port = browser.getsockname()
    assert (
        f"The connection from {host}:{port} was cut: it sent something else than ZMTP." in reported
    )
    while browser.recv(100):
        pass
    assert shard.gone == []


def test_the_oldest_of_too_many_handshakes_is_cut(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plain_sockets, "HANDSHAKES_MAX", 5)
    known = shard.raw()
    slow = [shard.raw(is_greeted=False) for _ in range(8)]
    shard.until("all", lambda: len(shard.sockets._lines) == 6)
    shard.client()
    for raw in slow[:4]:
        while raw.recv(100):
            pass
    known.sendall(b"\0\5known")
    shard.until("its message", lambda: b"known" in dict(shard.heard).values())


def test_a_client_that_sends_much_does_not_delay_the_others(shard: Shard) -> None:
    busy, calm = shard.raw(), shard.raw()
    busy.sendall(b"\0\1x" * 20_000)
    shard.until("the first", lambda: shard.heard)
    calm.sendall(b"\0\4calm")
    shard.until("the calm one", lambda: b"calm" in dict(shard.heard).values())
    assert len(shard.heard) < 10_000
    shard.until("everything", lambda: len(shard.heard) == 20_001)


def test_pings_do_not_wake_the_loop(shard: Shard) -> None:
    raw = shard.raw()
    heard = b""

    def ping() -> None:
        nonlocal heard
        for number in range(20):
            raw.sendall(PING)
            while heard.count(b"PONG") <= number:
                heard += raw.recv(100)
        raw.sendall(b"\0\4done")

    pinging = threading.Thread(target=ping)
    pinging.start()
    shard.sockets.poll(60_000)
    received = shard.sockets.receive(Listener.CONTROL)
    assert received is not None
    assert received[1] == [b"done"]
    pinging.join()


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
    router.unbind(address)  # at once; `close` does it later
    router.close()
    shard.until("the end", lambda: False in shard.links)
    assert shard.links == [True, False]
    shard.links.clear()
    shard.replies.clear()
