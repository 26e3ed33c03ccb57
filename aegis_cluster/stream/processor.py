"""Builds topologies with `StreamProcessor` and its streams, windows and tables.

Each call adds a node and returns its output. Nothing runs before `start()`. Wrong arguments are
refused at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, Unpack

from aegis_cluster.basics import arguments
from aegis_cluster.basics.guesses import guesses
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.outdated import refuse_line, removed_option
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.limits import STREAM_WINDOW_VALUES_MAX
from aegis_cluster.query.calls import check_types, require
from aegis_cluster.stream import describe
from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.admin.deploy import planned
from aegis_cluster.stream.admin.planner import ProcessorPlanner
from aegis_cluster.stream.aggregates import Aggregator, Reduce, aggregator_of, needs_time
from aegis_cluster.stream.builder import TopologyBuilder, check_name, escaped
from aegis_cluster.stream.common.columns import Columns, check_form
from aegis_cluster.stream.common.message_keys import as_message_key
from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.stream.common.pool import check_pooled
from aegis_cluster.stream.database import DatabaseSink
from aegis_cluster.stream.deployments.deployment import has_message_keys, writer_of
from aegis_cluster.stream.event_time import time_reader
from aegis_cluster.stream.node_specs import SpecialTopic
from aegis_cluster.stream.other_sources import changes, feed_source, messages
from aegis_cluster.stream.running import ProcessorService, start
from aegis_cluster.stream.settings import ProcessorOptions, ProcessorSettings
from aegis_cluster.stream.sinks.table_sink import TableSink, step_name, with_windows
from aegis_cluster.stream.tables import keys, specs
from aegis_cluster.stream.tables.planner import topics_before, with_repartitions
from aegis_cluster.stream.topology import Node, NodeOutput, Topology, changes_keys, has_text_keys
from aegis_cluster.stream.windows import Session, span_ms, window_kind
from aegis_cluster.wire.models.kinds import field_getter
from aegis_cluster.wire.models.reading import model_of

if TYPE_CHECKING:
    import os

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.deployments.plan import Plan
    from aegis_cluster.stream.event_time import ProcessingTime
    from aegis_cluster.stream.keyed_state import State, Timer
    from aegis_cluster.stream.record import Record
    from aegis_cluster.stream.running import Running
    from aegis_cluster.stream.stores.changelog import Progress
    from aegis_cluster.stream.windows import WindowKind

    Timestamp = str | Callable[[Any], Any] | ProcessingTime | None
    TimeUnit = Literal["s", "ms", "us", "ns"]
    Convert = Callable[..., Any] | Mapping[int, Callable[..., Any]] | None


class StreamProcessor(BackgroundPart):
    """An application that reads and writes topics. Processes with the same `application_id` share
    its work.

    engine: may be left out, as in `StreamProcessor("counts")`. The processor then uses that of the
        command or the `Background` that runs it.
    settings: the fields of `ProcessorSettings`, as keywords.
    """

    def __init__(
        self,
        engine: StreamingEngine | str | None = None,
        application_id: str = "",
        **settings: Unpack[ProcessorOptions],
    ) -> None:
        if isinstance(engine, str) and not application_id:
            application_id = engine
            engine = None
        if engine is not None:
            arguments.engine(engine, "StreamProcessor", ", or leave it out")
        assert not isinstance(engine, str)
        check_name("application_id", application_id)
        self.engine = engine
        self.application_id = application_id
        self.settings = ProcessorSettings.of(dict(settings))
        self.builder = TopologyBuilder()
        """Has the steps. It is for this package, and may change with any release."""

    if not TYPE_CHECKING:  # otherwise type checkers would accept every name
        __getattr__ = guesses(
            run="start(engine), or `aegis stream run MODULE`",
            dataframe="source(topic)",
            stream="source(topic)",
        )

    def __repr__(self) -> str:
        return f"<StreamProcessor {self.application_id}>"

    @property
    def topology(self) -> Topology:
        """The topology as built so far. Raises `Misuse` if there is no source."""
        if not self.builder.nodes:
            raise Misuse("This processor has no source yet; begin with processor.source(topic).")
        return Topology(self.application_id, tuple(self.builder.nodes))

    @property
    def dead_letter_topic(self) -> str:
        """The topic for records at which a step failed, with `on_error="dead_letter"`."""
        return self.settings.dead_letter_topic(self.application_id)

    def source(
        self,
        topics: str | Sequence[str] | SpecialTopic,
        timestamp: Timestamp = None,
        *,
        unit: TimeUnit | None = None,
        zone: str | None = None,
        type: Any = None,
        name: str | None = None,
    ) -> Stream:
        """Read the records of one or several topics, the changes of a database (`changes("shop",
        "users")`) or the events of an event store (`events("account-*")`).

        timestamp: the event time: the name of a field, or a function of the value, that gives a
            number since 1970, a `datetime`, or the text of either; None: the message's
            timestamp; `PROCESSING_TIME`: the clock. All sources of a topic in one processor use the
            same event time.
        unit: of such numbers. By default seconds, and a number that looks like a date or like
            milliseconds is refused.
        zone: of times without an offset, such as `"Europe/Berlin"`. By default they are refused.
        type: as in `engine.subscribe`; a record that does not fit is a failure of this step, for
            `on_error`.

        Raises `ConfigError`, and `Misuse` for a type that cannot be read.
        """
        special = topics if isinstance(topics, SpecialTopic) else None
        given: Any = topics if special is None else special.topic
        several = (given,) if isinstance(given, str) else given
        listed = tuple(several) if isinstance(several, Iterable) else ()
        if not listed or not all(isinstance(topic, str) and topic for topic in listed):
            raise ConfigError(f"source({topics!r}): name a topic, or several.", key="source")
        if special is not None and type is not None:
            raise ConfigError(
                "Cannot use type= with changes or events. Convert them in a map().",
                key="type",
            )
        model = None if type is None else model_of(type)
        time_reader(timestamp, unit, zone)
        self.builder.check_one_time(listed, timestamp, unit, zone)
        port = self.builder.add(
            "source", spec.Source(listed, timestamp, special, model, unit, zone), (), name
        )
        return Stream(self, port, frozenset(listed), is_rekeyed=False)

    def table(
        self,
        topic: str | SpecialTopic,
        timestamp: Timestamp = None,
        *,
        unit: TimeUnit | None = None,
        zone: str | None = None,
        type: Any = None,
        ttl: Seconds | None = None,
        name: str | None = None,
        missing_ok: bool = False,
        convert: Convert = None,
    ) -> Table:
        """Read a topic as a table, with the latest value of each key; None deletes a key.

        unit, zone, type: see `source`.
        ttl, convert: see `to_table`.

        `table(changes("shop", "orders"))` has the rows of a captured table, as dicts. The key is
        the value of the primary key, or a tuple. Its default name is `shop.orders`. `start` refuses
        a table or a column that the database does not have.

        missing_ok: allow that, since a later migration creates it; the table is empty until then.
        """
        if not (isinstance(topic, SpecialTopic) and topic.is_feed):
            if missing_ok:
                raise invalid_option(
                    "missing_ok", missing_ok, "False, except for changes(feed, table)"
                )
            source = self.source(topic, timestamp, unit=unit, zone=zone, type=type)
            return source.to_table(ttl=ttl, name=name, convert=convert)
        options = {
            "timestamp": timestamp,
            "unit": unit,
            "zone": zone,
            "type": type,
            "ttl": ttl,
            "convert": convert,
        }
        for option, value in options.items():
            if value is not None:
                raise invalid_option(
                    option, value, "None, since a captured table equals the database's"
                )
        return self._captured(topic, name, missing_ok=bool(missing_ok))

    def _captured(self, source: SpecialTopic, name: str | None, *, missing_ok: bool) -> Table:
        feed = source.topic
        (table, *others) = source.parts
        if others or {*table} & {*"*?"} or not (table and feed and isinstance(feed, str)):
            raise invalid_option(
                "table", [feed, *source.parts], 'one table: changes("shop", "orders")'
            )
        step_spec = specs.CapturedTable(detail=table, feed=feed, table=table, missing_ok=missing_ok)
        reader = feed_source(feed, (table,), is_table=True)
        return _LiveTable(
            self, self.builder.table(step_spec, reader, name or escaped(f"{feed}.{table}"))
        )

    def _view_source(self, source: specs.ViewSource, view: specs.View) -> _LiveTable:
        if source.table:
            return _live(
                self._captured(changes(*source), None, missing_ok=source.table == specs.NO_TABLE)
            )
        name = escaped(f"{source.topic}.messages")
        reader = messages(source.topic, view.decoder_of(source.topic))
        return _LiveTable(self, self.builder.table(spec.TableOf(), reader, name))

    def sql(
        self,
        query: str,
        *,
        name: str,
        feed: str | None = None,
        key: str | Sequence[str] | None = None,
        refresh: Seconds | None = None,
        types: Mapping[str, str] | None = None,
        dialect: str | None = None,
        source: str | os.PathLike[str] | None = None,
        min_interval: Seconds | None = None,
        replica: str | None = None,
        store: object = None,
    ) -> Table:
        """Return a table that stays equal to the result of a query. Its rows are dicts. It needs
        the extra `sql`.

        query: a `SELECT` over captured tables such as `shop.orders`, over topics and event stores,
            and over the views that this processor has got before, by their names.
        name: that of the view, by which `engine.sql` reads it too.
        feed: that of the tables which the query names without one. It then reads no topics.
        key: the columns that identify its rows. By default those of `GROUP BY` or `DISTINCT ON`,
            if it selects them all. Otherwise, or with `()`, rows get a key of their own, `_row`.
        refresh: how often `now()` and `current_date` move on. In DuckDB's dialect, a query that
            uses them needs it; in the source's, the default is a minute.
        types: those of the fields of topics, as in `engine.sql`.
        dialect: `"source"` for the SQL and the answer of the database with the tables; `"duckdb"`
            for DuckDB's. By default the first if there is a `source`, and otherwise the second,
            unless the database is known to give another answer: then `start` refuses a new view.
        source: that database: `postgresql://…`, `mysql://…` or a SQLite file. This call asks it
            about the query. By default, `feed` is the database's name.
        min_interval: while that database computes the view, the shortest time between two queries.
        replica: a standby of that database, if it is PostgreSQL, which then runs these queries.
        store: the application's `EventStore`, if it reads one that has upcasters.

        Raises `ConfigError`, and `SourceUnavailable` if `source` does not answer. In DuckDB's
        dialect, columns are checked by `start`.
        """
        check_name("name", name)
        if not isinstance(query, str):
            raise invalid_option("query", query, "a SELECT, as text")
        if feed is not None:
            check_name("feed", feed)
        names = None if key is None else keys.columns_in("key", key)
        refresh_ms = None if refresh is None else span_ms(refresh, "refresh")
        check_types(types)
        if dialect not in (None, "source", "duckdb"):
            raise invalid_option("dialect", dialect, '"source" or "duckdb"')
        if dialect is None and source is not None:
            dialect = "source"
        require("duckdb", *["sqlglot"] * (dialect == "source"))
        from aegis_cluster.stream.views.dialects.choice import view_in_dialect
        from aegis_cluster.stream.views.event_stores import with_store

        interval_ms = 0 if min_interval is None else span_ms(min_interval, "min_interval")
        earlier = {
            node.name: node.spec for node in self.builder.nodes if isinstance(node.spec, specs.View)
        }
        view = view_in_dialect(
            dialect, source, name, query, earlier,
            feed=feed, key=names, refresh_ms=refresh_ms, types=types or {},
        )  # fmt: skip
        if min_interval is not None or replica is not None:
            if view.origin is None:
                text = f"View {name}: min_interval and replica need source=, and its dialect."
                raise ConfigError(text, key="dialect")
            view.origin.limit_load(interval_ms, replica)
        view = with_store(name, view, store, earlier)
        tables = [self._view_source(source, view) for source in view.sources]
        view = replace(view, inputs=tuple(table.input for table in tables))
        port = self.builder.add("view", view, tuple(table.port for table in tables), name)
        return _LiveTable(self, port, view.key or (specs.GENERATED_KEY,))

    def describe(self, style: str = "text") -> str:
        """Return the topology as text, or as a diagram for Mermaid (`style="mermaid"`)."""
        return describe.described(with_repartitions(self.topology, {}), style)

    async def start(
        self,
        engine: StreamingEngine | None = None,
        *,
        on_restore: Callable[[str, Progress], object] | None = None,
    ) -> Running:
        """Join the application's consumer group, and process records until `stop`.

        engine: replaces the processor's own.
        on_restore: is called with the name of a task and the progress of restoring its state, also
            before this returns.

        Raises `TopicNotFound` for a source or sink that does not exist, `TopologyChanged` if the
        steps do not fit the state (see `plan`), `ConfigError`, `RequestTimeout`, `Misuse` without
        an engine.
        """
        end_dry_run_at(self)
        return await start(self.topology, self.settings, self._chosen(engine), on_restore)

    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this processor."""
        return ProcessorService(self.application_id, self._start_on)

    def _planners(self) -> Sequence[Planner]:
        """Return the object by which `aegis plan` checks this processor."""
        return [ProcessorPlanner(self.topology, self.settings)]

    async def _start_on(self, engine: StreamingEngine) -> Running:
        """Not `start`, which blocks in a subclass."""
        end_dry_run_at(self)
        return await start(self.topology, self.settings, engine)

    async def plan(self, engine: StreamingEngine | None = None) -> Plan:
        """Return which state `start` would keep, fill and drop, or why it would be rejected. This
        changes nothing, and workers may be running."""
        return await planned(self._chosen(engine), self.topology, self.settings)

    def _chosen(self, engine: StreamingEngine | None) -> StreamingEngine:
        chosen = self.engine if engine is None else engine
        if chosen is None:
            raise Misuse(
                "This processor has no engine. Give one to this call, or run the processor with"
                " `aegis stream run MODULE`."
            )
        arguments.engine(chosen, "StreamProcessor")
        return chosen


