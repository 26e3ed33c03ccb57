"""The program of `aegis view run`: a connector of its own, and a processor with the views."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.background.discovery import FoundParts
from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.basics.concurrency.waiting import to_next_multiple
from aegis_cluster.cdc import PostgresSource, planners_of
from aegis_cluster.cdc import engine as capturing
from aegis_cluster.cdc.configuration import ConnectorConfig, source_at
from aegis_cluster.cdc.source import NEW_FEED_ADVICE
from aegis_cluster.cdc.source_thread import SourceThread
from aegis_cluster.cli.output.bars import ProgressLine
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.programs.connector import LOOK_S, ShownCapture
from aegis_cluster.cli.programs.processor import ShownProcessor
from aegis_cluster.cli.programs.view_indexes import create_indexes
from aegis_cluster.cli.programs.view_owner import FileOwner
from aegis_cluster.cli.programs.view_replacement import ViewReplacement
from aegis_cluster.cli.programs.view_signals import needs_of, plan_ahead
from aegis_cluster.cli.runner.program import Program
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.databases.address import Address
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import AegisError, ConfigError, SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.view_tables import drop_removed_views
from aegis_cluster.stream import StreamProcessor, TableSink
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.node_specs import WriteTable
from aegis_cluster.stream.runtime import membership
from aegis_cluster.stream.tables.specs import NO_TABLE, CapturedTable, View
from aegis_cluster.versions import READ_COLUMNS, supports_feature

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cdc.signals import SignalChoice
    from aegis_cluster.cli.programs.view_files import GivenViews
    from aegis_cluster.cli.runner.program import Host

RETENTION: Final = "7d"
"""After a longer stop, the tables are read again."""
BUFFER_SIZE: Final = 80_000
"""Lets a snapshot have larger chunks, each of which costs the nodes some milliseconds."""
OWED_WAIT_S = 30.0
PAUSE_S_MAX = 2.0
"""The part of `--freshness` for which changes wait in PostgreSQL, which also spares the nodes."""


def feed_of(application_id: str) -> str:
    """Views have their own feed, since another one would lose the tables that no view names."""
    return f"{application_id}-source"


async def with_stored_dialects(
    engine: StreamingEngine, given: GivenViews, application_id: str, refresh: Seconds | None
) -> GivenViews:
    stored = await Application(engine, application_id).deployment()
    return await asyncio.to_thread(given.keeping_dialects, stored, feed_of(application_id), refresh)


class ViewsProgram(Program):
    """Runs the views of a file.

    into: the address of their target.
    name: that of their application, if the command has been given one.
    skip: the ids of bad changes to continue without.
    replaces: the tables take the place of the existing materialized views.
    options: those of the processor.
    """

    def __init__(
        self,
        given: GivenViews,
        into: str,
        name: str | None,
        *,
        refresh: Seconds | None,
        skip: Sequence[str] = (),
        replaces: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(str(given))
        self.files = [given.file] if given.file else []
        self._given = given
        self._is_named = name is not None
        self._into = into
        self._refresh = refresh
        self._skip = skip
        self._replaces = replaces
        self._options = options
        self._application_id = given.application_id(name)
        self._shared: list[str] = []
        """The views that have the name of a table of the source."""
        self._feed = feed_of(self._application_id)

    def load(self) -> None:
        try:
            self._build(self._given)
        except (ConfigError, SourceError, SourceUnavailable) as error:
            if self._given.dialect is not None:
                raise
            try:  # the views may be stored in the other dialect, which only the cluster knows
                self._build(replace(self._given, dialect="duckdb"))
            except ConfigError:
                raise error from None

    async def _keep_dialects(self, engine: StreamingEngine) -> None:
        if self._given.dialect is None:
            given = await with_stored_dialects(
                engine, self._given, self._application_id, self._refresh
            )
            if given != self._built:
                await in_thread_to_end(partial(self._build, given))

    def _build(self, given: GivenViews) -> None:
        self._built: GivenViews | None = None
        options = self._options
        self._pause_s = 0.0
        freshness_s = arguments.seconds(options.get("view_freshness") or 0)
        if freshness_s > 0 and isinstance(source_at(self._given.source), PostgresSource):
            self._pause_s = min(freshness_s, PAUSE_S_MAX)
            options = options | {"view_freshness": freshness_s - self._pause_s or None}
        self._processor = StreamProcessor(None, self._application_id, on_edit="rebuild", **options)
        self._replacement = replacement = ViewReplacement.of(
            self._given, self._into, self._application_id, is_asked=self._replaces
        )
        self._views = (replacement.given if replacement else given).read()
        if replacement is not None:
            replacement.check(self._views, is_asked=self._replaces)
        if unknown := self._given.min_intervals.keys() - {"", *(v.name for v in self._views)}:
            raise ConfigError(
                f"--min-interval names {min(unknown)!r}, which is no view of {self._given}."
            )
        for view in self._views:
            table = given.add(view, self._processor, self._feed, self._refresh)
            into = replacement.address_of(view) if replacement else self._into
            table.sink(TableSink(into, view.name, migrate=True))
        specs = (node.spec for node in self._processor.topology.nodes)
        tables = [spec.table for spec in specs if isinstance(spec, CapturedTable)]
        read = {table.lower().removeprefix("public.") for table in tables}
        self._shared = [view.name for view in self._views if view.name.lower() in read]
        if self._shared and _is_same_database(self._given.source, self._into):
            raise ConfigError(
                f"{self._given}: view {self._shared[0]} would write into the source's own table"
                f" {self._shared[0]}. Give the view another name."
            )
        tables = [f"{table}*" if table == NO_TABLE else table for table in tables]
        # Views need only the current rows, so no lost change matters once these are read again.
        source = source_at(
            self._given.source,
            name=self._feed, tables=tables, descendants=True, on_lost_slot="snapshot",
        )  # fmt: skip
        assert isinstance(source, SourceThread)
        source.is_for_views = True
        self._config = ConnectorConfig(source, TopicConfig(retention=RETENTION), {})
        self._built = given

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        await self._keep_dialects(engine)
        config = self._config
        capture = capturing.CDCEngine(engine, config.source, topic=config.topic, skip=self._skip)
        capture.tuning = capturing.Tuning(self._pause_s, BUFFER_SIZE, await self._signals(engine))
        # The owner is the SQL file from which the application's views were last started.
        owner = FileOwner(engine, self._application_id, self._given.file)
        if not self._is_named:
            await owner.check([view.name for view in self._views])
        if self._replacement is not None:
            nodes = self._processor.topology.nodes
            specs = {node.name: node.spec for node in nodes if isinstance(node.spec, View)}
            await self._replacement.prepare(engine, self._views, specs)

        async def after_start() -> None:
            await owner.note()
            if self._replacement is None:
                await create_indexes(engine, self._application_id, self._views, self._into)
            else:
                await self._replacement.finish(engine, self._feed)

        views = ShownViews(self._processor, capture, after_start)
        try:
            with suppress_failure_logs(capturing.log), suppress_failure_logs(membership.LOG):
                await host.serve(engine, [ShownCapture(capture, config), views])
        except AegisError as error:
            if capture.first_start is not None and views.is_rejected:
                await capture.first_start.undo(with_records=True)
            if advice := self._advice_for(str(error)):
                error.add_note(advice)
            raise

    async def _signals(self, engine: StreamingEngine) -> SignalChoice:
        views = [node.spec for node in self._processor.topology.views]
        await in_thread_to_end(partial(plan_ahead, views, self._given.source, self._feed))
        may_narrow = supports_feature(READ_COLUMNS, engine.cluster.metadata.release)
        return partial(needs_of, views, may_narrow=may_narrow)

    async def find_parts(self, engine: StreamingEngine) -> FoundParts:
        await self._keep_dialects(engine)
        return FoundParts([*planners_of(self._config, engine), *self._processor._planners()])  # noqa: SLF001

    def _advice_for(self, error: str) -> str:
        """Errors name the settings of connectors and processors; say what this command has."""
        if NEW_FEED_ADVICE in error:
            words = ["view", "reset", str(self._given), "--name", self._application_id]
            return (
                "Here, that is --name. To keep the name and the tables, run"
                f" `aegis {shlex.join(words)} --source URL`, and start again."
            )
        if "has replaced this version" in error:
            return "Here, stop the commands that run the other version, and start again."
        if "skip = [" in error:
            return "Here, that is --skip ID. This command cannot leave out columns."
        if shared := [name for name in self._shared if f"Table {name} has rows" in error]:
            return (
                f"The views read a table {shared[0]}. If the target is the source's database, do"
                " not delete those rows: give the view another name."
            )
        if "key=" in error:
            return "Here, a view's key is its unique index in the file."
        if "on_error=" in error:
            return "Here, that is --on-error."
        if any(option in error for option in ("keep_rows=", "missing_ok=")):
            return "This command has no such option, so change the view or the table."
        return ""


def _is_same_database(source: str, into: str) -> bool:
    """Whether the addresses show that. Through a pooler, they do not."""
    first, other = Address.of(source), Address.of(into)
    if first is None or other is None:
        return False
    if first.is_postgres or other.is_postgres:
        return name_of(first) == name_of(other) and "search_path" not in into
    return os.path.realpath(first.place) == os.path.realpath(other.place)


class ShownViews(ShownProcessor):
    """Also shows how far the views' first load is.

    after_start: runs beside the views.
    """

    def __init__(
        self,
        processor: StreamProcessor,
        capture: capturing.CDCEngine,
        after_start: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        super().__init__(processor, until_end=False, closes_windows=False)
        self.is_rejected = False
        self._capture = capture
        self._after_start = after_start
        self._application_id = processor.application_id
        specs = (node.spec for node in processor.topology.nodes)
        self._sinks = [spec.target for spec in specs if isinstance(spec, WriteTable)]

    async def start(self, engine: StreamingEngine) -> None:
        await self._await_requested_rows(engine)
        try:
            await super().start(engine)
        except AegisError as error:
            self.is_rejected = not error.retriable
            raise
        work = self._show_load(engine), self._drop_removed_views(), self._after_start()
        await self.block.enter_async_context(background_tasks(*work))

    async def _await_requested_rows(self, engine: StreamingEngine) -> None:
        """A view in DuckDB's dialect would be refused a table that has given only signals."""
        connector = capturing.running_connector(engine, self._capture.feed)
        until = engine.cluster.now() + OWED_WAIT_S
        while connector and connector.signals.owed and engine.cluster.now() < until:  # noqa: ASYNC110
            await asyncio.sleep(to_next_multiple(LOOK_S))

    async def _drop_removed_views(self) -> None:
        """Wait for a task, which a worker with the earlier views has to give up first."""
        while not self.running.stats.tasks or self.running.rebuilding:  # noqa: ASYNC110
            await asyncio.sleep(to_next_multiple(LOOK_S))
        tables = [sink.table for sink in self._sinks]
        await drop_removed_views(self._sinks[0].address, self._application_id, tables)

    async def _show_load(self, engine: StreamingEngine) -> None:
        reading = ProgressLine("reading a table", "rows")
        has_loaded = False
        with ProgressLine("loading the views", "changes") as loading:
            while True:
                offsets = self.running.rebuilding
                if (snapshot := self._capture.progress()) is not None:
                    if not sys.stderr.isatty():  # where the connector has a bar
                        reading.show(snapshot.rows, snapshot.estimate or snapshot.rows)
                elif offsets:
                    with suppress(AegisError):  # the worker reports an outage
                        ends = await engine.offsets(self._capture.feed)
                        loading.show(sum(offsets.values()), ends[0].high_watermark)
                if has_loaded and not offsets and self.running.stats.tasks:
                    loading.hide()
                    note(f"{self._application_id} has computed its views, and writes their tables.")
                has_loaded = bool(offsets)
                await asyncio.sleep(to_next_multiple(LOOK_S))
