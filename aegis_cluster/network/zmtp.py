"""ZMTP 3.1, which ZeroMQ speaks on the wire, for unencrypted connections (the NULL mechanism).

The idea: a `Zmtp` is one end of one connection, without a socket and a clock. It takes the received
bytes and returns the messages that are whole. What the other end has to get for them is in
`answers`.

The rule it protects: an announced size takes no memory. Sizes are checked as soon as they arrive,
and memory is only taken for bytes that have arrived, too. Only a client trusts the sizes of its
nodes, so that a large part is received in place.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import KIB, READ_AHEAD_BYTES_MAX
from aegis_cluster.network.large_buffers import LARGE_BUFFERS

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import WireBuffer

DEALER: Final = b"DEALER"
ROUTER: Final = b"ROUTER"
_PARTNERS: Final = {
    DEALER: (b"ROUTER", b"DEALER", b"REP"),
    ROUTER: (b"DEALER", b"ROUTER", b"REQ"),
}

GREETING: Final = (
    b"\xff\0\0\0\0\0\0\0\x01\x7f"  # the same as the first bytes of versions 1 and 2
    + b"\x03\x01"
    + b"NULL".ljust(20, b"\0")
    + bytes(32)
)
_SIGNATURE_BYTES: Final = 10
_VERSION_BYTES: Final = 11
"""The signature and the first number of the version."""
_MECHANISM: Final = slice(12, 32)

_MORE: Final = 1
_LONG: Final = 2
_COMMAND: Final = 4
_SHORT_BYTES_MAX: Final = 255
_SHORT_HEADER_BYTES: Final = 2
_LONG_HEADER_BYTES: Final = 9
_LONG_HEADER: Final = struct.Struct(">BQ")
_LAST_HEADERS: Final = [bytes((0, size)) for size in range(_SHORT_BYTES_MAX + 1)]
_MORE_HEADERS: Final = [bytes((_MORE, size)) for size in range(_SHORT_BYTES_MAX + 1)]

COMMAND_BYTES_MAX: Final = 64 * KIB
"""A READY may carry any properties of an application."""
LARGE_BYTES: Final = 64 * KIB
"""A part from this size on is gathered in chunks, and not copied with each chunk."""
_CHUNKS_MAX: Final = 1_024
PART_OVERHEAD_BYTES: Final = 100
"""The memory that a part takes besides its bytes. It matters for messages with many small parts."""
_TTL_BYTES: Final = 2
_CONTEXT_BYTES_MAX: Final = 16


def encode(message: Sequence[WireBuffer]) -> tuple[list[WireBuffer], int]:
    """Return the frames of a message, each as a header and its part, and their size in bytes."""
    frames: list[WireBuffer] = []
    size = 0
    left = len(message)
    for part in message:
        left -= 1
        length = len(part)
        if length <= _SHORT_BYTES_MAX:
            frames.append(_MORE_HEADERS[length] if left else _LAST_HEADERS[length])
            size += _SHORT_HEADER_BYTES + length
        else:
            frames.append(_LONG_HEADER.pack(_LONG | _MORE if left else _LONG, length))
            size += _LONG_HEADER_BYTES + length
        frames.append(part)
    return frames, size


def command(name: bytes, body: bytes = b"") -> bytes:
    """Return the frame of a short command."""
    return bytes((_COMMAND, 1 + len(name) + len(body), len(name))) + name + body


PING: Final = command(b"PING", bytes(_TTL_BYTES))
"""A ping that asks for no other limit than the one that the other end has."""


def _property(name: bytes, value: bytes) -> bytes:
    return bytes((len(name),)) + name + struct.pack(">I", len(value)) + value


class Zmtp:
    """One end of one connection. It sends `greeting` first.

    kind: the type of our socket, DEALER or ROUTER.
    trusts_sizes: a large part gets its memory when it is announced.
    """

    def __init__(self, kind: bytes, part_bytes_max: int, *, trusts_sizes: bool = False) -> None:
        self.greeting = GREETING if kind == ROUTER else GREETING[:_VERSION_BYTES]
        """Who connects says the rest later. A libzmq that needs CURVE keys would close the
        connection before it has said so."""
        self.is_ready = False
        """Whether the handshake is over, so that messages may be sent."""
        self.has_news = False
        """Whether one of the next fields has changed, or `is_ready`. The owner resets it."""
        self.answers: list[bytes] = []
        """The bytes that have to be sent now. The owner removes them."""
        self.failure: str | None = None
        """How the other end has broken the protocol. Nothing more is read then."""
        self.name = b""
        """The name that the other end has given itself; b"" for most."""
        self.silence_s = 0.0
        """The other end wants to be forgotten after this time without a byte from it; 0: never."""
        self.missing = 0
        """The bytes that a large part still needs."""
        self.held = 0
        """The memory of the message that is not whole yet, in bytes."""
        self._kind = kind
        self._part_bytes_max = part_bytes_max
        self._greeting_left = GREETING[len(self.greeting) :]
        self._is_greeted = False
        self._rest = b""
        """The last received bytes, if they are no whole frame."""
        self._parts: list[WireBuffer] = []
        self._parts_counted = 0
        self._parts_held = 0
        self._chunks: list[bytes] = []
        """The beginning of a large part."""
        self._trusts_sizes = trusts_sizes
        self.large: memoryview | None = None
        """The memory of a large part, in place of its chunks. The owner may write the `missing`
        bytes at its end, and calls `filled` then."""
        self._large_bytes = 0
        self._large_flags = 0

    def receive(self, data: bytes) -> list[list[WireBuffer]]:
        """Take the next bytes, and return the messages that are whole now."""
        if self.failure is not None:
            return []
        messages: list[list[WireBuffer]] = []
        if self.missing:
            data = self._fill(data, messages)
        elif self._rest:
            data = self._rest + data
            self._rest = b""
        at = 0
        end = len(data)
        if not self.is_ready:
            at = self._shake_hands(data)
            if not self.is_ready:
                self._rest = data
                return messages
        parts = self._parts
        while end - at >= _SHORT_HEADER_BYTES:
            flags = data[at]
            if flags <= _MORE:  # a short part: its size is one byte
                begin = at + _SHORT_HEADER_BYTES
                stop = begin + data[at + 1]
            else:
                begin = at + _LONG_HEADER_BYTES
                if flags > _LONG | _MORE:  # a command, which may come between two parts
                    stop = self._take_command(data, at)
                    if stop == at:  # it is not whole yet, or is refused
                        break
                    at = stop
                    continue
                if begin > end:
                    break
                size = int.from_bytes(data[at + 1 : begin], "big")
                if size > self._part_bytes_max:  # before any of it is kept
                    self._fail(f"a part of {size} bytes")
                    break
                stop = begin + size
            if stop > end:
                # As the rest, a large part would be copied again with each read.
                if stop - begin >= LARGE_BYTES:
                    self._begin_large(data[begin:], stop - begin, flags)
                    at = end
                break
            parts.append(data[begin:stop])
            at = stop
            if not flags & _MORE:
                messages.append(parts)
                parts = self._parts = []
                self._parts_counted = self._parts_held = 0
        if at < end:
            self._rest = data[at:]
        if self.held or parts or at < end or self.missing:
            self._measure()
        return messages

    def _begin_large(self, first: bytes, size: int, flags: int) -> None:
        self._large_bytes = size
        self._large_flags = flags
        self.missing = size - len(first)
        if self._trusts_sizes:
            self.large = LARGE_BUFFERS.take(size)
            self.large[: len(first)] = first
        else:
            self._chunks = [first]

    def _fill(self, data: bytes, messages: list[list[WireBuffer]]) -> bytes:
        """Add bytes to a large part. Returns those that come after it."""
        chunk = data[: self.missing]
        if self.large is not None:
            at = self._large_bytes - self.missing
            self.large[at : at + len(chunk)] = chunk
        else:
            self._chunks.append(chunk)
            if len(self._chunks) > _CHUNKS_MAX:  # many tiny ones would take far more memory
                self._chunks = [b"".join(self._chunks)]
        messages += self.filled(len(chunk))
        return data[len(chunk) :]

    def filled(self, size: int) -> list[list[WireBuffer]]:
        """Note further bytes of a large part, and return its message if that is whole now."""
        self.missing -= size
        messages: list[list[WireBuffer]] = []
        if not self.missing:
            large = self.large
            self._parts.append(b"".join(self._chunks) if large is None else large.toreadonly())
            self._chunks = []
            self.large = None
            if not self._large_flags & _MORE:
                messages.append(self._parts)
                self._parts = []
                self._parts_counted = self._parts_held = 0
        self._measure()
        return messages

    def _measure(self) -> None:
        """Update `held`, and refuse a message that would take too much."""
        parts = self._parts
        for index in range(self._parts_counted, len(parts)):
            self._parts_held += len(parts[index]) + PART_OVERHEAD_BYTES
        self._parts_counted = len(parts)
        self.held = self._parts_held + len(self._rest)
        if self.missing:
            self.held += self._large_bytes - self.missing
        if self.held > READ_AHEAD_BYTES_MAX:
            self._fail(f"a message of more than {self.held >> 20} MB")

    def _fail(self, what: str) -> None:
        self.failure = what
        self.has_news = True

    # ---- the handshake

    def _shake_hands(self, data: bytes) -> int:
        """Take the greeting of the other end and its READY. Returns the index after them if they
        are whole."""
        at = len(GREETING)
        if not self._is_greeted:
            self._greet(data[:at])
        if not self._is_greeted or len(data) < at + _SHORT_HEADER_BYTES:
            return 0
        if data[at] <= _LONG | _MORE:
            self._fail("a message before the handshake")
            return 0
        return self._take_command(data, at)

    def _greet(self, start: bytes) -> None:
        """Check the other end's greeting, as far as it has arrived, and answer it."""
        signature = start[:_SIGNATURE_BYTES]
        if not start:
            return
        if start[0] != GREETING[0] or (
            len(signature) == _SIGNATURE_BYTES and not signature[-1] & 1
        ):
            self._fail("something else than ZMTP")
        elif len(start) < _VERSION_BYTES:
            return
        elif start[_SIGNATURE_BYTES] < GREETING[_SIGNATURE_BYTES]:
            self._fail("a version of ZMTP before 3.0")
        elif len(start) == len(GREETING) and start[_MECHANISM] != GREETING[_MECHANISM]:
            self._fail("a greeting for links with keys")
        else:
            if self._greeting_left:
                self._answer(self._greeting_left)
                self._greeting_left = b""
            if len(start) == len(GREETING):
                self._is_greeted = True
                if self._kind == DEALER:  # a server waits for the client's READY (RFC 37)
                    self._say_ready()

    def _say_ready(self) -> None:
        kind = _property(b"Socket-Type", self._kind)
        self._answer(command(b"READY", kind + _property(b"Identity", b"")))

    def _answer(self, frame: bytes) -> None:
        self.answers.append(frame)
        self.has_news = True

    def _take_command(self, data: bytes, at: int) -> int:
        """Handle the command that begins here. Returns the index after it; `at`: it is not whole,
        or it is invalid."""
        flags = data[at]
        if flags == _COMMAND:
            begin = at + _SHORT_HEADER_BYTES
            size = data[at + 1]
        elif flags == _COMMAND | _LONG:
            begin = at + _LONG_HEADER_BYTES
            if begin > len(data):
                return at
            size = int.from_bytes(data[at + 1 : begin], "big")
        else:
            self._fail("a frame of an unknown kind")
            return at
        if size > COMMAND_BYTES_MAX:
            self._fail(f"a command of {size} bytes")
            return at
        if begin + size > len(data):
            return at
        body = data[begin : begin + size]
        if not body or len(body) <= body[0]:
            self._fail("a command without a name")
            return at
        name = body[1 : 1 + body[0]]
        body = body[1 + body[0] :]
        if self.is_ready:
            self._follow(name, body)
        elif name == b"READY":
            self._take_ready(body)
        else:
            self._fail(f"the command {name!r} instead of READY")
        return at if self.failure is not None else begin + size

    def _take_ready(self, body: bytes) -> None:
        """Take the properties of the other end."""
        at = 0
        while at < len(body):
            value = at + 1 + body[at] + 4
            size = int.from_bytes(body[value - 4 : value], "big")
            name = body[at + 1 : value - 4].lower()
            at = value + size
            if at > len(body):
                self._refuse("a READY that is too short")
                return
            if name == b"socket-type" and body[value:at] not in _PARTNERS[self._kind]:
                self._refuse(f"a socket of the type {body[value:at][:20]!r}")
                return
            if name == b"identity":
                self.name = body[value:at]
        if self._kind == ROUTER:
            self._say_ready()
        self.is_ready = self.has_news = True

    def _refuse(self, what: str) -> None:
        """End the handshake, and send the reason to the other end."""
        reason = f"Refused: {what}".encode()
        self._answer(command(b"ERROR", bytes((len(reason),)) + reason))
        self._fail(what)

    def _follow(self, name: bytes, body: bytes) -> None:
        """Handle a command after the handshake. Later versions may send others, which are ignored,
        as ZeroMQ does."""
        if name != b"PING":
            return
        if len(body) < _TTL_BYTES:
            self._fail("a PING that is too short")
            return
        self.silence_s = int.from_bytes(body[:_TTL_BYTES], "big") / 10
        self._answer(command(b"PONG", body[_TTL_BYTES:][:_CONTEXT_BYTES_MAX]))