@dataclass(frozen=True)
class Stream:
    """The records of one output of a step, with key, value and event time. Each call adds a step.

    Functions may be plain or async. They get the value, and may change it in place. A result is
    copied when it is returned or yielded.

    name: identifies the step's state, so that it is found again when other steps are added. A step
        without a name is identified by its place in the topology.
    with_record: the function gets a `Record` instead, which also has the key, event time, headers
        and window.
    convert: a function that converts each stored value of the step, once, when it is first
        deployed. For later conversions, a dict of functions by version: `{1: first, 2: second}`.
    """

    processor: StreamProcessor
    port: NodeOutput
    sources: frozenset[str]
    """The topics from which its records come, since the last repartition."""
    is_rekeyed: bool
    """Whether records of one key may be in several partitions."""

    # ---- one record after the other

    if not TYPE_CHECKING:  # otherwise type checkers would accept every name
        __getattr__ = guesses(
            group_by="key_by(field)",
            count="aggregate(Count())",
            sum="aggregate(Sum(field))",
            print="sink(print, with_record=True)",
            to_topic="sink(topic)",
            apply="map(function)",
            tumbling_window="window(size, grace=…)",
        )

    def filter(
        self, function: Callable[[Any], Any], *, with_record: bool = False, name: str | None = None
    ) -> Stream:
        """Keep only the values for which the function returns true."""
        return self._call("filter", function, Columns.chosen, name, with_record=with_record)

    def map(
        self,
        function: Callable[..., Any],
        *,
        with_key: bool = False,
        with_record: bool = False,
        processes: int | None = None,
        name: str | None = None,
    ) -> Stream:
        """Replace each value by the result of the function.

        with_key: the function gets key and value.
        processes: runs a slow function in this number of other processes. It has to be a function
            of a module, and gets the value only. Each process imports the application's file, which
            therefore has to end with a guard, or `start` raises `Misuse`:

            if __name__ == "__main__":
                asyncio.run(main())

        Raises `ConfigError`.
        """
        if processes is not None:
            check_pooled(_callable("map", function), processes)
            if with_key or with_record:
                raise ConfigError(
                    "Cannot pass the key or the record to a function in other processes. Leave"
                    " out with_key= and with_record=, or processes=.",
                    key="with_key",
                )
            return _step(self, "map", spec.PooledMap(function, processes), name)
        return self._call(
            "map", function, Columns.with_values, name, with_key=with_key, with_record=with_record
        )

    def flat_map(
        self,
        function: Callable[[Any], Iterable[Any]],
        *,
        with_record: bool = False,
        name: str | None = None,
    ) -> Stream:
        """Replace each value by any number of values, which the function returns."""
        step_spec = spec.FlatMap(_callable("flat_map", function), with_record)
        return _step(self, "flat_map", step_spec, name)

    def peek(
        self,
        function: Callable[..., Any],
        *,
        with_key: bool = False,
        with_record: bool = False,
        name: str | None = None,
    ) -> Stream:
        """Call the function for each record, and pass the records on."""
        return self._call(
            "peek", function, _unchanged, name, with_key=with_key, with_record=with_record
        )

    def map_batches(
        self,
        function: Callable[[Any], Any],
        *,
        columns: Literal["list", "dict", "arrow"] = "list",
        name: str | None = None,
    ) -> Stream:
        """Replace values as `map` does, but faster. The function gets the values of a whole batch,
        and returns the same number of values.

        columns: the form of the values: a `"list"`, a `"dict"` of lists by field, or `"arrow"`, a
            `pyarrow.Table`. The function returns the same form.

        Raises `ConfigError`.
        """
        check_form(columns)
        step_spec = spec.MapBatches(_callable("map_batches", function), columns)
        return _step(self, "map_batches", step_spec, name)

    @removed_option("equal_numbers", "equal numbers are always one key")
    def key_by(
        self,
        key: str | Callable[[Any], Any],
        *,
        with_record: bool = False,
        name: str | None = None,
    ) -> Stream:
        """Give records another key: the name of a field, or a function of the value.

        A key is text, bytes, a number, a tuple of these, or None. A UUID counts as its text, and
        the member of an enumeration as its value.

        Before the next step that keeps state, the records go through a repartition topic, which
        brings records of one key into one partition. Equal numbers, such as 17 and 17.0, are one
        key.
        """
        function = field_getter(key) if isinstance(key, str) else _callable("key_by", key)
        field, with_record = (key, False) if isinstance(key, str) else ("", with_record)
        step_spec = spec.Call(function, Columns.with_keys, key_field=field, with_record=with_record)
        return replace(_step(self, "key_by", step_spec, name), is_rekeyed=True)

    def branch(
        self, *conditions: Callable[[Any], Any], with_record: bool = False, name: str | None = None
    ) -> list[Stream]:
        """Split the stream. Returns one stream for each condition, with the values for which it is
        the first that is true, and a last stream with all other values."""
        if not conditions:
            raise ConfigError("branch() got no condition. Give at least one.", key="branch")
        for condition in conditions:
            _callable("branch", condition)
        port = self.processor.builder.add(
            "branch", spec.Branch(conditions, with_record), (self.port,), name
        )
        return [_at(self, NodeOutput(port.node, output)) for output in range(len(conditions) + 1)]

    def merge(self, *others: Stream, name: str | None = None) -> Stream:
        """Return one stream with the records of several."""
        streams = (self, *others)
        _same_processor(self, others)
        ports = tuple(stream.port for stream in streams)
        port = self.processor.builder.add("merge", spec.Merge(), ports, name)
        sources = frozenset().union(*(stream.sources for stream in streams))
        is_rekeyed = any(stream.is_rekeyed for stream in streams)
        return Stream(self.processor, port, sources, is_rekeyed=is_rekeyed)

    # ---- state

    def process(
        self,
        function: Callable[[Record, State], Any],
        *,
        on_timer: Callable[[Timer, State], Any] | None = None,
        name: str | None = None,
        convert: Convert = None,
    ) -> Stream:
        """Call `function(record, state)` for each record, with the `State` of its key, and
        `on_timer(timer, state)` when the watermark reaches a timer.

        Both yield their results, or return a list or None. Results have the key and the time of
        the record or timer.
        """
        on_timer = None if on_timer is None else _callable("on_timer", on_timer)
        step_spec = spec.Process(_callable("process", function), on_timer)
        return _step(_together(self), "process", step_spec, name, convert)

    def window(
        self,
        size: Seconds | WindowKind,
        grace: Seconds | None = None,
        *,
        limit: int = STREAM_WINDOW_VALUES_MAX,
    ) -> WindowedStream:
        """Group the records of each key into windows over event time. A duration means tumbling
        windows in UTC; `Tumbling` has a `zone` for local days.

        The result of a window is sent once, when the event-time watermark has passed its end plus
        `grace`; later records go to the `late` stream, or to the topic `<application_id>.late`.

        grace: how far records may be out of order. It is required, except with `PROCESSING_TIME`.
        limit: the most values of one window, if they are stored one by one; more raise
            `WindowTooLarge`.

        Raises `ConfigError`.
        """
        kind = window_kind(size)
        grace_ms = _grace_ms("window", grace, self)
        if limit < 1:
            raise invalid_option("limit", limit, "1 or more")
        return WindowedStream(self, kind, grace_ms, limit)

    def aggregate(
        self,
        aggregate: Aggregator | type[Aggregator] | Mapping[str, Any],
        *,
        ttl: Seconds | None = None,
        name: str | None = None,
        convert: Convert = None,
    ) -> Stream:
        """Return, for each record, the aggregate of all values of its key so far, without windows.

        ttl: delete the aggregate of a key that had no record for this time, in event time.
        """
        aggregator = aggregator_of(aggregate)
        if not isinstance(aggregator, Aggregator):
            raise invalid_option(
                "aggregate", aggregate, "an aggregate such as Count(), without a window()"
            )
        step_spec = spec.RunningAggregate(aggregator, _ttl_ms(ttl))
        return _step(_together(self), "aggregate", step_spec, name, convert)

    def to_table(
        self, *, ttl: Seconds | None = None, name: str | None = None, convert: Convert = None
    ) -> Table:
        """Return a table with the latest value of each key; None deletes a key.

        ttl: delete a key that had no record for this time, in event time.
        """
        self.processor.builder.accept_deletions(self.port)
        stream = _step(_together(self), "table", spec.TableOf(_ttl_ms(ttl)), name, convert)
        return Table(stream)

    def join(
        self,
        other: Stream | Table,
        function: Callable[[Any, Any], Any],
        *,
        within: Seconds | None = None,
        grace: Seconds | None = None,
        how: Literal["inner", "left", "outer"] = "inner",
        load_first: bool = False,
        wait: Seconds | None = None,
        name: str | None = None,
        limit: int = STREAM_WINDOW_VALUES_MAX,
        convert: Convert = None,
    ) -> Stream:
        """Join records of the same key by `function(value, other_value)`.

        With a stream: all pairs whose times differ by at most `within`. With `how="left"` a record
        of this stream that has found no partner is joined with None once it can find none; with
        `"outer"`, a record of either stream. With a table: each record of this stream with the row
        that its key had when the record was stored; with `how="left"` also if there was none.
        A record that was stored before the table's rows of the first start gets its key's first
        row.

        grace: for a stream, as in `window`.
        load_first: for a table: at each start, read it to its end before any record is joined.
        wait: for a table: how long after its storing a record without a row waits for one. By
            default it does not, except for 5 s within one feed that has several partitions.
        limit: the most records of one key that may wait for partners in each stream.
        convert: gets each stored value and its side, `"left"` or `"right"`.
        """
        _callable("join", function)
        wait_ms = None if wait is None else span_ms(wait, "wait", least=0)
        if isinstance(other, Table):
            if within is not None:
                raise ConfigError(
                    "Cannot use within= in a join with a table. Leave it out.", key="within"
                )
            _check_how(how, "inner", "left")
            _same_processor(self, (other.changes,))
            return self._looked_up(other.changes, function, how, load_first, wait_ms, name, convert)
        _same_processor(self, (other,))
        if load_first or wait is not None:
            raise ConfigError(
                "Cannot use load_first= or wait= in a join of two streams. Join with a table.",
                key="wait",
            )
        if within is None:
            raise ConfigError(
                "Cannot join two streams without a time limit. Give within=.", key="within"
            )
        _check_how(how, "inner", "left", "outer")
        within_ms = span_ms(within, "within", least=0)
        grace_ms = _grace_ms("join", grace, self, other)
        step_spec = spec.StreamJoin(within_ms, grace_ms, function, how, limit)
        return _joined("join", step_spec, self, other, name, convert)

    # ---- ends

    def sink(
        self,
        target: str | Callable[..., Any] | DatabaseSink | TableSink,
        *,
        with_key: bool = False,
        with_record: bool = False,
        headers: bool = False,
        name: str | None = None,
    ) -> StreamProcessor:
        """Send the records to an existing topic, a `TableSink`, a `DatabaseSink`, or a function,
        which gets each value (with_key: key and value). After a crash, the last two may get records
        again. Returns the processor, which can then be started.

        with_record: the function, or the `row` of the `DatabaseSink`, gets a `Record`.
        headers: the topic's messages get the headers of their records.
        """
        step_spec: Any
        if headers is not False and (headers is not True or not isinstance(target, str)):
            raise invalid_option("headers", headers, "False, or True for a topic")
        if with_record and isinstance(target, str | TableSink):
            raise invalid_option(
                "with_record", True, "False, except for a function or a DatabaseSink"
            )
        if isinstance(target, TableSink):
            return self._sink_table(target, name)
        if isinstance(target, str) and target:
            step_spec = spec.Sink(target, headers)
        elif isinstance(target, DatabaseSink):
            step_spec = spec.WriteRows(target, with_record)
        elif callable(target):
            _check_arguments(with_key, with_record)
            step_spec = spec.Call(
                target, _unchanged, with_key, is_sink=True, with_record=with_record
            )
        else:
            allowed = "the name of a topic, a function, a TableSink or a DatabaseSink"
            raise invalid_option("sink", target, allowed)
        self.processor.builder.add("sink", step_spec, (self.port,), name)
        return self.processor

    # ---- inside

    def _looked_up(
        self,
        rows: Stream,
        function: Callable[[Any, Any], Any],
        how: str,
        load_first: bool,
        wait_ms: int | None,
        name: str | None,
        convert: Convert,
    ) -> Stream:
        topology = self.processor.topology
        if load_first and topics_before(topology, rows.port) <= topics_before(topology, self.port):
            raise ConfigError(
                "The table cannot be loaded first, since the records come from the same topic. Let"
                " them wait for their rows with wait=.",
                key="load_first",
            )
        # Only records that pass a repartition topic carry the log append times on which the timeout
        # is based.
        records = replace(self, is_rekeyed=True) if wait_ms else self
        lookup = spec.TableLookup(function, how, bool(load_first), wait_ms)
        return _joined("lookup", lookup, records, rows, name, convert)

    def _sink_table(self, target: TableSink, name: str | None) -> StreamProcessor:
        nodes = self.processor.builder.nodes
        others = [node.spec.target for node in nodes if isinstance(node.spec, spec.WriteTable)]
        if any((t.address, t.table) == (target.address, target.table) for t in others):
            raise ConfigError(f"Two sinks write to {target.table!r}; merge() them.", key="sink")
        if not name and all(node.name != step_name(target) for node in nodes):
            name = step_name(target)
        if is_windowed := _has_windows(nodes, self.port):
            target = with_windows(target)
        return _step(_together(self), "sink", spec.WriteTable(target, is_windowed), name).processor

    def _call(
        self,
        kind: str,
        function: Callable[..., Any],
        apply: Callable[[Columns, list[Any]], Columns],
        name: str | None,
        *,
        with_key: bool = False,
        with_record: bool = False,
    ) -> Stream:
        _check_arguments(with_key, with_record)
        step_spec = spec.Call(
            _callable(kind, function),
            apply,
            with_key,
            with_record=with_record,
            is_peek=kind == "peek",
        )
        return _step(self, kind, step_spec, name)


