"""Sends the chunks of responses to a client without copying them.

The idea: asyncio joins the chunks, and copies again what the kernel does not take at once. So they
wait here, and go to the socket directly. When that is full, the transport gets one byte, and
notifies its protocol when it has sent it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.host import system

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.kafka.messages.base import Buffer

_NO_SOCKET: Final = -1


class ResponseWriter:
    """The sending side of a transport. Its protocol calls `flush` after `resume_writing`."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.waiting = 0
        """The bytes that wait here; more may wait in the transport."""
        self._transport = transport
        self._chunks: deque[Buffer] = deque()
        self._descriptor = _NO_SOCKET
        """With TLS and in the simulator, everything goes through the transport."""
        socket = transport.get_extra_info("socket")
        if socket is not None and transport.get_extra_info("sslcontext") is None:
            self._descriptor = socket.fileno()
            transport.set_write_buffer_limits(0)

    def send(self, chunks: Sequence[Buffer]) -> None:
        """Send these bytes after all earlier ones, unless the connection is closed."""
        if not chunks or self._transport.is_closing():
            return
        if self._descriptor == _NO_SOCKET or (len(chunks) == 1 and not self._chunks):
            self._transport.write(b"".join(chunks))
            return
        self._chunks += chunks
        self.waiting += sum(map(len, chunks))
        self.flush()

    def flush(self) -> None:
        """Send as much as the kernel takes."""
        transport = self._transport
        chunks = self._chunks
        # The descriptor of a closed transport may be that of another connection.
        while chunks and not transport.is_closing() and not transport.get_write_buffer_size():
            try:
                sent = system.write_parts(
                    self._descriptor, list(islice(chunks, system.PARTS_PER_WRITE))
                )
            except OSError:  # the transport finds out whether the socket is full or broken
                byte = bytes(chunks[0][:1])
                transport.write(byte)
                sent = len(byte)
            self.waiting -= sent
            while chunks and len(chunks[0]) <= sent:
                sent -= len(chunks.popleft())
            if sent:
                chunks[0] = memoryview(chunks[0])[sent:]
