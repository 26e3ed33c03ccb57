"""Our side of ZeroMQ's protocol sends the bytes that libzmq sends, and refuses what it refuses."""

from __future__ import annotations

import socket
import struct

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from aegis_cluster.network.zmtp import (
    COMMAND_BYTES_MAX,
    DEALER,
    GREETING,
    LARGE_BYTES,
    ROUTER,
    Zmtp,
    command,
    encode,
)
from tests.waiting import WAIT_MAX_S

PART_BYTES_MAX = 4 * LARGE_BYTES
READY = command(b"READY", b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\0")


def met(kind: bytes = ROUTER) -> Zmtp:
    """One end after its handshake with a DEALER."""
    zmtp = Zmtp(kind, PART_BYTES_MAX)
    assert zmtp.receive(GREETING + READY) == []
    assert zmtp.is_ready
    zmtp.answers.clear()
    zmtp.has_news = False
    return zmtp


def wire(message: list[bytes]) -> bytes:
    frames, size = encode(message)
    data = b"".join(frames)
    assert size == len(data)
    return data


# ---- the same bytes as libzmq


def heard_from(kind: int, message: list[bytes], size: int) -> bytes:
    """What a socket of libzmq sends to a new connection: its handshake and one message."""
    context = zmq.Context()
    opened = context.socket(kind)
    opened.set(zmq.LINGER, 0)
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            opened.connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")
            raw, _ = server.accept()
            with raw:
                raw.settimeout(WAIT_MAX_S)
                raw.sendall(GREETING + command(b"READY", b"\x0bSocket-Type\0\0\0\x06ROUTER"))
                opened.send_multipart(message)
                heard = b""
                while len(heard) < size:
                    chunk = raw.recv(65_536)
                    assert chunk
                    heard += chunk
                return heard
    finally:
        context.destroy(linger=0)


def test_the_handshake_and_a_message_are_those_of_libzmq_byte_for_byte() -> None:
    message = [b"", b"short", bytes(255), bytes(256), bytes(70_000), b"last"]
    zmtp = Zmtp(DEALER, PART_BYTES_MAX)
    ours = zmtp.greeting
    zmtp.receive(GREETING)
    ours += b"".join(zmtp.answers) + wire(message)
    assert ours[:64] == GREETING
    assert heard_from(zmq.DEALER, message, len(ours)) == ours


def test_who_dials_says_its_mechanism_only_after_the_version_of_the_other_end() -> None:
    """A libzmq that needs keys closes the connection at once, before it has sent its own."""
    zmtp = Zmtp(DEALER, PART_BYTES_MAX)
    assert GREETING.startswith(zmtp.greeting)
    assert len(zmtp.greeting) == 11
    zmtp.receive(GREETING[:10])
    assert zmtp.answers == []
    zmtp.receive(GREETING[10:11])
    assert zmtp.greeting + b"".join(zmtp.answers) == GREETING
    assert Zmtp(ROUTER, PART_BYTES_MAX).greeting == GREETING


# ---- messages


def part() -> st.SearchStrategy[bytes]:
    sizes = st.sampled_from((0, 1, 254, 255, 256, 3_000, LARGE_BYTES - 1, LARGE_BYTES, 100_000))
    return st.binary(max_size=9) | sizes.map(bytes)


@settings(deadline=None, max_examples=50)
@given(
    messages=st.lists(st.lists(part(), min_size=1, max_size=4), max_size=5),
    cuts=st.lists(st.integers(500, 70_000), min_size=1, max_size=9),
)
@pytest.mark.parametrize("trusts_sizes", [False, True])
def test_messages_arrive_whole_however_their_bytes_are_divided(
    trusts_sizes: bool, messages: list[list[bytes]], cuts: list[int]
) -> None:
    data = GREETING + READY
    for number, message in enumerate(messages):
        data += wire(message) + command(b"PING", b"\0\0%d" % number)
    zmtp, found, at = Zmtp(ROUTER, PART_BYTES_MAX, trusts_sizes=trusts_sizes), [], 0
    while at < len(data):
        size = cuts[at % len(cuts)]
        if zmtp.large is not None and at % 2:
            size = min(size, zmtp.missing)
            zmtp.large[-zmtp.missing :][:size] = data[at : at + size]
            found += zmtp.filled(size)
        else:
            found += zmtp.receive(data[at : at + size])
        at += size
    assert [[bytes(part) for part in message] for message in found] == messages
    assert zmtp.failure is None
    assert (zmtp.held, zmtp.missing) == (0, 0)
    assert zmtp.answers[1:] == [command(b"PONG", b"%d" % i) for i in range(len(messages))]


def test_bytes_that_come_one_by_one_are_gathered() -> None:
    data = wire([bytes(300), b"x" * LARGE_BYTES])
    zmtp = met()
    found = [message for place in range(len(data)) for message in zmtp.receive(data[place:][:1])]
    assert [list(map(len, message)) for message in found] == [[300, LARGE_BYTES]]


def test_memory_is_counted_until_a_message_is_whole() -> None:
    zmtp = met()
    zmtp.receive(wire([bytes(1_000), b"next"])[:1_009])
    assert 1_000 < zmtp.held < 1_200
    zmtp.receive(b"\x02" + struct.pack(">Q", PART_BYTES_MAX))
    assert zmtp.held < 1_300, "an announced size takes nothing"
    zmtp.receive(bytes(100_000))
    assert 101_000 < zmtp.held < 101_300
    assert len(zmtp.receive(bytes(PART_BYTES_MAX - 100_000))) == 1
    assert zmtp.held == 0


def test_many_small_parts_count_with_their_overhead() -> None:
    zmtp = met()
    zmtp.receive(b"\x01\x00" * 1_000)
    assert zmtp.held >= 50_000


# ---- what is refused


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "something else than ZMTP"),
        (b"\xff" + bytes(8) + b"\x7e", "something else than ZMTP"),
        (GREETING[:10] + b"\x01", "before 3.0"),
        (GREETING.replace(b"NULL\0", b"CURVE"), "for links with keys"),
        (GREETING + wire([b"early"]), "before the handshake"),
        (GREETING + command(b"ERROR", b"\x03400"), "instead of READY"),
        (GREETING + command(b"READY", b"\x0bSocket-Type\0\0\0\x03SUB"), "type b'SUB'"),
        (GREETING + command(b"READY", b"\x0bSocket-Type\0\0\0\xffSUB"), "too short"),
        (GREETING + READY + b"\x04\x00", "without a name"),
        (GREETING + READY + b"\x04\x03\x04PI", "without a name"),
        (GREETING + READY + command(b"PING"), "too short"),
        (GREETING + READY + b"\x05\x01x", "unknown kind"),
        (GREETING + READY + b"\x80\x01x", "unknown kind"),
        (GREETING + READY + b"\x06" + struct.pack(">Q", COMMAND_BYTES_MAX + 1), "a command of"),
        (GREETING + READY + b"\x02" + struct.pack(">Q", PART_BYTES_MAX + 1), "a part of"),
        (GREETING + READY + b"\x03" + b"\xff" * 8, "a part of"),
    ],
)
def test_what_breaks_the_protocol_is_refused(data: bytes, why: str) -> None:
    zmtp = Zmtp(ROUTER, PART_BYTES_MAX)
    assert zmtp.receive(data) == []
    assert zmtp.failure is not None
    assert why in zmtp.failure
    assert zmtp.has_news
    assert zmtp.receive(wire([b"later"])) == []


