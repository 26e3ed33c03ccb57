"""Keeps the messages of a large commit in a temporary file until they are sent.

One changed row of a table may change any number of results, which all belong to one transaction.
"""

from __future__ import annotations

import tempfile
import weakref
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import IO, TYPE_CHECKING

import msgpack

from aegis_cluster.client.message import to_row
from aegis_cluster.client.publish.columns import Columns
from aegis_cluster.errors import StorageFailed

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.client.message import Message

    Outgoing = tuple[str, int | None, list[Message], Columns | None]


class SpillQueue:
    """A queue of encoded records. Its file is created on demand, and deleted with this object."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None

    def add(self, outgoing: Iterable[Outgoing], directory: Path) -> None:
        """Append messages. Raises `StorageFailed`."""
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - it is kept
                weakref.finalize(self, self._file.close)
            for topic, partition, messages, records in outgoing:
                rows = records.rows() if records else (to_row(each, 0) for each in messages)
                for (headers, has_keys), run in groupby(rows, lambda r: (r[3], r[1] is not None)):
                    times, keys, values, _ = zip(*run, strict=True)
                    part = topic, partition, keys if has_keys else None, values, headers, times
                    self._file.write(msgpack.packb(part))
            self._file.flush()
        except OSError as error:
            raise StorageFailed(f"Results cannot be buffered in {directory}: {error}.") from error

    def __iter__(self) -> Iterator[tuple[str, int | None, Columns]]:
        if self._file is not None:
            self._file.seek(0)
            parts = msgpack.Unpacker(self._file, use_list=False, max_buffer_size=0)
            for topic, partition, keys, values, headers, times in parts:
                yield topic, partition, Columns(0, keys, values, [*headers], times)
