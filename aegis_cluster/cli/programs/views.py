"""The program of `aegis view run`: a connector of its own, and a processor with the views."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

from aegis_cluster.basics.concurrency.failure import unlogged
from aegis_cluster.basics.concurrency.tasks import meanwhile
from aegis_cluster.cdc import engine as capturing
from aegis_cluster.cdc.configuration import ConnectorConfig, source_at
from aegis_cluster.cdc.source import NEW_FEED
from aegis_cluster.cli.output.bars import Meter
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.programs.connector import LOOK_S, ShownCapture
from aegis_cluster.cli.programs.processor import ShownProcessor
from aegis_cluster.cli.runner.program import Program
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.databases.address import Address
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.query.calls import require
from aegis_cluster.removal.view_tables import drop_removed_views
from aegis_cluster.stream import StreamProcessor, TableSink
from aegis_cluster.stream.runtime import membership
from aegis_cluster.stream.tables.specs import CapturedTable
from aegis_cluster.stream.topology import WriteTable

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.runner.program import Host

RETENTION: Final = "7d"
"""After a longer stop, the tables are read again."""


def feed_of(application_id: str) -> str:
    """Views have their own feed, since another one would lose the tables that no view names."""
    return f"{application_id}-source"


class ViewsProgram(Program):
    """Runs the views of a file.

    source, into: addresses of databases.
    skip: the ids of bad changes to continue without.
    """

    def __init__(
        self,
        file: Path,
        source: str,
        into: str,
        application_id: str,
        *,
        refresh: Seconds | None,
        memory: str | None,
        skip: Sequence[str],
        on_error: Literal["stop", "skip", "dead_letter"] = "stop",
    ) -> None:
        super().__init__(str(file))
        self.files = [file]
        self._file = file
        self._source = source
        self._into = into
        self._refresh = refresh
        self._memory = memory
        self._skip = skip
        self._on_error = on_error
        self._application_id = application_id
        self._shared: list[str] = []
        """The views that have the name of a table of the source."""
        self._feed = feed_of(application_id)

    def load(self) -> None:
        require("duckdb")
        self._processor = StreamProcessor(
            None, self._application_id, view_memory=self._memory, on_error=self._on_error
        )
        queries = self._queries()
        for name, query in queries.items():
            view = self._processor.sql(query, name=name, feed=self._feed, refresh=self._refresh)
            view.sink(TableSink(self._into, name, migrate=True))
        specs = (node.spec for node in self._processor.topology.nodes)
        tables = [spec.table for spec in specs if isinstance(spec, CapturedTable)]
        read = {table.lower().removeprefix("public.") for table in tables}
        self._shared = [name for name in queries if name.lower() in read]
        if self._shared and _is_same_database(self._source, self._into):
            raise ConfigError(
                f"{self._file}: view {self._shared[0]} would write into the source's own table"
                f" {self._shared[0]}. Give the view another name."
            )
        # Views need only the current rows, so no lost change matters once these are read again.
        source = source_at(
            self._source, name=self._feed, tables=tables, descendants=True, on_lost_slot="snapshot"
        )
        self._config = ConnectorConfig(source, TopicConfig(retention=RETENTION), {})

    def _queries(self) -> dict[str, str]:
        from aegis_cluster.stream.views.files import views_in
        from aegis_cluster.stream.views.statements import within

        try:
            views = views_in(self._file.read_text(encoding="utf-8-sig"))
        except OSError as error:
            raise ConfigError(f"{self._file} cannot be read: {error.strerror}.") from error
        except UnicodeDecodeError as error:
            raise ConfigError(f"{self._file} is not in UTF-8; save it that way.") from error
        except ConfigError as error:
            raise ConfigError(f"{self._file}: {error}") from error
        database = source_at(self._source).name
        return {name: within(name, query, database, self._feed) for name, query in views.items()}

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        config = self._config
        capture = capturing.CDCEngine(engine, config.source, topic=config.topic, skip=self._skip)
        views = ShownViews(self._processor, capture)
        try:
            with unlogged(capturing.log), unlogged(membership.LOG):
                await host.serve(engine, [ShownCapture(capture, config), views])
        except AegisError as error:
            if capture.first_start is not None and views.is_rejected:
                await capture.first_start.undo(with_records=True)
            if advice := self._advice_for(str(error)):
                error.add_note(advice)
            raise

    def _advice_for(self, error: str) -> str:
        """Errors name the settings of connectors and processors; say what this command has."""
        if NEW_FEED in error:
            words = ["view", "reset", str(self._file), "--name", self._application_id]
            return (
                "Here, that is --name. To keep the name and the tables, run"
                f" `aegis {shlex.join(words)} --source URL`, and start again."
            )
        if "skip = [" in error:
            return "Here, that is --skip ID. This command cannot leave out columns."
        if shared := [name for name in self._shared if f"Table {name} has rows" in error]:
            return (
                f"The views read a table {shared[0]}. If the target is the source's database, do"
                " not delete those rows: give the view another name."
            )
        if "on_error=" in error:
            return "Here, that is --on-error."
        if any(option in error for option in ("keep_rows=", "missing_ok=")):
            return "This command has no such option, so change the view or the table."
        return ""


def _is_same_database(source: str, into: str) -> bool:
    """Whether the addresses show that. Through a pooler, they do not."""
    one, other = Address.of(source), Address.of(into)
    if one is None or other is None:
        return False
    if one.is_postgres or other.is_postgres:
        return name_of(one) == name_of(other) and "search_path" not in into
    return os.path.realpath(one.place) == os.path.realpath(other.place)


class ShownViews(ShownProcessor):
    """Also shows how far the views' first load is."""

    def __init__(self, processor: StreamProcessor, capture: capturing.CDCEngine) -> None:
        super().__init__(processor, until_end=False, closes_windows=False)
        self.is_rejected = False
        self._capture = capture
        self._application_id = processor.application_id
        specs = (node.spec for node in processor.topology.nodes)
        self._sinks = [spec.target for spec in specs if isinstance(spec, WriteTable)]

    async def start(self, engine: StreamingEngine) -> None:
        try:
            await super().start(engine)
        except AegisError as error:
            self.is_rejected = not error.retriable
            raise
        work = self._show_load(engine), self._drop_removed_views()
        await self.block.enter_async_context(meanwhile(*work))

    async def _drop_removed_views(self) -> None:
        """Wait for a task, which a worker with the earlier views has to give up first."""
        while not self.running.stats.tasks or self.running.rebuilding:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        tables = [sink.table for sink in self._sinks]
        await drop_removed_views(self._sinks[0].address, self._application_id, tables)

    async def _show_load(self, engine: StreamingEngine) -> None:
        reading = Meter("reading a table", "rows")
        has_loaded = False
        with Meter("loading the views", "changes") as loading:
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
                await asyncio.sleep(LOOK_S)
