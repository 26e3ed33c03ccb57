"""Creates sources for a database's feed of changes, and for streams of an event store.

users = processor.source(changes("shop", "users")) accounts = processor.source(events("account-*"))
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import to_ms
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.stream.tables.declared import TextTypes, text_types, with_types
from aegis_cluster.stream.topology import Read, SpecialTopic

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import MessageBatch
    from aegis_cluster.event import EventStore
    from aegis_cluster.schemas.catalog import Catalog

_OPERATIONS: Final = {"c": "insert", "r": "insert", "u": "update", "d": "delete", "t": "truncate"}


def changes(feed: str, *tables: str) -> SpecialTopic:
    """Return a source for the changes of a database, as `CDCEngine` writes them to its feed.

    feed: the feed's topic. tables: names or patterns, with or without the schema; none: all tables.
    A table includes its partitions and heirs, whose changes have their own names.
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


def by_catalog(
    source: SpecialTopic, catalog: Catalog | None, parts: Sequence[str], *, has_types: bool
) -> SpecialTopic:
    """Return a source that also reads the partitions and heirs of its tables. parts: those of a
    live table. has_types: whether the texts of a stream get their types."""
    from aegis_cluster.cdc import names
    from aegis_cluster.cdc.events import ChangeSource

    types: dict[str, TextTypes] = {}
    if catalog is not None and not source.is_table:
        for table in catalog.tables:
            named = ChangeSource("", table.schema, table.name, catalog.connector)
            for part in catalog.parts(table) if names.is_table(named, source.parts) else ():
                columns = part.columns if has_types else ()
                types[part.full_name] = text_types(catalog.connector, columns)
    tables = (*source.parts, *parts, *types)
    return feed_source(source.topic, tables, is_table=source.is_table, types=types)


def feed_source(
    feed: str, tables: tuple[str, ...], *, is_table: bool, types: Mapping[str, TextTypes] = {}
) -> SpecialTopic:
    """Return a source of changes. is_table: for a live table, which needs full names. types: by
    the full names of tables."""
    from aegis_cluster.cdc import names  # imported only if used
    from aegis_cluster.cdc.envelope import SNAPSHOT_OP, rows_in
    from aegis_cluster.cdc.events import ChangeSource

    @lru_cache(4096)
    def name_if_wanted(schema: str, table: str, connector: str) -> str | None:
        source = ChangeSource("", schema, table, connector)
        if not names.is_table(source, tables):
            return None
        return source.full_name if is_table else table

    def read(batch: MessageBatch) -> Iterator[Read]:
        for offset, key, value in zip(batch.offsets, batch.keys, batch.values, strict=True):
            if value is None:
                continue
            try:
                source, op = value["source"], value["op"]
                schema = source.get("schema") or ""
                if (
                    table := name_if_wanted(schema, source["table"], source["connector"])
                ) is not None:
                    change = {
                        "table": table,
                        "op": _OPERATIONS[op],
                        **rows_in(value, is_exact=True),
                    }
                    if own := types and types.get(f"{schema}.{table}" if schema else table):
                        for half in ("before", "after"):
                            change[half] = change[half] and with_types(change[half], own)
                    change.update(schema=schema, is_snapshot=op == SNAPSHOT_OP)
                    yield Read(offset, key, change, int(source["ts_ms"]))
            except (KeyError, TypeError, AttributeError, ValueError, OverflowError) as error:
                text = f"The record at offset {offset} of {batch.topic} is not a change: {error!r}."
                raise CorruptRecord(text, offset=offset) from error

    return SpecialTopic(feed, read, tables, is_feed=True, is_table=is_table)


def events(pattern: str = "*", *, store: EventStore | None = None) -> SpecialTopic:
    """Return a source for the events of an event store's streams.

    pattern: a stream's name, or the beginning of names and a `*`. store: the event store; needed if
    its topic is not `events`, or if its data is encrypted. The key is the stream. A value is a dict
    with `stream`, `version`, `event_type`, `event_id`, `data` and `metadata`. Event time is the
    event's time. Raises `Misuse`.
    """
    from aegis_cluster.event.codec import events_of
    from aegis_cluster.event.log import TOPIC
    from aegis_cluster.event.names import Filter

    wanted = Filter.of(pattern, None).wants_stream
    decode_all = events_of if store is None else store.decode_all

    def read(batch: MessageBatch) -> Iterator[Read]:
        for event in decode_all(batch.partition, batch.columns, wanted):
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

    return SpecialTopic(TOPIC if store is None else store.topic, read, (pattern,))
