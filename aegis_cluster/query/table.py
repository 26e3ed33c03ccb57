"""A topic as a table, up to the end that it has when the table is made.

The idea: the columns are guessed from the newest records. If one that is read later does not fit,
the table learns from all that were asked for, and the caller begins again. So the usual query reads
a topic once, and none loses a value.
"""

from __future__ import annotations

from itertools import compress, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa

from aegis_cluster.errors import Misuse
from aegis_cluster.query import events
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.query.fields import Fields
from aegis_cluster.query.parser import Parser, in_threads
from aegis_cluster.query.rows import Rows, rows_of
from aegis_cluster.query.shapes import Misfit, arrow_type
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.layout import APPEND_TIME_BIT, batch_header
from aegis_cluster.wire.payload import RESERVED_HEADERS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from aegis_cluster.client.read.fetcher import Stored
    from aegis_cluster.client.read.scan import Ranges
    from aegis_cluster.query.source import Topics
    from aegis_cluster.wire.layout import BatchHeader

T = TypeVar("T")

OF_RECORDS: Final = {
    "partition": pa.int32(),
    "offset": pa.int64(),
    "time": pa.timestamp("ms", "UTC"),
    "key": pa.string(),
}
ON_REQUEST: Final = {"headers": pa.map_(pa.string(), pa.string()), "payload": pa.string()}
_OF_EVENTS: Final = dict.fromkeys(events.COLUMNS, pa.string()) | {"version": pa.int64()}
_SAMPLED_PARTITIONS: Final = (1, 3)
"""So many at first, and then more. Each costs a whole batch, which may have a megabyte."""
_SAMPLED_OFFSETS: Final = 32


class _Part(NamedTuple):
    """Records of one partition. more: for each its headers, and its columns as an event."""

    partition: int
    rows: Rows
    more: list[dict[str, Any]]