@dataclass(frozen=True)
class WindowedStream:
    """A stream that is divided into windows, for `aggregate` or `reduce`."""

    stream: Stream
    kind: WindowKind
    grace_ms: int
    limit: int

    if not TYPE_CHECKING:  # otherwise type checkers would accept every name
        __getattr__ = guesses(
            count="aggregate(Count())", sum="aggregate(Sum(field))", agg="aggregate(…)"
        )

    def aggregate(
        self,
        aggregate: Any,
        *,
        late: Callable[[Stream], object] | None = None,
        early: Callable[[Stream], object] | None = None,
        every: Seconds | None = None,
        name: str | None = None,
        convert: Convert = None,
    ) -> Stream:
        """Return one result for each window of each key: from a function of the window's values (a
        `Window`, in event-time order), or from an incremental aggregate: `Count()`,
        `Sum("amount")`, `Avg`, `Min`, `Max`, `First`, `Last`, `Collect`, an `Aggregator` of your
        own, or a dict of them.

        late: gets the stream of records that came after their window's result, for example
            `late=lambda stream: stream.sink("late")`; without it these records go to the topic
            `<application_id>.late`.
        early: gets the stream of preliminary results, sent for each changed window whenever event
            time has advanced by `every`.
        convert: see `Stream`. It gets the state of each open window; of sessions, sliding windows
            and those with a function, each stored value.

        The event time of a result is the last millisecond of its window.

        Raises `ConfigError`.
        """
        if (early is None) != (every is None):
            raise ConfigError(
                "Got only one of early= and every=. Give both, or neither.", key="early"
            )
        early_ms = None if every is None else span_ms(every, "every")
        aggregator = aggregator_of(aggregate)
        step_spec = spec.WindowAggregate(self.kind, self.grace_ms, aggregator, self.limit, early_ms)
        results = _step(_together(self.stream), "window", step_spec, name, convert)
        if late is not None:
            call_sync(discard_result, late, _at(results, NodeOutput(results.port.node, 1)))
        if early is not None:
            call_sync(discard_result, early, _at(results, NodeOutput(results.port.node, 2)))
        return results

    def reduce(
        self,
        combine: Callable[[Any, Any], Any],
        *,
        late: Callable[[Stream], object] | None = None,
        name: str | None = None,
        convert: Convert = None,
    ) -> Stream:
        """Return one result for each window of each key: `combine(result, value)` for each value
        after the first."""
        _callable("reduce", combine)
        return self.aggregate(Reduce(combine), late=late, name=name, convert=convert)


