"""The records of a topic, up to the end that it has when a query begins."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow.compute as pc

from aegis_cluster.query import events
from aegis_cluster.query.rows import Rows, rows_of
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.layout import APPEND_TIME_BIT, batch_header
from aegis_cluster.wire.payload import RESERVED_HEADERS

if TYPE_CHECKING:
    from aegis_cluster.client.read.fetched_frames import FetchedBatch
    from aegis_cluster.client.read.scan import Ranges
    from aegis_cluster.query.bounds import Bounds
    from aegis_cluster.query.source import OfTopics
    from aegis_cluster.wire.layout import BatchHeader


class PartitionRecords(NamedTuple):
    """Records of one partition.

    more: for each its headers, and its columns as an event.
    """

    partition: int
    rows: Rows
    more: list[dict[str, Any]]


class Records:
    def __init__(self, source: OfTopics, topic: str) -> None:
        self._source = source
        self.info = source.topic(topic)
        self.registry = source.registry
        self.catalog = source.catalog(topic) if self.info.settings.kind == FEED_KIND else None
        self.events = source.event_reading(self.info) if self.info.settings.holds_events else None
        self.only_tables: Collection[str] = ()
        """The changes of a feed's other tables may be left out."""
        self.ends = dict(sorted(source.offsets(topic).items()))
        self.ranges: Ranges = {
            number: range(ends.log_start, ends.last_stable_offset)
            for number, ends in self.ends.items()
        }

    def within(self, bounds: Bounds) -> Ranges:
        timed = {}
        if bounds.first_ms is not None:
            timed = self._source.offsets(self.info.name, bounds.first_ms)
        ranges = {}
        for number, offsets in self.ranges.items():
            at_time = timed[number].at_time if timed else 0
            if at_time is not None and (bounds.partitions is None or number in bounds.partitions):
                first = max(offsets.start, at_time, bounds.first_offset or 0)
                end = offsets.stop
                end = end if bounds.end_offset is None else min(end, bounds.end_offset)
                ranges[number] = range(first, end)
        return ranges

    def parts(
        self, ranges: Ranges, bounds: Bounds, *, with_more: bool = False, is_counted: bool = True
    ) -> Iterator[PartitionRecords]:
        settings = self.info.settings
        chunks = self._source.chunks(self.info, ranges, is_counted=is_counted)
        for partition, offsets, fetched in chunks:
            batches = [each for each in fetched if _may_have(batch_header(each.batch), bounds)]
            taken: Iterable[tuple[Rows, list[Any]]]
            if with_more or settings.holds_events:
                taken = map(partial(self._with_more, partition), batches)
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
                if self.only_tables:
                    kept &= _may_be_of(self.only_tables, rows)
                if more:
                    kept &= np.array([each is not None for each in more])
                if kept.all():
                    yield PartitionRecords(partition, rows, more)
                elif kept.any():
                    yield PartitionRecords(partition, rows.only(kept), list(compress(more, kept)))

    def parts_in_order(self, bounds: Bounds, *, is_counted: bool) -> Iterator[PartitionRecords]:
        """One partition after the other."""
        for number, offsets in self.within(bounds).items():
            if offsets:
                yield from self.parts({number: offsets}, bounds, is_counted=is_counted)

    def _with_more(
        self, partition: int, stored: FetchedBatch
    ) -> tuple[Rows, list[dict[str, Any] | None]]:
        batch = decode_columns(stored.batch)
        more: list[dict[str, Any] | None] = [{} for _ in batch.offsets]
        if self.info.settings.holds_events:
            batch.annotation = stored.annotation
            batch.base_offset = batch_header(stored.batch).base_offset
            if self.events is not None:
                batch = self.events.current(partition, batch)
            more = events.events_in(batch)
        for each, headers in zip(more, batch.headers, strict=True):
            if each is not None:
                each["headers"] = {n: value for n, value in headers if n not in RESERVED_HEADERS}
        return Rows.of(batch), more


def _may_be_of(tables: Collection[str], rows: Rows) -> Any:
    envelopes = rows.values.array.fill_null(b"")
    marks = (f'"table":{json.dumps(name, ensure_ascii=False)}' for name in tables)
    return np.any([np.asarray(pc.match_substring(envelopes, mark)) for mark in marks], axis=0)


def _may_have(header: BatchHeader, bounds: Bounds) -> bool:
    """Whether a batch may have a record within the times. A batch states its latest one, and the
    earliest only if all have the time of their append."""
    if bounds.first_ms is not None and header.max_timestamp < bounds.first_ms:
        return False
    has_one_time = header.count == 1 or header.attributes & APPEND_TIME_BIT
    return not (
        has_one_time and bounds.end_ms is not None and header.max_timestamp >= bounds.end_ms
    )