class Table:
    """named: the columns that the reader names, in lower case. wants_all: it takes all others."""

    def __init__(
        self, source: Topics, topic: str, named: Collection[str], *, wants_all: bool
    ) -> None:
        self._source = source
        self._named = named
        self._wants_all = wants_all
        self._info = source.topic(topic)
        self._own = OF_RECORDS | (_OF_EVENTS if self._info.settings.holds_events else {})
        self._fields = Fields(source.registry)
        self.ranges: Ranges = {
            number: range(bounds.log_start, bounds.last_stable_offset)
            for number, bounds in sorted(source.offsets(topic).items())
        }
        self.is_surveyed = False
        self.misfit_in: Bounds | None = None
        """The bounds of a reading that has failed, because the columns were too narrow."""
        self.failure: BaseException | None = None
        """Any other reason why one has failed. DuckDB would pass on only its text."""
        filled = ((n, offsets[-_SAMPLED_OFFSETS:]) for n, offsets in self.ranges.items() if offsets)
        for count in _SAMPLED_PARTITIONS:
            sampled = dict(islice(filled, count))
            for part in self._parts(sampled, Bounds(), with_more=False, is_counted=False):
                self._fields.learn(part.rows.values)
            if self._knows_enough():
                break

    def _knows_enough(self) -> bool:
        """Whether each column that the reader takes has a type."""
        shapes = self._fields.shapes
        typed = (c.lower() for c, name in self._field_names().items() if shapes[name] is not None)
        return not self._wants_all and {*self._own, *ON_REQUEST, *typed} >= set(self._named)

    def survey(self, bounds: Bounds) -> None:
        """Learn the columns from all records within these bounds."""
        for part in self._parts(self._within(bounds), bounds, with_more=False):
            self._fields.learn(part.rows.values)
        self.is_surveyed |= bounds == Bounds()
        self.misfit_in = None

    def _field_names(self) -> dict[str, str]:
        """The field of each column. SQL ignores the case of names."""
        taken, names = {*self._own, *ON_REQUEST}, {}
        for name in self._fields.shapes:
            column = name
            while column.lower() in taken:
                column = f"payload_{column}"
            taken.add(column.lower())
            names[column] = name
        return names

    @property
    def has_fields(self) -> bool:
        return bool(self._fields.shapes)

    @property
    def schema(self) -> Any:
        shapes, named = self._fields.shapes, set(self._named)
        if self._fields.lack_something:
            named.add("payload")
        fields = {column: arrow_type(shapes[name]) for column, name in self._field_names().items()}
        extra = {name: kind for name, kind in ON_REQUEST.items() if name in named}
        return pa.schema(self._own | fields | extra)

    def batches(self, columns: Sequence[str], bounds: Bounds) -> Iterator[Any]:
        """These columns of the records within the bounds. Raises `Misfit`."""
        whole, fields = self.schema, self._field_names()
        schema = pa.schema([whole.field(name) for name in columns])
        of_payload = [column for column in columns if column in fields]
        names, wants_all = [fields[column] for column in of_payload], self._wants_all
        parser = Parser(self._fields.shapes, names, misses_none=wants_all)
        try:
            parts = self._parts(self._within(bounds), bounds, with_more="headers" in columns)
            for part, parsed in in_threads(lambda part: parser.columns(part.rows.values), parts):
                arrays = parsed
                if arrays is None:
                    arrays = self._fields.columns(names, part.rows.values, misses_none=wants_all)
                made = dict(zip(of_payload, arrays, strict=True))
                arrays = [made[c.name] if c.name in made else self._column(c, part) for c in schema]
                yield pa.RecordBatch.from_arrays(arrays, schema=schema)
        except Misfit:
            self.misfit_in = bounds
            raise
        except Exception as error:
            self.failure = error
            raise

    def _column(self, column: Any, part: _Part) -> Any:
        rows = part.rows
        match column.name:
            case "partition":
                return pa.array(np.full(len(rows.offsets), part.partition, np.int32))
            case "offset" | "time":
                return pa.array(
                    rows.offsets if column.name == "offset" else rows.times, column.type
                )
            case "key" | "payload":
                return self._fields.texts(rows.keys if column.name == "key" else rows.values)
            case "headers":
                text_of = self._fields.text_of
                maps = (each["headers"].items() for each in part.more)
                return pa.array([[(n, text_of(v)) for n, v in each] for each in maps], column.type)
        return pa.array([each[column.name] for each in part.more], column.type)

    def _within(self, bounds: Bounds) -> Ranges:
        timed = {}
        if bounds.first_ms is not None:
            timed = self._source.offsets(self._info.name, bounds.first_ms)
        ranges = {}
        for number, offsets in self.ranges.items():
            at_time = timed[number].at_time if timed else 0
            if at_time is not None and (bounds.partitions is None or number in bounds.partitions):
                first, end = max(offsets.start, at_time, bounds.first_offset or 0), offsets.stop
                end = end if bounds.end_offset is None else min(end, bounds.end_offset)
                ranges[number] = range(first, end)
        return ranges

    def _parts(
        self, ranges: Ranges, bounds: Bounds, *, with_more: bool, is_counted: bool = True
    ) -> Iterator[_Part]:
        settings = self._info.settings
        pieces = self._source.pieces(self._info, ranges, is_counted=is_counted)
        for partition, offsets, fetched in pieces:
            batches = [each for each in fetched if _may_have(batch_header(each.batch), bounds)]
            taken: Iterator[tuple[Rows, list[Any]]]
            if with_more or settings.holds_events:
                taken = map(self._with_more, batches)
            else:
                taken = ((rows, []) for rows in rows_of(stored.batch for stored in batches))
            for rows, more in taken:
                kept = (rows.offsets >= offsets.start) & (rows.offsets < offsets.stop)
                if bounds.first_ms is not None:
                    kept &= rows.times >= bounds.first_ms
                if bounds.end_ms is not None:
                    kept &= rows.times < bounds.end_ms
                if settings.kind == FEED_KIND:  # the tombstone after a delete is no change
                    kept &= rows.values.sizes >= 0
                if more:
                    kept &= np.array([each is not None for each in more])
                if kept.all():
                    yield _Part(partition, rows, more)
                elif kept.any():
                    yield _Part(partition, rows.only(kept), list(compress(more, kept)))

    def _with_more(self, stored: Stored) -> tuple[Rows, list[dict[str, Any] | None]]:
        batch = decode_columns(stored.batch)
        more: list[dict[str, Any] | None] = [{} for _ in batch.offsets]
        if self._info.settings.holds_events:
            batch.annotation = stored.annotation
            batch.base_offset = batch_header(stored.batch).base_offset
            more = events.events_in(batch)
        for each, headers in zip(more, batch.headers, strict=True):
            if each is not None:
                each["headers"] = {n: value for n, value in headers if n not in RESERVED_HEADERS}
        return Rows.of(batch), more


def _may_have(header: BatchHeader, bounds: Bounds) -> bool:
    """Whether a batch may have a record within the times. It tells its latest one, and the earliest
    only if all have the time of their append."""
    if bounds.first_ms is not None and header.max_timestamp < bounds.first_ms:
        return False
    has_one_time = header.count == 1 or header.attributes & APPEND_TIME_BIT
    return not (
        has_one_time and bounds.end_ms is not None and header.max_timestamp >= bounds.end_ms
    )


def until_it_fits(tables: Collection[Table], read: Callable[[], T]) -> T:
    """Read the tables, and again whenever one has to widen its columns."""
    while True:
        try:
            return read()
        except Exception:
            for table in tables:
                if table.failure is not None:
                    raise table.failure from None
            narrow = [(table, table.misfit_in) for table in tables if table.misfit_in is not None]
            if not narrow:
                raise
        for table, bounds in narrow:
            table.survey(bounds)


def whole_table(source: Topics, topic: str, columns: Sequence[str] | None, bounds: Bounds) -> Any:
    """An Arrow table with these columns, or with all. Raises `Misuse` for an unknown one."""
    table = Table(source, topic, columns or (), wants_all=columns is None)
    if not set(columns or ()) <= set(table.schema.names):
        table.survey(bounds)
    if unknown := [name for name in columns or () if name not in table.schema.names]:
        known = ", ".join(table.schema.names)
        raise Misuse(f"{topic} has no column {unknown[0]!r}. It has {known:.500}.")

    def read() -> Any:
        schema = table.schema
        names = schema.names if columns is None else columns
        batches = list(table.batches(names, bounds))
        return pa.Table.from_batches(batches, pa.schema([schema.field(name) for name in names]))

    return until_it_fits([table], read)