@dataclass(frozen=True)
class Table:
    """The latest value of each key. `changes` is the stream of its changes."""

    changes: Stream

    @property
    def key_names(self) -> tuple[str, ...]:
        """The fields by which it was grouped, if it was."""
        return ()

    def filter(
        self, function: Callable[..., Any], *, with_key: bool = False, name: str | None = None
    ) -> Table:
        """Return the rows for which the function returns true.

        with_key: it gets key and row.
        """
        return _live(self).transformed("filter", function, with_key, name)

    def map(
        self, function: Callable[..., Any], *, with_key: bool = False, name: str | None = None
    ) -> Table:
        """Replace each row by the result of the function, under the same key; None leaves it out.

        with_key: it gets key and row.
        """
        return _live(self).transformed("map", function, with_key, name)

    def group_by(self, *by: keys.By | Sequence[keys.By], with_key: bool = False) -> GroupedTable:
        """Group the rows by fields, or by functions of the row (with_key: of key and row). Several
        of them give a tuple. A field may be one by which this table was grouped itself.

        As in SQL, nulls form one group, and so do 1 and 1.0.
        """
        return GroupedTable(
            self, keys.fields_in("group_by", by[0] if len(by) == 1 else by), with_key
        )

    def join(
        self,
        other: Table,
        function: Callable[[Any, Any], Any],
        *,
        on: keys.By | Sequence[keys.By] | None = None,
        how: Literal["inner", "left", "outer"] = "inner",
        name: str | None = None,
    ) -> Table:
        """Return a table with `function(value, other_value)` for each key that both tables have.
        With `how="left"`: each key of this table; `"outer"`: each key of either. Missing values are
        None.

        on: join by a foreign key instead: a field of this table, a function of its row, or several
            for a composite key, in the order of its columns. The result has the keys of this table.
            A null matches nothing.
        """
        if not callable(function):
            raise invalid_option("join", function, "a function")
        arguments.instance(other, Table, "The other table", "give one of this processor")
        _check_how(how, "inner", "left", *(["outer"] if on is None else []))
        if on is not None or _LiveTable in (type(self), type(other)):
            return _live(self).joined(_live(other), function, on, how, name)
        _same_processor(self.changes, (other.changes,))
        step_spec = spec.TableJoin(function, how)
        return Table(_joined("join", step_spec, self.changes, other.changes, name))

    def sink(
        self,
        target: str | Callable[..., Any] | DatabaseSink | TableSink,
        *,
        with_key: bool = False,
        with_record: bool = False,
        headers: bool = False,
        name: str | None = None,
    ) -> StreamProcessor:
        """Send the changes, as `Stream.sink` does. The value of a deleted key is None."""
        if isinstance(target, TableSink):
            changes = self._changes_for(name or step_name(target))
            target = replace(target, key=target.key or self.key_names)
        else:
            changes = self._changes_for(name or target)
        return changes.sink(
            target, with_key=with_key, with_record=with_record, headers=headers, name=name
        )

    def _changes_for(self, sink: object) -> Stream:
        return self.changes


