"""Gathers the SQL views that a command is given, from a file and from their database."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cdc.configuration import source_at
from aegis_cluster.errors import ConfigError, SourceError
from aegis_cluster.query.calls import require
from aegis_cluster.schemas.catalog import POSTGRES

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.stream import StreamProcessor, Table
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.views.definitions import ViewDefinition, ViewIndex


OTHER_DIALECT: Final = "If the query is in the SQL of DuckDB, give --dialect duckdb."


class KeptView(NamedTuple):
    """A view that is materialized in a table.

    query: refers to materialized views by name, and inlines the other views that it reads.
    whole_query: inlines all of them.
    family: the names of its own and of all views that it reads, in lower case.
    """

    name: str
    query: str
    whole_query: str
    definition: ViewDefinition
    dialect: str
    family: frozenset[str]

    @property
    def indexes(self) -> Sequence[ViewIndex]:
        return self.definition.indexes

    @property
    def unique_columns(self) -> list[tuple[str, ...]]:
        return [index.unique_columns for index in self.indexes if index.unique_columns]


@dataclass(frozen=True)
class GivenViews:
    """The arguments that say which views there are.

    existing: the names of views in the source.
    dialect: whose SQL the queries are in: "source" (the source database) or "duckdb". None: the
        first, except for the views in `in_duckdb`.
    min_intervals: by the name of a view, and by "" for all others.
    in_duckdb: the names of the views that are stored in DuckDB's dialect, in lower case.
    """

    file: Path | None
    source: str
    existing: Sequence[str] = ()
    dialect: str | None = None
    min_intervals: Mapping[str, Seconds] = field(default_factory=dict)
    replica: str | None = None
    in_duckdb: frozenset[str] = frozenset()

    def __str__(self) -> str:
        return str(self.file or "views")

    def application_id(self, name: str | None) -> str:
        return name or (self.file.stem if self.file else "views")

    def keeping_dialects(
        self, stored: Deployment, feed: str, refresh: Seconds | None
    ) -> GivenViews:
        """Return these views with the dialects in which they are stored. Raises `ConfigError`."""
        views = [step for step in stored.steps if step.is_view]
        if self.dialect is not None:
            return self
        unknown = {step.shape for step in views if not step.dialect}
        earlier = self._dialect_of(unknown, feed, refresh) if unknown else ""
        names = (step.name.lower() for step in views if (step.dialect or earlier) == "duckdb")
        return replace(self, in_duckdb=frozenset(names))

    def _dialect_of(self, shapes: set[str], feed: str, refresh: Seconds | None) -> str:
        """Release 0.7 stores only a hash of each query, in the one dialect of its command."""
        from aegis_cluster.stream import StreamProcessor

        for dialect in ("duckdb", "source"):
            given = replace(self, dialect=dialect)
            processor = StreamProcessor(None, "views")
            with suppress(ConfigError):
                for view in given.read():
                    given.add(view, processor, feed, refresh)
            if any(node.shape in shapes for node in processor.builder.nodes):
                return dialect
        raise ConfigError(
            f"All views of {self} were edited since release 0.7 has run them, so their dialect is"
            " not known. Give --dialect source if they had that option, and otherwise --dialect"
            " duckdb. Later starts remember it.",
            key="dialect",
        )

    def read(self) -> list[KeptView]:
        """Return the views, each after those that it reads. Raises `ConfigError`, and for existing
        views the errors of their source."""
        if self.dialect is not None or not self.in_duckdb:
            return self._read(self.dialect or "source")
        views = self._read("duckdb")
        # Views that read each other have one dialect.
        names = self.in_duckdb
        for _ in views:
            names = names.union(*(view.family for view in views if view.family & names))
        kept = [view for view in views if view.family & names]
        if len(kept) == len(views):
            return views
        return [*kept, *(view for view in self._read("source") if not view.family & names)]

    def _read(self, dialect: str) -> list[KeptView]:
        require("duckdb", *["sqlglot"] * (dialect == "source"))
        from aegis_cluster.stream.views.definitions import Definitions
        from aegis_cluster.stream.views.dialects.source_query import session_class

        source_at(self.source)
        connector = session_class(self.source).connector if dialect == "source" else POSTGRES
        views = self._in_file(connector, dialect) if self.file else []
        if self.existing:
            views = [*self._in_source(), *views]
        definitions = Definitions(views, connector)
        # A plain view needs no table if it is there for others. mysqldump has only plain ones.
        are_plain = not any(view.is_materialized for view in views)
        read = {other for view in views for other in definitions.read_by(view)}
        wanted = [view for view in views if view.is_materialized or are_plain or view not in read]
        kept = [view for view in definitions.in_order(wanted) if view in wanted]
        names = [view.name.name.lower() for view in kept]
        unique = [view for view in kept if names.count(view.name.name.lower()) == 1]
        titles = {
            view: view.name.name if view in unique else "_".join(filter(None, view.name))
            for view in kept
        }
        return [
            KeptView(
                titles[view],
                definitions.whole_query(view, [other for other in unique if other is not view]),
                definitions.whole_query(view),
                view,
                dialect,
                frozenset(titles[v].lower() for v in definitions.in_order([view]) if v in titles),
            )
            for view in kept
        ]

    def _in_source(self) -> list[ViewDefinition]:
        from aegis_cluster.stream.views import replaced_views
        from aegis_cluster.stream.views.dialects.source_query import session_at

        with session_at(self.source) as session:
            if session.connector == POSTGRES:
                return replaced_views.definitions(self.source, session, self.existing)
            return session.definitions(self.existing)

    def _in_file(self, connector: str, dialect: str) -> list[ViewDefinition]:
        from aegis_cluster.stream.views.files import definitions_in

        assert self.file is not None
        lowers_names = (dialect, connector) == ("source", POSTGRES)
        try:
            text = self.file.read_text(encoding="utf-8-sig")
            return definitions_in(text, connector, lowers_names=lowers_names)
        except OSError as error:
            raise ConfigError(f"{self.file} cannot be read: {error.strerror}.") from error
        except UnicodeDecodeError as error:
            raise ConfigError(f"{self.file} is not in UTF-8; save it that way.") from error
        except ConfigError as error:
            raise ConfigError(f"{self.file}: {error}") from error

    def _key_of(self, view: KeptView) -> tuple[str, ...] | None:
        """Return the columns of a unique index, unless that would allow several nulls in them."""
        from aegis_cluster.stream.views.dialects.source_query import session_at

        if view.dialect != "source" or not view.unique_columns:
            return next(iter(view.unique_columns), None)
        with session_at(self.source) as session:
            try:
                with session.translating_errors():
                    outline = session.outline(view.whole_query)
            except SourceError:  # adding the view reports that
                return None
        names = {column.name for column in outline.columns}
        for columns in view.unique_columns:
            is_grouped = bool(outline.key) and {*outline.key} <= {*columns}
            if is_grouped or {*columns} & names <= outline.not_null:
                return columns
        return None

    def add(
        self, view: KeptView, processor: StreamProcessor, feed: str, refresh: Seconds | None
    ) -> Table:
        """Add a view to a processor, which reads its tables from the CDC topic `feed`. Raises as
        `StreamProcessor.sql` does.
        """
        from aegis_cluster.stream.views.statements import within

        is_of_source = view.dialect == "source"
        is_limited = is_of_source or self.dialect is not None
        interval, replica = (
            (self.min_intervals.get(""), self.replica) if is_limited else (None, None)
        )
        database = source_at(self.source).name
        try:
            return processor.sql(
                view.query if is_of_source else within(view.name, view.query, database, feed),
                name=view.name,
                feed=feed,
                key=self._key_of(view),
                refresh=refresh,
                dialect=view.dialect,
                source=self.source if is_of_source else None,
                min_interval=self.min_intervals.get(view.name, interval),
                replica=replica,
            )
        except ConfigError as error:
            if self.dialect is None and is_of_source and error.details.get("key") == "sql":
                error.add_note(OTHER_DIALECT)
            raise
