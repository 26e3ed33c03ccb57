"""The kinds of operators in a topology, each with its options, as plain values."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.event.stream_source import EventDecoder
    from aegis_cluster.stream.aggregates import Aggregator
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.windows import WindowKind
    from aegis_cluster.wire.models.reading import Model


class Read(NamedTuple):
    """A record that a `SpecialTopic` has read, with the offset, key, value and event time for the
    processor."""

    offset: int
    key: Any
    value: Any
    time_ms: int


@dataclass(frozen=True, slots=True)
class SpecialTopic:
    """A topic whose records need conversion: a CDC change feed, or a store of events.

    read: converts a `MessageBatch` to records, in order, and may leave some out.
    parts: patterns of the tables or streams that it keeps.
    is_table: a live table reads it.
    events: decodes the events of a store; it is prepared before a start.
    """

    topic: str
    read: Callable[[Any], Iterable[Read]]
    parts: tuple[str, ...] = ("*",)
    is_feed: bool = False
    is_table: bool = False
    events: EventDecoder | None = None


@dataclass(frozen=True, slots=True)
class Source:
    """Reads topics.

    timestamp: the source of event time: a field, a function, or None for the message's timestamp.
    reader: converts the topics' batches if they are not plain messages.
    model: the type of its values.
    unit, zone: of the event times that are numbers, and of those without an offset.
    """

    topics: tuple[str, ...]
    timestamp: Any = None
    reader: SpecialTopic | None = None
    model: Model | None = None
    unit: str | None = None
    zone: str | None = None


@dataclass(frozen=True, slots=True)
class Call:
    """Calls a function for each record.

    apply: makes the output from the records and the function's results.
    with_key: the function gets key and value.
    is_sink: the topology ends here.
    key_field: for `key_by`, the name of the field, or "" for a function.
    with_record: here and in other specs, the operator needs the headers and windows of records.
    """

    function: Callable[..., Any]
    apply: Callable[[Columns, list[Any]], Columns]
    with_key: bool = False
    is_sink: bool = False
    key_field: str | None = None
    with_record: bool = False
    is_peek: bool = False


@dataclass(frozen=True, slots=True)
class FlatMap:
    """Replaces each value by any number of values."""

    function: Callable[..., Any]
    with_record: bool = False


@dataclass(frozen=True, slots=True)
class Process:
    """Calls `function` for each record and `on_timer` for each timer, with the key's state."""

    function: Callable[..., Any]
    on_timer: Callable[..., Any] | None
    with_record: bool = True


@dataclass(frozen=True, slots=True)
class WriteRows:
    """Writes rows to a database."""

    target: Any
    with_record: bool = False


@dataclass(frozen=True, slots=True)
class WriteTable:
    """Upserts and deletes the rows of a database's table. Its state has the unwritten changes.

    with_record: its records are results of windows, each of which gets a row.
    """

    target: TableSink
    with_record: bool = False


@dataclass(frozen=True, slots=True)
class MapBatches:
    """Replaces the values of a whole batch at a time.

    columns: the form of the function's argument and result: a `"list"` of values, a `"dict"` of
        lists by field, or an `"arrow"` table.
    """

    function: Callable[..., Any]
    columns: str = "list"


@dataclass(frozen=True, slots=True)
class PooledMap:
    """Replaces each value by a function that runs in other processes.

    processes: their number.
    """

    function: Callable[..., Any]
    processes: int


@dataclass(frozen=True, slots=True)
class Branch:
    """Sends each record to output n if condition n is the first that it satisfies, otherwise to the
    last output."""

    conditions: tuple[Callable[[Any], Any], ...]
    with_record: bool = False


@dataclass(frozen=True, slots=True)
class Merge:
    """Merges several streams, in the order in which their source records were read."""


@dataclass(frozen=True, slots=True)
class Repartition:
    """Sends records through a topic of the application, so that all records of a key are in one
    partition.

    Each input has its own output with its records.

    is_single: the topic has one partition, since a view needs all records in one task.
    as_text: one input has the keys of messages, so the other's 7 has to meet its "7".
    """

    is_single: bool = False
    as_text: bool = False


@dataclass(frozen=True, slots=True)
class WindowAggregate:
    """Aggregates windows. Output 0 has a result for each window of each key, and output 1 the
    records that came too late. Output 2 has early results: each time event time has advanced by
    `early_ms`, those of the windows that have changed.

    aggregate: an `Aggregator`, or a function of the window's values.
    limit: the most values of one window, if they are stored one by one.

    """

    window: WindowKind
    grace_ms: int
    aggregate: Aggregator | Callable[..., Any]
    limit: int
    early_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RunningAggregate:
    """Outputs the aggregate of a key after each of its records.

    ttl_ms: a key's aggregate is deleted once the key had no record for this time, in event time.
    """

    aggregate: Aggregator
    ttl_ms: int | None = None


@dataclass(frozen=True, slots=True)
class TableOf:
    """Keeps the latest value of each key; None deletes it.

    ttl_ms: a key is also deleted once it had no record for this time, in event time.
    """

    ttl_ms: int | None = None


@dataclass(frozen=True, slots=True)
class StreamJoin:
    """Joins records of the same key whose times differ by at most `within_ms`. Output 1 has late
    records."""

    within_ms: int
    grace_ms: int
    function: Callable[[Any, Any], Any]
    how: str
    limit: int


@dataclass(frozen=True, slots=True)
class TableLookup:
    """Joins each record of input 0 with the value that the table of input 1 had for its key when
    the record was stored.

    load_first: the table's topics are read to their ends at a start.
    wait_ms: how long a record without a row waits for one; None: the application has not chosen.
    """

    function: Callable[[Any, Any], Any]
    how: str
    load_first: bool = False
    wait_ms: int | None = None


@dataclass(frozen=True, slots=True)
class TableJoin:
    """Joins two tables into one, which changes when either of them does."""

    function: Callable[[Any, Any], Any]
    how: str


@dataclass(frozen=True, slots=True)
class Sink:
    """Sends results to a topic."""

    topic: str
    with_record: bool = False


STATEFUL = (WindowAggregate, RunningAggregate, TableOf, StreamJoin, TableLookup, TableJoin)
