"""Decodes the records of a source, and gives them their event times and watermarks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import starmap, takewhile
from typing import TYPE_CHECKING, Any, Protocol

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.stream.common.columns import Columns, column_of
from aegis_cluster.stream.event_time import (
    PROCESSING_TIME,
    TIME_MS_MAX,
    TIME_MS_MIN,
    all_milliseconds,
    message_time,
    time_reader,
)
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.operators.time_sources import moves_time
from aegis_cluster.stream.record import decoded_headers
from aegis_cluster.stream.stores.state import NEVER, NO_TIME
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.payload import (
    declaration_in,
    decode_payload,
    distinct_headers,
    encode_payload,
)

if TYPE_CHECKING:
    from aegis_cluster.client.read.typed import Schemas
    from aegis_cluster.stream.node_specs import SpecialTopic
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.wire.records import RecordColumns


class Records(Protocol):
    """Consecutive records of a task's partition, as columns. A `MessageBatch` is one."""

    @property
    def offsets(self) -> list[int]: ...
    @property
    def timestamps(self) -> list[int]: ...
    @property
    def keys(self) -> Sequence[Any]: ...
    @property
    def values(self) -> list[Any]: ...
    @property
    def columns(self) -> Any:
        """The encoded records; None if they were never stored."""


class SourceStep(Step):
    """The first step of a source's task."""

    ceiling = NEVER
    """The latest watermark that it gives a record."""

    def __init__(self, node: Node, context: Context, schemas: Schemas | None) -> None:
        super().__init__(node, context)
        self._schemas = schemas
        self._time_of = time_reader(node.spec.timestamp, node.spec.unit, node.spec.zone)
        self.reader: SpecialTopic | None = node.spec.reader
        roots = context.topology.roots(context.source.topic)
        is_table = node.spec.timestamp is None and any(root.spec.timestamp for root in roots)
        feeds_no_timed_step = node.spec.timestamp and not moves_time(context.topology, node, roots)
        self._is_timeless = is_table or feeds_no_timed_step
        """Whether the other sources of its topic decide on event time alone."""

    @property
    def decodes(self) -> bool:
        """Whether its records have to be decoded, unlike those that only views read."""
        followers = self.next.get(0, ())
        return not followers or any(step.needs_rows for step, _ in followers)

    async def pass_on(self, records: Records, before: int, now_ms: int, *, copies: bool) -> None:
        """Give records to the steps that follow; see `read`.

        copies: other sources get the same values.
        """
        view_steps = [step for step, _ in self.next.get(0, ()) if step.needs_records]
        for step in view_steps:
            await step.prepare()
        if self.decodes:
            batch = await self.read(records, before, now_ms)
            await self.emit(batch.copied() if copies else batch)
        elif not self._is_timeless:
            # Times above the plausible ones come from a wrong clock.
            newest = max(records.timestamps)
            self._marks(
                [newest] if newest <= self.context.time.max_plausible else records.timestamps,
                before,
            )
        for step in view_steps:
            await step.take_records(records)

    async def read(self, records: Records, before: int, now_ms: int) -> Columns:
        """Return the source's records, and move event time.

        before: the watermark before them.
        """
        source = self.node.spec
        time_of = self._time_of
        is_special = source.reader is not None and records.columns is not None
        if is_special:
            batch = self._converted(records)
        else:
            keys = list(records.keys)
            times = [] if time_of else list(records.timestamps)
            batch = Columns(keys, records.values, times, [], records.offsets)
            if self.has_metadata:
                batch.headers = [decoded_headers(stored) for _, stored in _encoded(records)]
            if source.model is not None:
                batch = await self._typed(batch, records)
            elif _has_models(records):
                batch = batch.with_values([*starmap(_as_declared, _encoded(records))])
        if source.timestamp is PROCESSING_TIME:  # the previous worker's clock may have been ahead
            batch.times = [max(now_ms, before)] * len(batch)
        elif time_of is not None:
            field = source.timestamp if isinstance(source.timestamp, str) else None
            if field and (found := all_milliseconds(column_of(batch.values, field), source.unit)):
                batch.times = found
            else:
                batch = self._timed(time_of, batch.values, batch)
        elif batch.times and not TIME_MS_MIN <= min(batch.times) <= max(batch.times) <= TIME_MS_MAX:
            batch = self._timed(message_time, batch.times, batch)
        if self._is_timeless:
            batch.marks = [before] * len(batch)
        elif is_special and source.timestamp is None:
            # Records that the source leaves out, such as those of other tables, move event time
            # too. Otherwise a partition that has only such records would hold it back.
            marks = dict(zip(records.offsets, self._marks(records.timestamps, before), strict=True))
            batch.marks = [marks[origin] for origin in batch.origins]
        elif batch.times:
            batch.marks = self._marks(batch.times, before)
        return batch

    def _marks(self, times: list[int], before: int) -> list[int]:
        """Move the watermark, and return its value after each record."""
        clock = self.context.time
        if max(times) > clock.max_plausible:
            times = [time if time <= clock.max_plausible else NO_TIME for time in times]
            # Count the records that are dated too far ahead to move event time.
            self.context.output.ahead += times.count(NO_TIME)
        marks = [before := time if time > before else before for time in times]
        if marks[-1] > self.ceiling:
            marks = [min(mark, self.ceiling) for mark in marks]
        clock.watermark = max(clock.watermark, marks[-1])
        return marks

    async def _typed(self, batch: Columns, records: Records) -> Columns:
        """Return the records that fit the source's type, as values of it."""
        model = self.node.spec.model
        values = self._plainly_typed(records.columns)
        if len(values) == len(batch):
            return batch.with_values(values)
        fitting = [True] * (done := len(values))
        encoded = _encoded(records)
        decode = model.decode
        if self._schemas is not None:
            self._schemas.note(self.context.source.topic, [value for value, _ in encoded])
            await self._schemas.load()
            decode = partial(self._schemas.decode, model, self.context.source.topic)
        for origin, (value, headers) in zip(batch.origins[done:], encoded[done:], strict=True):
            try:
                values.append(decode(value, headers))
                fitting.append(True)
            except CorruptRecord as error:
                self.context.failed(self.node, origin, error)
                fitting.append(False)
        return (batch if all(fitting) else batch.chosen(fitting)).with_values(values)

    def _plainly_typed(self, stored: RecordColumns | None) -> list[Any]:
        """Return the values up to the first that is not plain JSON of the source's type."""
        values: list[Any] = []
        if stored is not None:
            first, *others = distinct_headers(stored.headers) if stored.has_headers else [()]
            if not others and (read := self.node.spec.model.plain_reader(first)):
                with suppress(Exception):  # `extend` keeps what it has got until then
                    values.extend(map(read, takewhile(bool, stored.values)))
        return values

    def _converted(self, records: Records) -> Columns:
        """Return the records of a topic that needs its source's reader."""
        assert self.reader is not None
        try:
            values = list(self.reader.read(records))
        except Exception:  # noqa: BLE001 - a topic may contain anything
            values = []
            for index, offset in enumerate(records.offsets):
                try:
                    values += self.reader.read(part_of(records, index, index + 1))
                except Exception as error:  # noqa: BLE001 - the record that failed
                    self.context.failed(self.node, offset, error)
        if not values:
            return Columns.empty()
        offsets, keys, converted, times = map(list, zip(*values, strict=True))
        return Columns(keys, converted, times, [0] * len(keys), offsets)

    def _timed(self, reader: Callable[[Any], int], given: list[Any], batch: Columns) -> Columns:
        """Return the records with their event times.

        given: for each record, the reader's argument.
        """
        times: list[Any] = []
        for value in given:
            try:
                times.append(reader(value))
            except Exception as error:  # noqa: BLE001 - it may be the user's function
                self.context.failed(self.node, batch.origins[len(times)], error)
                times.append(None)
        batch.times = batch.marks = times  # the caller sets the watermarks next
        return batch.chosen(time is not None for time in times) if None in times else batch


def _encoded(records: Records) -> list[tuple[bytes | None, Any]]:
    """Return the stored value and headers of each record."""
    if (stored := records.columns) is None:  # in the test driver
        return getattr(records, "encoded", None) or list(map(encode_payload, records.values))
    return list(zip(stored.values, stored.headers, strict=True))


def _has_models(records: Records) -> bool:
    """Whether some values are models whose fields have types that JSON lacks."""
    if (stored := records.columns) is None:
        headers: Sequence[Any] = [each for _, each in getattr(records, "encoded", ())]
    else:
        headers = distinct_headers(stored.headers) if stored.has_headers else ()
    return any(declaration_in(each).model for each in headers)


def _as_declared(value: bytes | None, headers: Any) -> Any:
    return codec.restored(decode_payload(value, headers), declaration_in(headers).model)


def part_of(records: Any, start: int, end: int) -> Any:
    """Return some records of a `MessageBatch`, as a batch."""
    some = slice(start, end)
    return type(records)(
        records.topic,
        records.partition,
        records.offsets[some],
        records.timestamps[some],
        records.keys[some],
        records.values[some],
        records.columns.part(start, end),
    )
