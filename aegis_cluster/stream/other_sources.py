"""Creates sources for a database's feed of changes, and for streams of an event store.

users = processor.source(changes("shop", "users")) accounts = processor.source(events("account-*"))
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import to_ms
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.query.events import events_in
from aegis_cluster.stream.common.declared import TextTypes, text_types, with_types
from aegis_cluster.stream.common.envelopes import Changes, Envelope
from aegis_cluster.stream.node_specs import Read, SpecialTopic
from aegis_cluster.wire.event_frames import ID_HEADER

if TYPE_CHECKING:
    from aegis_cluster.client.portal import Blocking
    from aegis_cluster.client.read.subscriber import MessageBatch
    from aegis_cluster.event import EventStore
    from aegis_cluster.event.stream_source import EventDecoder
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.wire.records import RecordColumns

_OPERATIONS: Final = {"c": "insert", "r": "insert", "u": "update", "d": "delete", "t": "truncate"}
_NO_TYPES: Final[dict[str, dict[str, str]]] = {}


def changes(feed: str, *tables: str) -> SpecialTopic:
    """Return a source for the changes of a database, as `CDCEngine` writes them to its feed.

    feed: the feed's topic.
    tables: names or patterns, with or without the schema; none: all tables. A table includes its
        partitions and heirs, whose changes have their own names.

    The key is the row's key, as JSON text. A value is a dict with `schema`, `table`, `op`
    (`"insert"`, `"update"`, `"delete"` or `"truncate"`), `before` and `after` (rows, or None) and
    `is_snapshot`. Event time is the change's time.

    A snapshot gives its rows as inserts. If the source feeds an aggregate, a row that it has given
    before comes as an update instead. For results that follow updates and deletes, give the source
    to `StreamProcessor.table`.
    """
    for table in tables:
        arguments.instance(table, str, "table", "give the name of a table, or a pattern")
    return feed_source(feed, tables or ("*",), is_table=False)


def by_catalog(source: SpecialTopic, catalog: Catalog | None, parts: Sequence[str]) -> SpecialTopic:
    """Return a source that also reads the partitions and inheritance children of its tables.

    parts: the child tables that a live table (see `StreamProcessor.table`) reads.
    """
    from aegis_cluster.cdc import names
    from aegis_cluster.cdc.events import ChangeSource

    types: dict[str, TextTypes] = {}
    if catalog is not None and not source.is_table:
        for table in catalog.tables:
            named = ChangeSource("", table.schema, table.name, catalog.connector)
            if names.is_table(named, source.parts):
                for part in catalog.parts(table):
                    types[part.full_name] = text_types(catalog.connector, part.columns)
    tables = (*source.parts, *parts, *types)
    return feed_source(source.topic, tables, is_table=source.is_table, types=types)


def feed_source(
    feed: str, tables: tuple[str, ...], *, is_table: bool, types: Mapping[str, TextTypes] = {}
) -> SpecialTopic:
    """Return a source of changes.

    is_table: for a live table, which needs full names.
    types: by the full names of tables.
    """
    from aegis_cluster.cdc import names  # imported only if used
    from aegis_cluster.cdc.envelope import SNAPSHOT_OP
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.values import decode_row, with_exact_json

    @lru_cache(4096)
    def name_if_wanted(schema: str, table: str, connector: str) -> str | None:
        source = ChangeSource("", schema, table, connector)
        if not names.is_table(source, tables):
            return None
        return source.full_name if is_table else table

    def row_of(row: dict[str, Any] | None, tags: Mapping[str, str] | None) -> Any:
        return row and decode_row(row, with_exact_json(tags) if tags else {})

    def change_of(envelope: Envelope, table: str, schema: str) -> dict[str, Any]:
        tags = envelope.types or _NO_TYPES
        after = row_of(envelope.after, tags.get("after"))
        is_needed = after is None or not is_table  # a live table has the old row
        before = row_of(envelope.before, tags.get("before")) if is_needed else None
        if table_type := types and types.get(f"{schema}.{table}" if schema else table):
            before = before and with_types(before, table_type)
            after = after and with_types(after, table_type)
        change = {
            "table": table,
            "op": _OPERATIONS[envelope.op],
            "before": before,
            "after": after,
            "schema": schema,
            "is_snapshot": envelope.op == SNAPSHOT_OP,
        }
        if is_table and envelope.op in ("c", "d"):  # to pair the halves of a changed key
            change["position"] = [envelope.source.lsn, envelope.source.sequence]
        return change

    def read(batch: MessageBatch) -> Iterator[Read]:
        values = Changes.of(batch).values
        for offset, key, value in zip(batch.offsets, batch.keys, values, strict=True):
            if type(value) is not Envelope:
                if value is not None:
                    raise _no_change(batch.topic, offset, value)
                continue
            source = value.source
            schema = source.schema or ""
            if (table := name_if_wanted(schema, source.table, source.connector)) is not None:
                try:
                    yield Read(offset, key, change_of(value, table, schema), int(source.ts_ms))
                except (KeyError, TypeError, AttributeError, ValueError, OverflowError) as error:
                    raise _no_change(batch.topic, offset, error) from error

    return SpecialTopic(feed, read, tables, is_feed=True, is_table=is_table)


def _no_change(topic: str, offset: int, reason: object) -> CorruptRecord:
    text = f"The record at offset {offset} of {topic} is not a change: {reason!r}."
    return CorruptRecord(text, offset=offset)


def events(
    pattern: str = "*", *, store: EventStore | Blocking[EventStore] | None = None
) -> SpecialTopic:
    """Return a source for the events of an event store's streams.

    pattern: a stream's name, or the beginning of names and a `*`.
    store: the application's event store, with its topic, upcasters and keys. Without it, the source
        reads the topic `events`, as the store on the processor's engine does.

    The key is the stream. A value is a dict with `stream`, `version`, `event_type`, `event_id`,
    `data` and `metadata`. Event time is the event's time.

    Raises `Misuse`.
    """
    from aegis_cluster.event.names import Filter
    from aegis_cluster.event.stream_source import EventDecoder

    streams = Filter.of(pattern, None)
    decoder = EventDecoder(store, streams=streams)

    def read(batch: MessageBatch) -> Iterator[Read]:
        for event in decoder.decode(batch.partition, batch.columns, streams.wants_stream):
            value = {
                "stream": event.aggregate_id,
                "version": event.version,
                "event_type": event.event_type,
                "event_id": str(event.event_id),
                "data": event.data,
                "metadata": dict(event.metadata),
            }
            assert event.offset is not None  # set for every event that was read
            assert event.timestamp is not None
            yield Read(event.offset, event.aggregate_id, value, to_ms(event.timestamp))

    return SpecialTopic(decoder.topic, read, (pattern,), events=decoder)


class StoredMessage(NamedTuple):
    """A message for the views that read its topic. It is stored as a list, and not decoded.

    event: the columns that it has as an event of a store.
    """

    partition: int
    offset: int
    time_ms: int
    key: bytes | None
    value: bytes | None
    headers: list[list[Any]]
    event: dict[str, Any]


def messages(topic: str, events: EventDecoder | None = None) -> SpecialTopic:
    """Return a source of `StoredMessage`s, each with a key of its own.

    events: gives the events of a store their current form.
    """

    def read(batch: MessageBatch) -> Iterator[Read]:
        columns = batch.columns
        if events is not None:
            columns = events.for_views(batch.partition, columns)
        for row in stored_messages(batch.partition, columns):
            partition, offset, time_ms, *_ = row
            yield Read(offset, f"{partition}/{offset}", row, time_ms)

    return SpecialTopic(topic, read, is_table=True, events=events)


def stored_messages(partition: int, batch: RecordColumns) -> Iterator[list[Any]]:
    """Yield the records of a batch, except those that an event store keeps for itself."""
    batch = batch.after(0)  # a copy, since `events_in` changes it
    is_of_store = bool(batch.annotation) and any(
        ID_HEADER in dict(headers) for headers in batch.headers
    )
    found = events_in(batch) if is_of_store else [{}] * len(batch)
    for (offset, time_ms, key, value, headers), event in zip(batch.records(), found, strict=True):
        if event is not None:
            yield [partition, offset, time_ms, key, value, [*map(list, headers)], event]
