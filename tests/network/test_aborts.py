"""No connection of libzmq outlives its pipe, because it would abort the process when it breaks."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
import zmq

from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.network import closing, link_socket, tcp_info, zeromq
from aegis_cluster.network.link_socket import CONNECTED, LinkSocket
from aegis_cluster.network.zeromq import new_listener
from aegis_cluster.security.handshakes import ROUNDS_BEFORE_REPORT, Handshakes, connect_with
from aegis_cluster.security.keys import KeyList, LinkKeys, NodeKeys, new_pair, write_public
from chaos.hostile import GREETING
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not tcp_info.HAS_TCP_INFO, reason="no TCP_INFO")]

LISTENER = """
import zmq
from aegis_cluster.network.zeromq import new_listener

router = new_listener(zmq.Context(), "tcp://127.0.0.1:*", 1_000, None, "peers", heartbeat_ms=20)
router.bind("tcp://127.0.0.1:*")
print(router.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2], flush=True)
while True:
    router.recv_multipart()
"""
READY = b"\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x04same"
MESSAGE = b"\x00\x01x"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(closing, "END_S", WAIT_MAX_S)


def hear_pings(connection, count=5):
    heard = b""
    while heard.count(b"PING") < count:
        data = connection.recv(4_096)
        assert data, "the listener has ended"
        heard += data


def test_a_listener_survives_an_old_connection_that_speaks_and_breaks_after_its_successor_came():
    with ExitStack() as stack:
        process = subprocess.Popen([sys.executable, "-c", LISTENER], stdout=subprocess.PIPE)
        stack.enter_context(process)
        stack.callback(process.kill)
        address = ("127.0.0.1", int(process.stdout.readline()))

        def connected():
            connection = stack.enter_context(socket.create_connection(address, WAIT_MAX_S))
            connection.sendall(GREETING + bytes([4, len(READY)]) + READY)
            hear_pings(connection)
            connection.sendall(MESSAGE)
            hear_pings(connection)
            return connection

        old, new = connected(), connected()
        old.sendall(MESSAGE)
        hear_pings(old, 20)
        old.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        old.close()  # with a reset
        hear_pings(new, 50)
        assert process.poll() is None


def test_a_closed_listener_has_no_connection_while_its_handler_of_keys_is_not_served(tmp_path):
    """libzmq would end the pipe at once, and the connection only after a word from that handler."""
    node, client = new_pair("node"), new_pair("client")
    write_public(client, tmp_path / "client.pub")
    (tmp_path / "peers").mkdir()
    keys = NodeKeys(node, peers=KeyList(tmp_path / "peers"), clients=KeyList(tmp_path))
    shard = Sockets({Listener.DATA: "tcp://127.0.0.1:*"}, keys=keys)
    with ExitStack() as stack:
        stack.callback(shard.close)
        context = zmq.Context()
        stack.callback(context.destroy, linger=0)
        dealer = context.socket(zmq.DEALER)
        stack.callback(dealer.close, 0)
        monitor = stack.enter_context(dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED))
        stack.callback(dealer.disable_monitor)
        connect_with(dealer, client, node.public)
        dealer.connect(shard.address(Listener.DATA))
        dealer.send(b"x")
        wait_until(lambda: shard.poll(10) or shard.receive(Listener.DATA), "it is connected")
        shard._close_listener(Listener.DATA)
        assert monitor.poll(WAIT_MAX_S * 1_000)


def test_a_handshake_that_gets_no_answer_is_not_blamed_on_keys(monkeypatch):
    """The kernel accepts connections for a process that is stuck."""
    monkeypatch.setattr(zeromq, "HANDSHAKE_MS", 50)
    monkeypatch.setattr(link_socket, "UNANSWERED_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as stuck, zmq.Context() as context:
        address = f"tcp://127.0.0.1:{stuck.getsockname()[1]}"
        keys = LinkKeys(new_pair("client"), None, also=(new_pair("node").public,))
        handshakes = Handshakes(address, keys, who="this client")
        for _ in range(ROUNDS_BEFORE_REPORT):
            link = LinkSocket(context, address, handshakes)
            try:
                assert link.monitor.poll(WAIT_MAX_S * 1_000)
                while not (events := list(link.events(0))):
                    assert link.monitor.poll(WAIT_MAX_S * 1_000)
            finally:
                link.close()
            handshakes.failed(events[0])
        assert handshakes.problem is None


def test_a_link_ends_its_connection_before_its_socket_and_sends_its_last_message(monkeypatch):
    anywhere = "tcp://127.0.0.1:*"
    with zmq.Context() as context, new_listener(context, anywhere, 99, None, "") as router:
        router.bind(anywhere)
        address = router.get_string(zmq.LAST_ENDPOINT)
        link = LinkSocket(context, address, Handshakes(address, None, who="this client"))
        wait_until(lambda: CONNECTED in link.events(time.monotonic()), "it is connected")
        ((descriptor, connection),) = link._connections.items()
        before_closing, follow = [], closing.follow

        def followed(connections, event, number):
            before_closing.append((event, number, link.socket.closed))
            follow(connections, event, number)

        monkeypatch.setattr(closing, "follow", followed)
        assert connection.is_itself()
        link.socket.send(b"last")
        link.close()
        assert (zmq.EVENT_DISCONNECTED, descriptor, False) in before_closing
        assert router.poll(WAIT_MAX_S * 1_000)
        assert router.recv_multipart()[1:] == [b"last"]
