"""Compresses a producer's large batches in other threads, while the program fills the next ones."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import KIB

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from aegis_cluster.client.publish.partition_queue import PendingBatch
    from aegis_cluster.wire.layout import Bytes

LARGE_BYTES: Final = 256 * KIB
"""A smaller batch is compressed about as quickly as it is passed to a thread and back."""
THREADS_MAX: Final = 4


class Compressor:
    """The threads of one producer. They are not the event loop's default ones, which may all be
    waiting for this producer.

    on_done: called when a batch may be sent.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_done: Callable[[], None]) -> None:
        self._loop = loop
        self._on_done = on_done
        self._threads: ThreadPoolExecutor | None = None
        self._is_closed = False

    def offer(self, batch: PendingBatch) -> None:
        """Begin to compress a closed batch if it is large. Others are compressed when they are
        sent, and so is one whose compression fails here."""
        builder = batch.builder
        if not builder.compresses or builder.size_bytes < LARGE_BYTES or self._is_closed:
            return
        if self._threads is None:
            self._threads = ThreadPoolExecutor(THREADS_MAX, "aegis-compressor")
        try:
            result = self._loop.run_in_executor(self._threads, builder.compression())
        except RuntimeError:  # the interpreter is shutting down, or no thread can start
            return
        batch.is_compressing = True
        result.add_done_callback(partial(self._done, batch))

    def _done(self, batch: PendingBatch, result: asyncio.Future[tuple[int, Bytes]]) -> None:
        batch.is_compressing = False
        if not result.cancelled() and result.exception() is None:
            batch.builder.compressed = result.result()
        self._on_done()

    def close(self) -> None:
        """Let the threads end, without waiting for them."""
        self._is_closed = True
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