class _LiveTable(Table):
    """The rows of a step, after the filters and maps that the next step will run."""

    def __init__(
        self,
        processor: StreamProcessor,
        port: NodeOutput,
        key_names: tuple[str, ...] = (),
        given: specs.Input | None = None,
        *,
        has_message_keys: bool = False,
    ) -> None:
        self.processor = processor
        self.port = port
        self._key_names = key_names
        self.input = given or specs.Input(processor.builder.nodes[port.node].name)
        self.has_message_keys = has_message_keys

    # Those of `Table` read `changes`, which adds a step.
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<Table {self.input.lineage}>"

    @property
    def key_names(self) -> tuple[str, ...]:
        return self._key_names

    @cached_property
    def changes(self) -> Stream:  # built on demand, since it keeps state
        return self._changes_for(None)

    def _changes_for(self, sink: object) -> Stream:
        """Add the step that sends changes. It has the name of its sink, if that has one, so that
        it still knows what it has sent when a deployment replaces the table."""
        nodes = self.processor.builder.nodes
        step_spec = specs.TableOutput((self.input,))
        name = f"{sink}/output" if isinstance(sink, str) else f"{self.input.lineage}/changes"
        name += "+" * sum(node.name.startswith(name) for node in nodes)
        nodes.append(Node(len(nodes), name, step_spec, (self.port,), is_named=True))
        return Stream(
            self.processor, NodeOutput(len(nodes) - 1), frozenset([name]), is_rekeyed=False
        )

    def _with(self, port: NodeOutput, given: specs.Input | None, *, is_text: bool) -> _LiveTable:
        return _LiveTable(self.processor, port, self._key_names, given, has_message_keys=is_text)

    def transformed(self, kind: str, function: Any, with_key: bool, name: str | None) -> Table:
        if not callable(function):
            raise invalid_option(kind, function, "a function")
        check_name("name", name or kind)
        transforms = *self.input.transforms, specs.Transform(function, kind == "filter", with_key)
        given = specs.Input(f"{self.input.lineage}.{name or kind}", transforms)
        return self._with(self.port, given, is_text=self.has_message_keys)

    def joined(
        self, other: _LiveTable, function: Any, on: Any, how: str, name: str | None
    ) -> Table:
        if other.processor is not self.processor:
            raise Misuse("These tables belong to different processors; use one processor.table.")
        is_text = other.has_message_keys or (on is None and self.has_message_keys)
        match = as_message_key if is_text else canonical_key
        left = self.input._replace(match=match)
        detail = how
        fields: tuple[keys.By, ...] = ()
        if on is not None:
            fields = keys.fields_in("on", on)
            is_text = self.has_message_keys
            left = self.input._replace(route=keys.route_reader(fields, self._key_names, match))
            detail = f"{how} on {keys.described(fields)}"
        inputs = left, other.input._replace(match=match)
        step_spec = specs.LiveJoin(inputs, detail, function=function, how=how, by=fields)
        port = self.processor.builder.add("join", step_spec, (self.port, other.port), name)
        return self._with(port, None, is_text=is_text)


