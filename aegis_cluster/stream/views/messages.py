"""Gives views the messages of a topic, with the columns that a query of that topic has.

These columns follow from all messages. One that does not fit them raises `Mismatch`, and the
topic's table is then loaded again.

To learn is to infer columns from messages, and `settle` fixes the columns inferred so far.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.errors import ConfigError
from aegis_cluster.query import events
from aegis_cluster.query.records import PartitionRecords, Records
from aegis_cluster.query.remarks import NulledValues
from aegis_cluster.query.rows import BinaryColumn, Rows
from aegis_cluster.query.shapes import Mismatch
from aegis_cluster.query.table import ON_REQUEST, TopicTable
from aegis_cluster.query.wanted import WantedColumns, types_by_topic
from aegis_cluster.schemas.payloads import Payloads
from aegis_cluster.stream.other_sources import StoredMessage
from aegis_cluster.stream.views import event_columns, syntax
from aegis_cluster.stream.views.event_stores import wanted_types
from aegis_cluster.stream.views.input_log import Page
from aegis_cluster.stream.views.values import InputColumn
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.payload import RESERVED_HEADERS, TYPES_HEADER

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.event.stream_source import EventDecoder
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import RecordColumns

LOG = logging.getLogger(__name__)
_HEADERS: Final = pa.list_(pa.struct([("name", pa.string()), ("value", pa.binary())]))
SCHEMA: Final = pa.schema(
    {
        "partition": pa.int32(),
        "offset": pa.int64(),
        "time": pa.int64(),
        "key": pa.binary(),
        "value": pa.binary(),
        "headers": _HEADERS,
        "stream": pa.string(),
        "version": pa.int64(),
    }
)
"""The columns in which views store a topic's messages. Only event stores fill the last two."""


def of_records(
    partition: int, batches: Sequence[RecordColumns], decoder: EventDecoder | None = None
) -> Any:
    """Return consecutive batches of a partition in the form of `SCHEMA`."""
    if decoder is not None:
        batches = [decoder.for_views(partition, batch) for batch in batches]

    def joined(field: str) -> list[Any]:
        return [*chain.from_iterable(map(attrgetter(field), batches))]

    offsets = np.array(joined("offsets"), np.int64)
    count = len(offsets)
    headers = joined("headers")
    if headers.count(headers[0]) == count:
        headers = pa.array(headers[:1], _HEADERS).take(np.zeros(count, np.int32))
    numbers = np.full(count, partition, np.int32), offsets, joined("timestamps")
    of_events = event_columns.streams_and_versions(batches, offsets)
    columns = [*numbers, joined("keys"), joined("values"), headers, *of_events]
    return event_columns.readable(pa.table(columns, SCHEMA))


def of_rows(rows: Sequence[Any]) -> Any:
    """Return what `stored_messages` has yielded, or encoded pages, in the form of `SCHEMA`."""
    tables = [SCHEMA.empty_table()]
    for kind, run in groupby(filter(None, rows), type):
        if kind is bytes:
            tables += [Page.decoded(page).changes().drop_columns("sequence") for page in run]
            continue
        messages = [*map(StoredMessage._make, run)]
        headers = [[*map(tuple, message.headers)] for message in messages]
        streams = [message.event.get("stream") for message in messages]
        versions = [message.event.get("version") for message in messages]
        plain = [*map(list, zip(*messages, strict=True))][:-2]
        tables.append(pa.table([*plain, headers, streams, versions], SCHEMA))
    return pa.concat_tables(tables)