def test_messages_before_a_violation_are_delivered() -> None:
    zmtp = met()
    assert zmtp.receive(wire([b"good"]) + b"\xff\xff") == [[b"good"]]
    assert zmtp.failure is not None


def test_commands_of_later_versions_are_ignored() -> None:
    zmtp = met()
    assert zmtp.receive(command(b"LATER", b"?") + wire([b"x"])) == [[b"x"]]
    assert not zmtp.has_news


def test_the_other_end_may_say_its_name_and_how_long_to_wait_for_it() -> None:
    zmtp = Zmtp(ROUTER, PART_BYTES_MAX)
    zmtp.receive(GREETING + command(b"READY", b"\x08Identity\0\0\0\x03two"))
    zmtp.receive(command(b"PING", b"\0\x0f"))
    assert (zmtp.name, zmtp.silence_s) == (b"two", 1.5)


@given(st.binary(max_size=400))
def test_no_bytes_cause_an_error(data: bytes) -> None:
    Zmtp(ROUTER, PART_BYTES_MAX).receive(data)
    met().receive(data)
    Zmtp(ROUTER, PART_BYTES_MAX).receive(GREETING + command(b"READY", data[:200]))


def test_a_server_answers_the_ready_of_its_client_with_its_own_or_with_an_error() -> None:
    for kind, answer in ((b"REQ", b"\x05READY"), (b"SUB", b"\x05ERROR")):
        zmtp = Zmtp(ROUTER, PART_BYTES_MAX)
        zmtp.receive(GREETING)
        assert zmtp.answers == []
        zmtp.receive(command(b"READY", b"\x0bSocket-Type\0\0\0\x03" + kind))
        assert [answer[2:8] for answer in zmtp.answers] == [answer]


def test_a_ready_may_have_large_properties() -> None:
    body = READY[2:] + b"\x06X-Note" + struct.pack(">I", 20_000) + bytes(20_000)
    zmtp = Zmtp(ROUTER, PART_BYTES_MAX)
    zmtp.receive(GREETING + b"\x06" + struct.pack(">Q", len(body)) + body)
    assert zmtp.is_ready