@dataclass(frozen=True)
class GroupedTable:
    """A table that is divided into groups, for `aggregate`."""

    _table: Table
    _by: tuple[keys.By, ...]
    _with_key: bool

    def aggregate(
        self,
        aggregate: Aggregator | type[Aggregator] | Mapping[str, Any],
        *,
        name: str | None = None,
    ) -> Table:
        """Return a table with the aggregate of each group: `Count`, `Sum`, `Avg`, `Min`, `Max`, an
        `Aggregator` of your own, or a dict of them. A group without rows is deleted.

        As in SQL, the built-in ones ignore nulls, and all but `Count` give None without a value.
        """
        aggregator = aggregator_of(aggregate)
        table = _live(self._table)
        by = self._by
        if not isinstance(aggregator, Aggregator):
            raise invalid_option(
                "aggregate", aggregate, "an aggregate such as Count(), or a dict of them"
            )
        if needs_time(aggregator):
            raise ConfigError(
                "The rows of a table have no order. Give First, Last and Collect an order_by=.",
                key="order_by",
            )
        route = keys.route_reader(by, table.key_names, with_key=self._with_key)
        detail = f"by {keys.described(by)} with {aggregator.form}"
        inputs = (table.input._replace(route=route),)
        step_spec = specs.GroupBy(inputs, detail, aggregate=aggregator, by=by)
        port = table.processor.builder.add("aggregate", step_spec, (table.port,), name)
        names = tuple(field for field in by if isinstance(field, str))
        return _LiveTable(table.processor, port, names if names == by else ())


