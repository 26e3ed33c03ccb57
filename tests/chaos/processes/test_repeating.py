"""The proxies find requests in a ZeroMQ connection and can send them a second time."""

from __future__ import annotations

import pytest
import zmq

from aegis_cluster.node.local_cluster.node_files import ClusterOptions, write_nodes
from aegis_cluster.security.keys import load_pair
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.protocol import PROTOCOL_VERSION, Api, decode_request, encode_request
from chaos.keys import give_keys, using_keys
from chaos.processes import links as module
from chaos.processes.links import Links
from chaos.processes.repeating import Tape, copy_requests


def frame(body: bytes, *, more: bool = False, command: bool = False) -> bytes:
    flags = more * 1 | command * 4
    if len(body) > 255:
        return bytes([flags | 2]) + len(body).to_bytes(8, "big") + body
    return bytes([flags, len(body)]) + body


def message(parts: list[bytes]) -> bytes:
    last = len(parts) - 1
    return b"".join(frame(part, more=place < last) for place, part in enumerate(parts))


def request(api: Api, *fields: object) -> list[bytes]:
    parts = [b"x" * 300] if api is Api.PRODUCE else []
    found = encode_request(api, list(fields), parts, correlation=7, ms_left=1_000)
    return [bytes(part) for part in found]


def hello() -> list[bytes]:
    said = Hello(PROTOCOL_VERSION, "client", "", 0, "", "here", 0)
    return [bytes(p) for p in encode_request(Api.HELLO, said.to_fields(), correlation=0, ms_left=9)]


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(48)
READY = frame(b"\x05READY", command=True)
PING = frame(b"\x04PING", command=True)


@pytest.mark.parametrize("step", [1, 7, 64, 10_000])
def test_the_tape_finds_repeatable_requests_in_chunks_of_any_size(step: int) -> None:
    produce, join = request(Api.PRODUCE, [], 1, "x"), request(Api.TRANSACTION_JOIN, "x")
    dull = [request(Api.FETCH, 0, []), request(Api.PRODUCE, [], 1, None)]
    sent = [message(hello()), *map(message, dull), PING, message(produce)]
    data = b"".join([GREETING, READY, *sent, message(join)])
    tape = Tape()
    found = []
    for start in range(0, len(data), step):
        found += tape.feed(data[start : start + step])
    assert found == [(hello(), produce), (hello(), join)]
    assert tape.mechanism == "NULL"


def test_the_tape_finds_no_requests_in_other_protocols() -> None:
    tape = Tape()
    assert tape.feed(b"GET / HTTP/1.1\r\n" + bytes(100)) == []
    assert tape.feed(bytes(1_000)) == []


@pytest.mark.parametrize("keys", [False, True])
def test_a_repeated_request_arrives_on_a_second_connection(keys, tmp_path, monkeypatch) -> None:
    """The server sees the repeated request as one from another client."""
    monkeypatch.setattr(module, "DELAY_S", (0.1, 0.1))
    write_nodes(tmp_path, ClusterOptions(1, secure=True))
    links = Links(0)
    context = zmq.Context()
    router, dealer = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
    try:
        if keys:
            router.curve_server = True
            router.curve_secretkey = load_pair(tmp_path / "nodes/keys/node-1.key").secret.encode()
        port = router.bind_to_random_port("tcp://127.0.0.1")
        if keys:
            copies = context.socket(zmq.PUSH)
            copies.connect(links.take_copies())
            recv = copy_requests("node-1", [f"tcp://127.0.0.1:{port}"], copies)
            monkeypatch.setattr(zmq.Socket, "recv", recv)
        (detour,) = links.detours("a", {"node-1": [("127.0.0.1", port)]}).values()
        links.repeat([("a", "node-1")], 1.0)
        with using_keys(tmp_path, keys):
            give_keys(dealer, "node-1")
            dealer.connect(detour)
            dealer.send_multipart(hello())
            dealer.send_multipart(request(Api.TRANSACTION_END, "x", 1, 1, True))
            router.setsockopt(zmq.RCVTIMEO, 60_000)
            got = [router.recv_multipart() for _ in range(4)]
    finally:
        links.close()
        context.destroy(linger=0)
    apis = [(origin, decode_request(parts).api) for origin, *parts in got]
    first, later = apis[0][0], apis[2][0]
    assert first != later
    assert links.mechanisms == {"CURVE" if keys else "NULL": 1}
    assert apis == [(o, api) for o in (first, later) for api in (Api.HELLO, Api.TRANSACTION_END)]
