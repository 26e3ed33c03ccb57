"""A client names what serves at an address where no node accepts it."""

from __future__ import annotations

import asyncio
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler

import pytest
import zmq

from aegis_cluster.client.connection.link import Link, NotAccepted, WrongPort
from aegis_cluster.network.other_protocols import examine
from aegis_cluster.network.zeromq import new_context
from aegis_cluster.security.handshakes import FAILED_NO_DETAIL, FAILED_PROTOCOL, Handshakes
from aegis_cluster.security.keys import LinkKeys, new_pair
from tests.client.fake_node import run_on_sockets
from tests.waiting import WAIT_MAX_S

NODE = new_pair("node")
KEYS = LinkKeys(new_pair("client"), None, (NODE.public,))


class SpeaksFirst(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b"SSH-2.0-OpenSSH_9.2\r\n")
        while self.request.recv(100):
            pass


class StrictHttp(socketserver.BaseRequestHandler):
    def handle(self):
        if self.request.recv(100):
            self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            self.request.shutdown(socket.SHUT_WR)
            while self.request.recv(100):
                pass


@contextmanager
def serving(handler):
    class Server(socketserver.ThreadingTCPServer):
        def finish_request(self, *request):
            with suppress(ConnectionError):
                super().finish_request(*request)

    with Server(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"tcp://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def connect(endpoint, keys):
    async def ready():
        link = Link(context, endpoint, client_id="ab" * 16, cluster_id="", keys=keys)
        try:
            await link.ready(asyncio.get_running_loop().time() + WAIT_MAX_S)
        finally:
            link.close()

    with new_context() as context:
        run_on_sockets(ready())


@pytest.mark.parametrize("keys", [None, KEYS], ids=["without keys", "with keys"])
@pytest.mark.parametrize(
    ("handler", "name"), [(SpeaksFirst, "another protocol"), (StrictHttp, "HTTP clients")]
)
def test_another_protocol_is_named(handler, name, keys):
    with serving(handler) as endpoint, pytest.raises(WrongPort, match=f"listener for {name}"):
        connect(endpoint, keys)


def test_a_greeting_that_comes_late_is_not_taken_for_silence():
    class SpeaksLate(SpeaksFirst):
        def handle(self):
            if self.request.recv(100):
                super().handle()

    with serving(SpeaksLate) as endpoint:
        assert examine(endpoint).other_protocol == "another protocol"


@pytest.mark.slow
def test_a_server_that_waits_for_a_whole_line_is_named():
    with serving(BaseHTTPRequestHandler) as endpoint, pytest.raises(WrongPort, match="HTTP"):
        connect(endpoint, None)


@pytest.mark.parametrize(
    ("keys", "sentence"),
    [(None, "does not take links without keys"), (KEYS, "speaks without keys")],
)
def test_an_end_without_keys_is_named_whatever_libzmq_reports(keys, sentence, monkeypatch):
    failed = Handshakes.failed
    monkeypatch.setattr(Handshakes, "failed", lambda self, _: failed(self, FAILED_NO_DETAIL))
    with zmq.Context() as context, context.socket(zmq.ROUTER) as node:
        if keys is None:
            node.curve_server, node.curve_secretkey = True, NODE.secret.encode()
        node.bind("tcp://127.0.0.1:*")
        with pytest.raises(NotAccepted, match=sentence):
            connect(node.last_endpoint.decode(), keys)


@pytest.mark.parametrize("keys", [None, KEYS], ids=["without keys", "with keys"])
def test_a_node_remembers_that_only_one_end_has_keys_until_it_connects(keys):
    handshakes = Handshakes("tcp://127.0.0.1:1", keys, who="this node")
    for event in FAILED_PROTOCOL, FAILED_NO_DETAIL, FAILED_NO_DETAIL:
        handshakes.failed(event)
    assert "without keys" in handshakes.problem
    handshakes.succeeded()
    for _ in range(3):
        handshakes.failed(FAILED_NO_DETAIL)
    assert "without keys" not in (handshakes.problem or "")