class TopicInput:
    """The messages of one topic for one view. Call `prepare` before each use of messages.

    is_empty: whether it has learned from no message.
    is_outdated: whether it has yet to learn from all messages.
    examples: the first and the last sequence number of all messages that have taught it something.
        Learning from just these gives the same columns.
    """

    def __init__(self, view: View, info: TopicInfo, registry: Payloads) -> None:
        self.topic = info.name
        self.decoder = view.decoder_of(info.name)
        self.is_empty = True
        self.is_outdated = True
        self.examples: list[tuple[int, int]] = []
        self._view = view
        self._is_feed = info.settings.kind == FEED_KIND
        self._event_columns = events.COLUMNS if info.settings.holds_events else ()
        self._registry = registry
        types = types_by_topic(dict(view.types), view.topics)[info.name]
        records = Records(_TopicMetadata(info, registry), info.name)
        self._wanted = WantedColumns(view.names, view.has_star, types)
        if self._event_columns:
            self._wanted = self._wanted._replace(event_types=wanted_types(view, info.name))
        self._table = TopicTable(records, self._wanted)
        self._losses = NulledValues()
        self._has_warned = False
        self.settle()

    @classmethod
    async def of(cls, session: Session, view: View, topic: str) -> TopicInput:
        """Find the columns of a topic. Raises `TopicNotFound`, `RequestTimeout`."""
        registry = Payloads(session, partial(session.deadline, None))
        await registry.load_if_visible()
        return cls(view, await session.cluster.topic(topic, session.deadline(None)), registry)

    async def prepare(self, messages: Any) -> None:
        """Read the schemas that these messages name."""
        for column in (messages["key"], messages["value"]):
            framed = column.filter(pc.starts_with(column, b"\0"))
            await self._registry.load_for(framed.to_pylist())

    def rows_among(self, messages: Any) -> Any:
        """The tombstone after a delete is no change of a feed."""
        return messages.filter(messages["value"].is_valid()) if self._is_feed else messages

    def learn(self, messages: Any) -> None:
        """Widen the columns for these messages. That counts from the next `settle` on."""
        if len(messages := self.rows_among(messages)):
            self.is_empty = False
            with self._noting_example(messages):
                self._table.learn_from(_part_of(messages, with_headers=False))

    @contextmanager
    def _noting_example(self, messages: Any) -> Iterator[None]:
        known = self._table.columns_version
        try:
            yield
        finally:
            if self._table.columns_version != known and "sequence" in messages.column_names:
                numbers = messages["sequence"]
                self.examples.append((numbers[0].as_py(), numbers[-1].as_py()))

    def settle(self) -> None:
        self._table.begin()
        names = {name.lower() for name in self._view.names}
        self._built_in = self._table.built_in
        fields = [
            field
            for field in self._table.schema
            if self._table.may_read(field.name)
            if self._view.has_star
            or field.name in names
            or self._built_in.get(field.name) in (None, "offset", *ON_REQUEST)
        ]
        self._schema = pa.schema(fields)
        types = syntax.parser().from_arrow(self._schema.empty_table()).types
        self.columns = tuple(map(InputColumn, self._schema.names, map(str, types), strict=False))

    def arrays(self, messages: Any) -> dict[InputColumn, Any]:
        """Return its columns. Raises `Mismatch`."""
        if self._event_columns and self._table.reads_data(
            filter(self._is_named, self._schema.names)
        ):
            self._refuse_encrypted(messages)
        built_in = self._built_in.get
        part = _part_of(messages, with_headers="headers" in map(built_in, self._schema.names))
        schema = pa.schema(f for f in self._schema if built_in(f.name) not in self._event_columns)
        try:
            with self._noting_example(messages):
                batch = self._table.converted(part, schema, self._losses)
        except Mismatch:
            self.is_outdated = True
            raise
        if not self._has_warned:
            self._warn_of_losses()
        return {column: self._array(column.name, messages, batch) for column in self.columns}

    def _array(self, name: str, messages: Any, converted: Any) -> Any:
        built_in = self._built_in.get(name, "")
        if built_in in self._event_columns:
            return event_columns.column(messages, built_in)
        return messages[built_in] if built_in == "partition" else converted[name]

    def _is_named(self, column: str) -> bool:
        return column.lower() in map(str.lower, self._view.names)

    def _refuse_encrypted(self, messages: Any) -> None:
        encrypted = messages.filter(event_columns.are_encrypted(messages))
        kinds = event_columns.column(encrypted, "event_type").unique() if len(encrypted) else ()
        for kind in filter(self._wanted.takes, map(str, kinds)):
            raise ConfigError(
                f"View {self._view.queries[-1][0]} reads the data of {kind} in {self.topic},"
                " which is encrypted, and would keep it after an erasure."
                f" {events.OTHER_TYPES} Otherwise use `engine.sql`, or a projection.",
                key="sql",
            )

    def _warn_of_losses(self) -> None:
        if remark := next(self._losses.remarks(self.topic), None):
            self._has_warned = True
            LOG.warning("View %s: %s", self._view.queries[-1][0], remark)


class SharedTopic(NamedTuple):
    """A topic for all views of a task; see `inputs.Input`."""

    readers: Sequence[TopicInput]
    columns: tuple[InputColumn, ...]

    def converted(self, messages: Any) -> tuple[Any, str]:
        messages = self.readers[0].rows_among(messages) if self.readers else messages
        arrays: dict[InputColumn, Any] = {}
        for reader in self.readers if len(messages) else ():
            arrays |= reader.arrays(messages)
        nothing = pa.nulls(len(messages))
        columns = [*(arrays.get(column, nothing) for column in self.columns), nothing]
        columns += [messages["sequence"], messages["partition"], messages["offset"], nothing]
        columns.append(pa.repeat(False, len(messages)))
        return pa.table(columns, [*map(str, range(len(columns)))]), "FROM changes"


class _TopicMetadata:
    """A topic without offsets, since a view has its records; see `query.source.OfTopics`."""

    def __init__(self, info: TopicInfo, registry: Payloads) -> None:
        self._info = info
        self._registry = registry

    def topic(self, name: str) -> TopicInfo:
        return self._info

    def offsets(self, topic: str, time_ms: int | None = None) -> dict[int, Any]:
        return {}

    def catalog(self, feed: str) -> None:
        return None

    def event_reading(self, info: TopicInfo) -> None:
        return None

    def registry(self, *, is_needed: bool = True) -> Payloads:
        return self._registry

    def chunks(self, info: TopicInfo, ranges: Any, *, is_counted: bool = True) -> Iterator[Any]:
        return iter(())


def _part_of(messages: Any, *, with_headers: bool) -> PartitionRecords:
    names, values = pc.list_flatten(messages["headers"]).flatten()
    types = values.filter(pc.equal(names, TYPES_HEADER)).unique().to_pylist()
    keys, payloads = (
        BinaryColumn(pa.concat_arrays(messages[column].chunks)) for column in ("key", "value")
    )
    numbers = messages["offset"].to_numpy(), messages["time"].to_numpy()
    more: list[dict[str, Any]] = []
    for headers in messages["headers"].to_pylist() if with_headers else ():
        pairs = ((header["name"], header["value"]) for header in headers)
        shown = {name: value for name, value in pairs if name not in RESERVED_HEADERS}
        more.append({"headers": shown})
    return PartitionRecords(0, Rows(*numbers, keys, payloads, [*filter(None, types)]), more)
