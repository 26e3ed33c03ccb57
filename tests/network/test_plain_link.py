"""Our own connections talk to each other and to libzmq, in both directions."""

from __future__ import annotations

import select
import socket
import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
import zmq

from aegis_cluster.limits import MIB
from aegis_cluster.network import plain_link, zmtp
from aegis_cluster.network.dialer import CONNECTED, LOST
from aegis_cluster.network.plain_link import ENDED, REFUSED, PlainConnection, PlainLink
from aegis_cluster.network.zmtp import GREETING, PING, command
from aegis_cluster.security.handshakes import UNREACHABLE
from aegis_cluster.security.keys import new_pair
from tests.ports import free_endpoints
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PART_BYTES_MAX = 8 * MIB


class Quick(PlainLink):
    silent_ms = 80


class Owner:
    """Drives a connection as a loop does, and keeps what it reports."""

    def __init__(self, link: PlainConnection) -> None:
        self.link = link
        self.messages: list[list[bytes]] = []
        self.events: list[int] = []

    def turn(self) -> None:
        link = self.link
        if link.closed:
            return
        writers = [link] if link.wants_to_write else []
        readable, writable, _ = select.select([link], writers, [], 0.002)
        if writable:
            link.flush()
        if readable:
            self.messages += [[bytes(part) for part in message] for message in link.read()]
        now = time.monotonic()
        if link.has_news or now >= link.due:
            self.events += link.events(now)


def until(what: str, condition, *owners: Owner) -> None:
    def step() -> bool:
        for owner in owners:
            owner.turn()
        return bool(condition())

    wait_until(step, what)


@contextmanager
def listening() -> Iterator[tuple[socket.socket, str]]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server, f"tcp://127.0.0.1:{server.getsockname()[1]}"


def guest(server: socket.socket) -> Owner:
    handle, _ = server.accept()
    return Owner(PlainConnection(handle, time.monotonic(), part_bytes_max=PART_BYTES_MAX))


@pytest.fixture
def pair() -> Iterator[tuple[Owner, Owner]]:
    """A link and the other end of its connection."""
    with listening() as (server, address):
        first = Owner(PlainLink(address, time.monotonic()))
        second = guest(server)
        until("a connection", lambda: first.events and second.events, first, second)
        assert first.events == second.events == [CONNECTED]
        yield first, second
        first.link.close()
        second.link.close()


MESSAGES = [
    [b"one"],
    [b"", b"two", b""],
    [bytes(300), bytes(70_000)],
    [b"head", bytes(5 * MIB), b"tail"],
    [b"x"] * 1_500,
    [b"last"],
]


def test_messages_pass_in_both_directions(pair: tuple[Owner, Owner]) -> None:
    first, second = pair
    for message in MESSAGES:
        assert first.link.send(message)
        assert second.link.send(message)
    until(
        "all",
        lambda: len(first.messages) + len(second.messages) == 2 * len(MESSAGES),
        first,
        second,
    )
    assert first.messages == second.messages == MESSAGES
    assert first.link.received > 5 * MIB


@pytest.mark.parametrize("we_dial", [True, False], ids=["we dial", "libzmq dials"])
def test_libzmq_understands_us_and_we_understand_it(*, we_dial: bool) -> None:
    context = zmq.Context()
    other = context.socket(zmq.ROUTER if we_dial else zmq.DEALER)
    other.set(zmq.LINGER, 0)
    other.set(zmq.HEARTBEAT_IVL, 20)
    other.set(zmq.HEARTBEAT_TIMEOUT, 60_000)
    try:
        if we_dial:
            port = other.bind_to_random_port("tcp://127.0.0.1")
            owner = Owner(PlainLink(f"tcp://127.0.0.1:{port}", time.monotonic()))
        else:
            with listening() as (server, address):
                other.connect(address)
                owner = guest(server)
        until("a connection", lambda: owner.events, owner)
        for message in MESSAGES:
            assert owner.link.send(message)
        for message in MESSAGES:
            until("a message", lambda: other.poll(0), owner)
            received = other.recv_multipart()
            origin = [received.pop(0)] if we_dial else []
            assert received == message
            other.send_multipart([*origin, *message])
        until("all answers", lambda: len(owner.messages) == len(MESSAGES), owner)
        assert owner.messages == MESSAGES
        assert owner.events == [CONNECTED]
        owner.link.close()
    finally:
        context.destroy(linger=0)


# ---- attempts that fail


