"""Records inside a batch, packed and read by aiokafka's compiled codec.

The idea: shards never decode records, and a compiled codec is four times as fast as one in Python.
`aiokafka.record` has one, which is the same since 0.12. Only this module uses it, and tests compare
it with `plain_codec`, which takes its place where it is missing.

The rules it protects: reading never goes beyond the batch. The compiled decoder does not check for
the end within a variable-length integer, so every batch is followed by zero bytes (`PADDING_BYTES`)
in the same allocation, where such an integer ends. All its errors on hostile input become
CorruptRecord.

aiokafka takes a tenth of a second to import, so it is imported on first use. Processes that handle
only whole batches never import it.
"""

from __future__ import annotations

import gc
import importlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeAlias

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, batch_header

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader

Headers: TypeAlias = list[tuple[str, bytes | None]]

PADDING_BYTES: Final = 64
"""The padding, which is more than the two 10-byte integers that the compiled decoder may read past
the end."""

NO_TIMESTAMP: Final = -1
"""Kafka's value for a record without a timestamp. We never write it."""

log = logging.getLogger(__name__)


class Survey(NamedTuple):
    """What the records of a batch have in them.

    is_usual: their offsets are 0, 1, 2, …, and what is missing has the length -1.
    """

    earliest_ms: int
    latest_ms: int
    lacks_keys: bool
    has_headers: bool
    is_usual: bool = True


class Record(NamedTuple):
    """A record as it is stored."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: Headers


_MAKE_RECORD: Final[Callable[[Any], Record]] = partial(tuple.__new__, Record)


@dataclass(slots=True, eq=False)
class RecordColumns:
    """The records of one batch, column by column.

    Columns hold only bytes and numbers, which Python's garbage collector ignores. It would scan
    record objects again and again while they wait for their reader, which took two thirds of the
    time of reading.
    """

    offsets: list[int]
    timestamps: list[int]
    """Milliseconds since 1970."""
    keys: list[bytes | None]
    values: list[bytes | None]
    _headers: list[Headers] | None
    """The headers; None if no record has any. Records may share a list, so none is changed."""
    annotation: bytes = b""
    """The annotation of the batch's frame, if the reader has set it."""
    base_offset: int = 0
    """The batch's first offset, even if that record was removed."""
    appended_ms: int | None = None
    """The leader's clock when it appended the frame, or None if the reader has not set it. It
    never decreases within a partition.
    """
    fingerprint: int = 0
    """The fingerprint of the frame, if the reader has set it; see `fingerprint`."""

    @classmethod
    def of(cls, records: Sequence[Record]) -> RecordColumns:
        """Make columns from records."""
        headers = [record.headers for record in records]
        return cls(
            [record.offset for record in records],
            [record.timestamp_ms for record in records],
            [record.key for record in records],
            [record.value for record in records],
            headers if any(headers) else None,
        )

    def __len__(self) -> int:
        return len(self.offsets)

    def after(self, count: int) -> RecordColumns:
        """Return the records without the first `count`."""
        return self.part(count, len(self))

    def part(self, first: int, end: int) -> RecordColumns:
        """Return the records at positions `first` to `end`, `end` excluded."""
        some = slice(first, end)
        return RecordColumns(
            self.offsets[some],
            self.timestamps[some],
            self.keys[some],
            self.values[some],
            None if self._headers is None else self._headers[some],
            self.annotation,
            self.base_offset,
            self.appended_ms,
            self.fingerprint,
        )

    @property
    def first_offset(self) -> int:
        return self.offsets[0]

    @property
    def last_offset(self) -> int:
        return self.offsets[-1]

    @property
    def has_headers(self) -> bool:
        """Whether any record has headers."""
        return self._headers is not None

    @property
    def headers(self) -> list[Headers]:
        return [[] for _ in self.offsets] if self._headers is None else self._headers

    def records(self) -> list[Record]:
        """Return the records as objects."""
        rows = zip(self.offsets, self.timestamps, self.keys, self.values, self.headers, strict=True)
        return list(map(_MAKE_RECORD, rows))


