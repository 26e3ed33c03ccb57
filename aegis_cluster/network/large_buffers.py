"""Reuses the memory in which a client receives large replies.

A fetch brings megabytes. The allocator returns such memory to the kernel, which has to map and
clear each page again for the next one. That took a tenth of a reader's CPU time.
"""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from typing import Final, cast

from aegis_cluster.limits import KIB, MIB
from aegis_cluster.wire.codec import codec

BYTES_MIN: Final = 512 * KIB
BYTES_MAX: Final = 8 * MIB
STEP_BYTES: Final = 128 * KIB
BUFFERS_MAX: Final = 8
KEPT_S: Final = 1.0


class LargeBuffers:
    """The last buffers that were given out. Any thread may use them."""

    def __init__(self) -> None:
        self._buffers: deque[bytearray] = deque(maxlen=BUFFERS_MAX)
        self._taken_at = 0.0

    def take(self, size: int) -> memoryview:
        """Return memory with any content, to which nothing else refers."""
        if not BYTES_MIN <= size <= BYTES_MAX:
            return codec.new_buffer(size)
        self._taken_at = time.monotonic()
        with suppress(IndexError):  # another thread has taken the last one
            for _ in range(len(self._buffers)):
                buffer = self._buffers.popleft()
                fits = size <= len(buffer) <= 2 * size and not _has_views(buffer)
                view = memoryview(buffer) if fits else None
                self._buffers.append(buffer)
                if view is not None:
                    return view[:size]
        view = codec.new_buffer(size + -size % STEP_BYTES)
        self._buffers.append(cast("bytearray", view.obj))
        return view[:size]

    def expire(self) -> None:
        """Drop the buffers if none was needed lately. Call this regularly."""
        if self._buffers and time.monotonic() > self._taken_at + KEPT_S:
            self.clear()

    def clear(self) -> None:
        self._buffers.clear()


def _has_views(buffer: bytearray) -> bool:
    try:
        buffer.append(buffer.pop())  # its size cannot change while a view exists
    except BufferError:
        return True
    return False


LARGE_BUFFERS: Final = LargeBuffers()