def outcome_of(link: PlainLink) -> int:
    owner = Owner(link)
    until("an outcome", lambda: owner.events, owner)
    link.close()
    (event,) = owner.events
    return event


def test_an_address_where_nothing_listens_is_unreachable() -> None:
    (nobody,) = free_endpoints(1)
    assert outcome_of(PlainLink(nobody, time.monotonic())) == UNREACHABLE


def test_an_address_that_does_not_answer_is_unreachable_after_a_while() -> None:
    with listening() as (server, address):
        link = PlainLink(address, 0.0)
        del server
        assert link.events(0.5) == []
        assert link.events(2.0) == [UNREACHABLE]
        link.close()


def test_a_node_that_needs_keys_is_distinguished_from_one_that_ends() -> None:
    context = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.set(zmq.CURVE_SERVER, 1)
    router.set(zmq.CURVE_SECRETKEY, new_pair("node").secret.encode())
    port = router.bind_to_random_port("tcp://127.0.0.1")
    try:
        assert outcome_of(PlainLink(f"tcp://127.0.0.1:{port}", time.monotonic())) == REFUSED
    finally:
        context.destroy(linger=0)
    with listening() as (server, address):
        link = PlainLink(address, time.monotonic())
        server.accept()[0].close()
        assert outcome_of(link) == ENDED


def test_a_handshake_that_is_never_finished_ends() -> None:
    with listening() as (server, address):
        began = time.monotonic()
        link = PlainLink(address, began)
        with server.accept()[0]:
            owner = Owner(link)
            until("its greeting", lambda: not link.wants_to_write, owner)
            assert link.events(began + 4) == []
            assert link.events(time.monotonic() + 6) == [ENDED]
        link.close()


# ---- silence


def test_a_silent_end_is_lost_and_one_that_pings_is_not() -> None:
    with listening() as (server, address):
        owner = Owner(Quick(address, time.monotonic()))
        with server.accept()[0] as raw:
            raw.sendall(GREETING + command(b"READY", b"\x0bSocket-Type\0\0\0\x06ROUTER"))
            until("a connection", lambda: owner.events, owner)
            beats = owner.link.received

            def pinged() -> bool:
                raw.sendall(PING)
                return owner.link.received - beats > 100 * len(PING)

            until("many pings", pinged, owner)
            assert owner.events == [CONNECTED]
            until("the end", lambda: len(owner.events) > 1, owner)
            assert owner.events == [CONNECTED, LOST]
        owner.link.close()


def hears(owner: Owner) -> bool:
    return owner.link.received > owner.link._received_before


def test_two_idle_ends_hear_each_other(pair: tuple[Owner, Owner]) -> None:
    first, second = pair
    now = time.monotonic()
    for beat in range(1, 20):
        for owner in pair:
            assert owner.link.events(now + beat) == []
        if beat % 2:  # an answer is enough for the next beat
            until("a ping and its answer", lambda: hears(first) and hears(second), first, second)
    assert not first.link.was_silent


def test_a_connection_on_which_nobody_waits_has_few_pings(pair, monkeypatch) -> None:
    def arrives(link: PlainConnection) -> None:
        before = link.received

        def has_grown() -> bool:
            link.read()
            return link.received > before

        wait_until(has_grown, "a ping or its answer")

    def wants_ping(link: PlainConnection, heard: int) -> bool:
        wishes.append(right(link, heard))
        return wishes[-1]

    wishes, right = [], PlainConnection._wants_ping
    monkeypatch.setattr(PlainConnection, "_wants_ping", wants_ping)
    pings, start = 0, time.monotonic()
    for step in range(600):  # a minute
        for owner, other in (pair, pair[::-1]):
            owner.link.may_rest = True
            assert owner.link.events(start + step / 10) == []
            if sum(wishes) > pings:
                pings += 1
                arrives(other.link)
                arrives(owner.link)
    assert 3 < pings < 12


@pytest.mark.parametrize("is_woken", [False, True])
def test_a_resting_link_notices_silence_late_unless_it_is_woken(
    pair: tuple[Owner, Owner], is_woken: bool
) -> None:
    (link,) = [owner.link for owner in pair if isinstance(owner.link, PlainLink)]
    other = next(owner for owner in pair if owner.link is not link)
    assert other.link.send([b"a reply"])
    until("it", lambda: any(owner.messages for owner in pair), *pair)
    link._received_before, link.may_rest = 0, True
    start = now = link.due
    assert link.events(now) == []
    assert link.is_resting
    if is_woken:
        link.wake(now)
    while not link.events(now := link.due):
        pass
    assert (now - start < 1.1 * link.silent_ms / 1_000) == is_woken
    assert now - start < 12 * link.silent_ms / 1_000