class RecordWriter(Protocol):
    """Builds one uncompressed batch."""

    def append(
        self,
        offset: int,
        timestamp: int,
        key: bytes | None,
        value: bytes | None,
        headers: Headers,
        /,
    ) -> object:
        """Add a record. Offsets are 0, 1, 2, … and timestamps are not negative."""

    def size(self) -> int:
        """Return the size so far in bytes, including the batch header."""

    def build(self) -> bytearray:
        """Return the batch. Call it once. Only the timestamps in its header are valid."""


class CompiledCodec:
    """Packs and reads the records of a batch with aiokafka's compiled codec."""

    name = "aiokafka"

    def __init__(self) -> None:
        module: Any = importlib.import_module("aiokafka.record._crecords")
        failures: Any = importlib.import_module("aiokafka.errors")
        self._batch: Callable[[memoryview], Any] = module.DefaultRecordBatch
        self._builder: Callable[..., RecordWriter] = module.DefaultRecordBatchBuilder
        self._failures: tuple[type[Exception], ...] = (
            failures.CorruptRecordException,
            ValueError,  # a header name that is not UTF-8
            OverflowError,  # lengths near 2**63 pass its bounds check and fail in the allocator
            MemoryError,
        )

    def writer(self) -> RecordWriter:
        """Return a builder without compression or a size limit. Callers limit batches."""
        return self._builder(2, 0, 0, -1, -1, -1, 2**31 - 1)

    def read(self, header: BatchHeader, batch: memoryview) -> RecordColumns:
        """Read the records of an uncompressed batch that is followed by padding in memory.

        A batch without gaps gets its offsets from its header, because release 0.2 has stored any
        offsets of records.
        """
        has_gaps = header.count != header.last_offset_delta + 1
        offsets = []
        times = []
        keys = []
        values: list[bytes | None] = []
        headers: list[Headers] = []
        shared: Headers = []
        collects = gc.isenabled()
        try:
            gc.disable()  # headers that differ would start it many times
            for record in self._batch(batch):
                if (own := record.headers) != shared:
                    shared = own
                headers.append(shared)
                if has_gaps:
                    offsets.append(record.offset)
                time_ms = record.timestamp
                times.append(NO_TIMESTAMP if time_ms is None else time_ms)
                keys.append(record.key)
                values.append(record.value)
        except self._failures as cause:
            raise CorruptRecord("a record does not decode", cause=str(cause)) from cause
        finally:
            if collects:
                gc.enable()
        if not has_gaps:
            offsets = list(range(header.base_offset, header.base_offset + len(values)))
        return RecordColumns(offsets, times, keys, values, headers if any(headers) else None)

    def survey(self, header: BatchHeader, batch: memoryview) -> Survey | None:
        """Read a batch as `read` does, and pack it again. Returns None unless that gives the same
        bytes, because this decoder takes some records that other clients cannot read."""
        writer = self.writer()
        earliest = header.first_timestamp
        append = writer.append
        lacks_keys = False
        has_headers = False
        if earliest < 0:
            return None
        try:
            for offset, record in enumerate(self._batch(batch)):
                time_ms = record.timestamp
                key = record.key
                headers = record.headers
                if time_ms < earliest:
                    if time_ms < 0:
                        return None
                    earliest = time_ms
                if key is None:
                    lacks_keys = True
                if headers:
                    has_headers = True
                append(offset, time_ms, key, record.value, headers)
        except self._failures:
            return None
        except TypeError:  # a record without a time has None
            return None
        built = writer.build()
        packed = batch_header(built)
        is_same = len(built) == len(batch) and built.endswith(batch[BATCH_HEADER_BYTES:])
        if not is_same or packed.first_timestamp != header.first_timestamp:
            return None
        return Survey(earliest, packed.max_timestamp, lacks_keys, has_headers)


@cache
def record_codec() -> CompiledCodec:
    """Return the codec. The first call imports aiokafka, which has no wheel for some systems."""
    try:
        return CompiledCodec()
    except ImportError as error:
        log.warning("Records are packed in plain Python, which is slower: %s.", error)
        plain: CompiledCodec = importlib.import_module("aegis_cluster.wire.plain_codec").PureCodec()
        return plain
