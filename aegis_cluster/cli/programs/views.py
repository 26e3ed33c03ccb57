"""The program of `aegis view run`: a connector of its own, and a processor with the views."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.failure import unlogged
from aegis_cluster.cdc import engine as capturing
from aegis_cluster.cdc.configuration import ConnectorConfig, source_at
from aegis_cluster.cli.programs.connector import ShownCapture
from aegis_cluster.cli.programs.processor import ShownProcessor
from aegis_cluster.cli.runner.program import Program
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import ConfigError
from aegis_cluster.query.calls import require
from aegis_cluster.stream import StreamProcessor, TableSink
from aegis_cluster.stream.runtime import membership
from aegis_cluster.stream.tables.specs import CapturedTable

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.runner.program import Host

RETENTION: Final = "7d"
"""After a longer stop, the tables are read again."""


class ViewsProgram(Program):
    """Runs the views of a file. source, into: addresses of databases."""

    def __init__(
        self, file: Path, source: str, into: str, application_id: str, refresh: Seconds | None
    ) -> None:
        super().__init__(str(file))
        self.files = [file]
        self._file = file
        self._source = source
        self._into = into
        self._refresh = refresh
        self._application_id = application_id
        self._feed = f"{application_id}-source"
        """Its own, since another feed would lose the tables that no view names."""

    def load(self) -> None:
        require("duckdb")
        self._processor = StreamProcessor(None, self._application_id)
        for name, query in self._queries().items():
            view = self._processor.sql(query, name=name, feed=self._feed, refresh=self._refresh)
            view.sink(TableSink(self._into, name))
        specs = (node.spec for node in self._processor.topology.nodes)
        tables = [spec.table for spec in specs if isinstance(spec, CapturedTable)]
        source = source_at(self._source, name=self._feed, tables=tables)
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
        capture = capturing.CDCEngine(engine, config.source, topic=config.topic)
        views = ShownProcessor(self._processor, until_end=False, closes_windows=False)
        with unlogged(capturing.log), unlogged(membership.LOG):
            await host.serve(engine, [ShownCapture(capture, config), views])