def _step(
    stream: Stream, kind: str, step_spec: Any, name: str | None, convert: Convert = None
) -> Stream:
    builder = stream.processor.builder
    return _at(stream, builder.add(kind, step_spec, (stream.port,), name, convert))


def _at(stream: Stream, port: NodeOutput) -> Stream:
    return Stream(stream.processor, port, stream.sources, is_rekeyed=stream.is_rekeyed)


def _together(stream: Stream) -> Stream:
    """Return the stream with all records of a key in one partition."""
    if not stream.is_rekeyed and len(stream.sources) == 1:
        return stream
    return _repartitioned(stream)[0]


def _callable(what: str, function: Any) -> Any:
    if not callable(function):
        raise invalid_option(what, function, "a function")
    return function


def _same_processor(stream: Stream, others: Iterable[Stream]) -> None:
    for other in others:
        arguments.instance(other, Stream, "The other stream", "give one of this processor")
    if any(other.processor is not stream.processor for other in others):
        raise Misuse("These streams belong to different processors; use one processor.source.")


def _live(table: Table) -> _LiveTable:
    """Return a table in the form from which live tables are derived."""
    if isinstance(table, _LiveTable):
        return table
    stream = table.changes
    is_text = _are_texts(stream.processor.topology, stream.port)
    return _LiveTable(stream.processor, stream.port, has_message_keys=is_text)


