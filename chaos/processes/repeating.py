"""Finds the requests of clients that may be sent again, 1 s to 60 s later.

The idea: a proxy sees the bytes of a connection from a client to a node, and splits them into
ZeroMQ's frames (ZMTP 3.1, RFC 37): `Tape`. With keys it cannot read them, so there the shard copies
what it has decrypted: `copy_requests`. Later, a new connection starts with the same greeting and
repeats one of the requests.

The rules it protects: only whole requests that have reached a node are repeated, and other
protocols are left alone. Batches outside of transactions are not repeated either. TCP delivers a
request once, and a plain producer relies on that: after a refusal, it may send the batch again with
another number.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import zmq

from aegis_cluster.errors import PeerViolation
from aegis_cluster.wire.protocol import Api, decode_request

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

GREETING_BYTES: Final = 64
MECHANISM: Final = slice(12, 32)
"""The place of the security mechanism in a greeting."""
MORE, LONG, COMMAND = 1, 2, 4
"""Bits of a frame's first byte."""
DULL: Final = frozenset({Api.HELLO, Api.METADATA, Api.FETCH, Api.LIST_OFFSETS})
"""Requests that are not repeated, since they change nothing."""
DELAY_S: Final = (1.0, 60.0)
AGAIN: Final = b"again-"
"""How the name of a connection begins that carries a repetition, which is not repeated itself."""


class Repeatable(NamedTuple):
    """The parts of a request, and those of the HELLO of its connection."""

    hello: list[bytes]
    request: list[bytes]


class Copy(NamedTuple):
    """A request that a node has received at this endpoint."""

    node: str
    endpoint: str
    found: Repeatable


class Requests:
    """The requests of one connection."""

    def __init__(self) -> None:
        self._hello: list[bytes] = []

    def take(self, message: list[bytes]) -> Repeatable | None:
        """Take the next message; return it if it may be repeated."""
        try:
            request = decode_request(message)
        except PeerViolation:
            return None
        api = request.api
        if api == Api.HELLO and not self._hello:
            self._hello = message
        is_plain = api == Api.PRODUCE and not any(
            isinstance(field, str) for field in request.fields
        )
        if not self._hello or api in DULL or is_plain:
            return None
        return Repeatable(self._hello, message)


class Tape:
    """The bytes that one connection carries to a node."""

    def __init__(self) -> None:
        self.mechanism = ""
        """That of its greeting, "NULL" or "CURVE"; empty before it, and for other protocols."""
        self._waiting = b""
        self._message: list[bytes] = []
        self._requests = Requests()
        self._is_readable = True

    def feed(self, data: bytes) -> list[Repeatable]:
        """Take more bytes; return the complete requests that may be repeated."""
        if not self._is_readable:
            return []
        self._waiting += data
        if not self.mechanism:
            if len(self._waiting) < GREETING_BYTES:
                return []
            if self._waiting[0] == 0xFF:
                self.mechanism = self._waiting[MECHANISM].rstrip(b"\0").decode("latin-1")
            self._is_readable = self.mechanism == "NULL"
            self._waiting = self._waiting[GREETING_BYTES:] if self._is_readable else b""
        found = []
        while (frame := self._next_frame()) is not None:
            flags, body = frame
            if flags & COMMAND:
                continue
            self._message.append(body)
            if not flags & MORE:
                found.append(self._requests.take(self._message))
                self._message = []
        return [candidate for candidate in found if candidate is not None]

    def _next_frame(self) -> tuple[int, bytes] | None:
        data = self._waiting
        if len(data) < 2:
            return None
        flags = data[0]
        start = 9 if flags & LONG else 2
        if len(data) < start:
            return None
        end = start + int.from_bytes(data[1:start], "big")
        if len(data) < end:
            return None
        self._waiting = data[end:]
        return flags, data[start:end]


def copy_requests(
    node: str, endpoints: Collection[str], copies: zmq.Socket[Any]
) -> Callable[..., Any]:
    """Return a replacement for `zmq.Socket.recv`, which sends a `Copy` of each repeatable request
    that arrives at one of these endpoints. copies: connected to `Links.take_copies`."""
    right = zmq.Socket.recv
    arriving: defaultdict[str, list[bytes]] = defaultdict(list)
    connections: defaultdict[tuple[str, bytes], Requests] = defaultdict(Requests)

    def recv(self: zmq.Socket[Any], *given: Any, **more: Any) -> Any:
        frame = right(self, *given, **more)
        endpoint = self.getsockopt_string(zmq.LAST_ENDPOINT)
        if self.type == zmq.ROUTER and endpoint in endpoints:
            arriving[endpoint].append(bytes(frame))
            if not self.rcvmore:
                origin, *message = arriving.pop(endpoint)
                found = connections[endpoint, origin].take(message)
                if found is not None and not origin.startswith(AGAIN):
                    with contextlib.suppress(zmq.Again):  # a shard never waits for the run
                        copy = msgspec.msgpack.encode(Copy(node, endpoint, found))
                        copies.send(copy, zmq.DONTWAIT)
        return frame

    return recv