def test_a_connection_was_silent_if_little_came_before_its_end(pair: tuple[Owner, Owner]) -> None:
    """The network may have broken it, and its client may still be alive."""
    first, second = pair
    now = time.monotonic()
    for beat in range(1, 4):
        assert second.link.events(now + beat) == []
    assert not second.link.was_silent
    assert second.link.events(now + 4) == []
    assert second.link.was_silent
    for beat in range(5, 12):
        assert second.link.was_silent, "a sign of life may come with the end"
        assert first.link.send([b"delayed by the network"])
        until("it", lambda: hears(second), second)
        assert second.link.events(now + beat) == []
    assert not second.link.was_silent


def test_another_thread_can_ping_for_a_busy_owner(pair: tuple[Owner, Owner]) -> None:
    first, second = pair
    before = second.link.received
    first.link.ping_aside()
    until("it", lambda: second.link.received > before, second)


def test_a_descriptor_stays_open_while_another_thread_pings(pair: tuple[Owner, Owner]) -> None:
    """Its number may be that of a new connection right after it is closed."""
    link = pair[0].link
    handle, closing = link._handle, threading.Thread(target=link.close)
    is_open = []

    def send(_: bytes) -> int:
        closing.start()
        closing.join(0.1)
        is_open.append(handle.fileno() >= 0)
        return len(PING)

    link._handle = SimpleNamespace(send=send, close=handle.close)
    link.ping_aside()
    closing.join()
    assert is_open == [True]
    assert handle.fileno() == -1


# ---- slow readers and ends


def test_what_the_kernel_does_not_take_waits_and_is_counted(
    pair: tuple[Owner, Owner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plain_link, "QUEUE_FRAMES_MAX", 100)
    first, second = pair
    sent = 0
    while first.link.send([b"%d" % sent, bytes(MIB)]):
        sent += 1
        assert sent < 200
    assert first.link.unsent > MIB
    assert first.link.wants_to_write
    until("everything", lambda: len(second.messages) == sent, first, second)
    assert [int(message[0]) for message in second.messages] == list(range(sent))
    assert (first.link.unsent, first.link.wants_to_write) == (0, False)


def fill(link: PlainConnection) -> int:
    """Send until the kernel takes no more. Returns the number of messages."""
    sent = 0
    while not link.wants_to_write:
        assert link.send([bytes(MIB)])
        sent += 1
    return sent


def test_nothing_is_left_to_write_after_an_empty_part(pair: tuple[Owner, Owner]) -> None:
    """A loop would write it again and again, and send no pings."""
    first, second = pair
    sent = fill(first.link)
    assert first.link.send([bytes(MIB), b""])
    until("everything", lambda: len(second.messages) == sent + 1, first, second)
    assert second.messages[-1] == [bytes(MIB), b""]
    assert not first.link.wants_to_write


def test_a_few_messages_with_many_parts_leave_space_for_others(pair: tuple[Owner, Owner]) -> None:
    """An answer has a part for each partition, and no answer may be dropped because of it."""
    first, second = pair
    sent = fill(first.link)
    many = [bytes(100)] * 1_025
    for message in (many, many, [b"acknowledged"]):
        assert first.link.send(message)
    until("everything", lambda: len(second.messages) == sent + 3, first, second)
    assert second.messages[-3:] == [many, many, [b"acknowledged"]]


def test_nothing_more_is_read_of_a_message_that_is_too_large(
    pair: tuple[Owner, Owner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmtp, "READ_AHEAD_BYTES_MAX", MIB)
    link = pair[1].link
    flood = iter([b"\2" + PART_BYTES_MAX.to_bytes(8, "big"), *[bytes(MIB)] * 3])
    monkeypatch.setattr(link, "_receive", lambda _: next(flood))
    assert link.read() == []
    assert len(list(flood)) == 1
    assert link.events(time.monotonic()) == [LOST]


def test_what_came_before_an_end_is_read_first(pair: tuple[Owner, Owner]) -> None:
    first, second = pair
    for _ in range(3):
        assert first.link.send([bytes(5_000)])
    first.link.close()
    for _ in range(3):
        second.link.send([b"nobody reads this"])
    until("the end", lambda: LOST in second.events, second)
    assert len(second.messages) == 3
    assert not second.link.send([b"x"])
    assert second.link.read() == []