def _repartitioned(*streams: Stream) -> list[Stream]:
    """Return the streams after a common repartition topic, with equal keys in one partition."""
    processor = streams[0].processor
    ports = tuple(stream.port for stream in streams)
    # The number counts repartitions only, so other steps do not change the topic's name. A
    # deployment may choose another one: see `stored_names`.
    number = 1 + sum(isinstance(node.spec, spec.Repartition) for node in processor.builder.nodes)
    as_text = len({_are_texts(processor.topology, port) for port in ports}) > 1
    port = processor.builder.add("keys", spec.Repartition(as_text=as_text), ports, f"keys-{number}")
    topic = processor.topology.repartition_topic(processor.builder.nodes[port.node])
    return [
        Stream(processor, NodeOutput(port.node, output), frozenset({topic}), is_rekeyed=False)
        for output in range(len(streams))
    ]


def _are_texts(topology: Topology, port: NodeOutput) -> bool:
    """Whether the keys at a port are those of messages, or a join has made them such."""
    node = writer_of(topology, port)
    while node.inputs and not changes_keys(node):
        if has_text_keys(topology, node) and not isinstance(node.spec, spec.TableLookup):
            return True
        node = writer_of(topology, node.inputs[0])
    return has_message_keys(topology, port)


def _joined(
    kind: str,
    step_spec: Any,
    left: Stream,
    right: Stream,
    name: str | None,
    convert: Convert = None,
) -> Stream:
    """Add a step that joins two streams. The same tasks have to read both, and a task reads one
    partition, so two topics have to become one."""
    if len(left.sources | right.sources) != 1 or left.is_rekeyed or right.is_rekeyed:
        left, right = _repartitioned(left, right)
    ports = left.port, right.port
    return _at(left, left.processor.builder.add(kind, step_spec, ports, name, convert))


def _has_windows(nodes: Sequence[Node], port: NodeOutput) -> bool:
    """Whether the records at a port are results of windows, with the keys that they had there."""
    ports = {port}
    has_windows = False
    for node in reversed(nodes[: port.node + 1]):
        outputs = {output for number, output in ports if number == node.number}
        if isinstance(node.spec, spec.WindowAggregate):
            has_windows |= bool(outputs - {1})
            if 2 in outputs and isinstance(node.spec.window, Session):
                raise ConfigError(
                    "Sessions grow and merge, so their early results would leave outdated rows in"
                    " a TableSink. Call to_table() before it, which keeps each key's last result.",
                    key="sink",
                )
        elif outputs and not (node.is_stateful or changes_keys(node)):
            ports.update(node.inputs)
    return has_windows


def _unchanged(batch: Columns, _results: list[Any]) -> Columns:
    return batch


def _check_arguments(with_key: bool, with_record: bool) -> None:
    if with_key and with_record:
        raise ConfigError("Leave with_key= out: a Record has the key.", key="with_key")


def _ttl_ms(ttl: Seconds | None) -> int | None:
    return None if ttl is None else span_ms(ttl, "ttl")


def _grace_ms(call: str, grace: Seconds | None, *streams: Stream) -> int:
    if grace is not None:
        return span_ms(grace, "grace", least=0)
    topology = streams[0].processor.topology
    if not all(topics_before(topology, each.port) <= topology.by_clock for each in streams):
        refuse_line(
            f'Give {call}() a grace, such as grace="5s": how far a record may be behind later ones.'
            " grace=0 is right for records that come in the order of their times.",
            "grace",
        )
    return 0


def _check_how(how: str, *allowed: str) -> None:
    if how not in allowed:
        raise invalid_option("how", how, ", ".join(map(repr, allowed)))
