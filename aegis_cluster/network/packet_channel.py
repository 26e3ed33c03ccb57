"""Whole packets between two processes of one machine, over a pair of stream sockets.

Each packet follows its length. Not every system has sockets that keep packets apart themselves.

The rule it protects: no call waits, and a packet is sent whole or not at all.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from contextlib import suppress
from typing import Final

from aegis_cluster.limits import VIEW_ANSWER_BYTES_MAX

_LENGTH: Final = struct.Struct("<I")
_BUFFER_BYTES: Final = 2 * VIEW_ANSWER_BYTES_MAX


class PacketChannel:
    """One end of the pair. Its owner calls `flush` as long as it `has_unsent`."""

    def __init__(self, handle: socket.socket) -> None:
        handle.setblocking(False)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            with suppress(OSError):
                handle.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
        self.is_open = True
        """False once `receive` has found that the other end is closed."""
        self._handle = handle
        self._unsent = b""
        """The rest of a packet of which the kernel has taken only a part."""
        self._received = b""
        """The beginning of a packet."""

    def fileno(self) -> int:
        return self._handle.fileno()

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def send(self, packet: bytes | bytearray | memoryview) -> None:
        """Send a packet. Raises `OSError` if the channel is full or closed."""
        self.flush()
        if self._unsent:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        data = _LENGTH.pack(len(packet)) + packet
        self._unsent = data[self._handle.send(data) :]

    def flush(self) -> None:
        """Send more of the last packet."""
        if self._unsent:
            with suppress(OSError):  # `receive` notices the end
                self._unsent = self._unsent[self._handle.send(self._unsent) :]

    def receive(self) -> list[bytes]:
        """Read once, and return the packets that are whole now."""
        try:
            data = self._handle.recv(_BUFFER_BYTES)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        self.is_open = bool(data)
        data = self._received + data
        start = 0
        packets = []
        while len(data) >= (body := start + _LENGTH.size):
            end = body + _LENGTH.unpack_from(data, start)[0]
            if end > len(data):
                break
            packets.append(data[body:end])
            start = end
        self._received = data[start:]
        return packets

    def close(self) -> None:
        self._handle.close()
