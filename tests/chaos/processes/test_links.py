"""The proxies between processes deliver all bytes in order, and hold them back during a cut."""

from __future__ import annotations

import select
import socket
import threading
import time
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import pytest

from chaos.processes.links import Conditions, Links

if TYPE_CHECKING:
    from collections.abc import Iterator


class Ends:
    """Both ends of a connection through a proxy, from `a` to `b` or between two other parties."""

    def __init__(self, links: Links, source: str = "a", target: str = "b") -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        port = self._listener.getsockname()[1]
        (detour,) = links.detours(source, {target: [("127.0.0.1", port)]}).values()
        self._port = int(detour.rpartition(":")[2])
        self.near = self.dial()
        self.far = self.accept()

    def dial(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self._port), timeout=10)

    def accept(self) -> socket.socket:
        self._listener.settimeout(10)
        found, _ = self._listener.accept()
        found.settimeout(10)
        return found

    def close(self) -> None:
        for connection in (self._listener, self.near, self.far):
            connection.close()


@pytest.fixture
def links() -> Iterator[Links]:
    all_links = Links(0)
    yield all_links
    all_links.close()


@contextmanager
def ends(links: Links) -> Iterator[Ends]:
    with closing(Ends(links)) as both_ends:
        yield both_ends


def pass_others(links: Links) -> None:
    """Open a connection between two other parties, and send bytes to and fro. All proxies take
    turns in one thread, so whatever they had let pass before has arrived now."""
    with closing(Ends(links, "c", "d")) as others:
        for _ in range(20):
            others.near.sendall(b"?")
            assert receive(others.far, 1) == b"?"
            others.far.sendall(b"!")
            assert receive(others.near, 1) == b"!"


def has_news(end: socket.socket) -> bool:
    """Whether bytes, a connection or an end have arrived."""
    return bool(select.select([end], [], [], 0)[0])


def receive(end: socket.socket, size: int) -> bytes:
    found = b""
    while len(found) < size and (more := end.recv(size - len(found))):
        found += more
    return found


def test_bytes_pass_both_ways_whole_and_in_order(links: Links) -> None:
    links.set([("a", "b")], Conditions(delay_ms=1, jitter_ms=5, loss=0.01))
    data = bytes(range(256)) * 4_000
    with ends(links) as pair:
        sending = threading.Thread(target=pair.near.sendall, args=(data,))
        sending.start()
        assert receive(pair.far, len(data)) == data
        sending.join()
        pair.far.sendall(b"answer")
        assert receive(pair.near, 6) == b"answer"


def test_a_one_way_cut_holds_back_only_that_direction(links: Links) -> None:
    with ends(links) as pair:
        links.set([("a", "b")], Conditions(cut=True))
        pair.far.sendall(b"heard")
        assert receive(pair.near, 5) == b"heard"
        pair.near.sendall(b"late")
        pass_others(links)
        assert not has_news(pair.far)
        links.heal()
        assert receive(pair.far, 4) == b"late"


def test_a_connection_through_a_cut_waits_until_it_heals(links: Links) -> None:
    with ends(links) as pair:
        links.set([("b", "a")], Conditions(cut=True))
        with pair.dial() as late:
            late.sendall(b"hello")
            pass_others(links)
            assert not has_news(pair._listener)
            links.heal()
            with pair.accept() as found:
                assert receive(found, 5) == b"hello"


def test_closing_one_side_closes_the_other_after_all_bytes_arrived(links: Links) -> None:
    with ends(links) as pair:
        pair.far.sendall(b"last words")
        pair.far.close()
        assert receive(pair.near, 10) == b"last words"
        assert pair.near.recv(1) == b""


def test_a_close_behind_a_cut_arrives_only_after_healing(links: Links) -> None:
    with ends(links) as pair:
        links.set([("b", "a")], Conditions(cut=True))
        pair.far.close()
        pass_others(links)
        assert not has_news(pair.near)
        links.heal()
        assert pair.near.recv(1) == b""


def test_a_reset_breaks_open_connections(links: Links) -> None:
    with ends(links) as pair:
        links.reset([("a", "b")])
        with pytest.raises(ConnectionResetError):
            pair.near.recv(1)


def test_a_delay_postpones_delivery(links: Links) -> None:
    with ends(links) as pair:
        links.set([("a", "b")], Conditions(delay_ms=300))
        begun = time.monotonic()
        pair.near.sendall(b"slow")
        assert receive(pair.far, 4) == b"slow"
        assert time.monotonic() - begun >= 0.25
