"""Decides how a materialized view in the SQL dialect of its source database is maintained.

Either the source computes the view, or a translation of the query into DuckDB's SQL is maintained
incrementally.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.databases.address import Address
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import ONLY_SIGNALS
from aegis_cluster.stream.views.database import ViewError, bind_view
from aegis_cluster.stream.views.dialects.hiding import require_visible
from aegis_cluster.stream.views.dialects.macros import expanded_size
from aegis_cluster.stream.views.dialects.session import CapturedInput, ResultColumn, SourceSession
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.statements import view_of
from aegis_cluster.stream.views.syntax import Unsupported, quoted
from aegis_cluster.stream.views.values import InputColumn

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.views.definitions import ViewDefinition
    from aegis_cluster.stream.views.dialects.session import Translation, ViewOutline

REFRESH_MS: Final = 60_000
"""How often a view in its source's dialect reads the clock, unless it is given an interval."""
WORDS_MAX: Final = 40_000
"""DuckDB would take too long to plan each change of a larger translation."""
_OF_MYSQL: Final = re.compile(r"(mysql|mariadb)://")


def session_class(address: str) -> type[SourceSession]:
    """Return the class of sessions for an address. Raises `ConfigError`. Each database needs
    another library."""
    if _OF_MYSQL.match(address):
        from aegis_cluster.stream.views.dialects.mysql.session import MySQLSession

        return MySQLSession
    if (known := Address.of(address)) is None:
        raise ConfigError(
            "Cannot read the view's source=. Give sqlite:PATH, postgresql://… or mysql://….",
            key="source",
        )
    if known.is_postgres:
        from aegis_cluster.stream.views.dialects.postgres.session import PostgresSession

        return PostgresSession
    from aegis_cluster.stream.views.dialects.sqlite.session import SQLiteSession

    return SQLiteSession


@contextmanager
def session_at(address: str) -> Iterator[SourceSession]:
    """Connect to a database. Raises `SourceError`, `SourceUnavailable`, also from the block."""
    kind = session_class(address)
    with kind.translating_errors(), closing(kind(address)) as session:
        yield session


class ViewPlan(NamedTuple):
    """How a view is kept while its tables stay as they are.

    way: a description of the plan, for users.
    view: its translation; None if the source computes it.
    inputs: what the translation reads of each source.
    is_provisional: the source has not answered, so it is to be asked again.
    """

    way: str
    columns: Sequence[ResultColumn]
    view: View | None = None
    inputs: Sequence[TableInput] = ()
    is_provisional: bool = False


class SourceQuery:
    """The query of a view, which its source can run as it is.

    definition: that of the view, for later ones that read it.
    objection: why its translation is not to be used, if a verification has found a reason.
    outline: as of the last plan, with the tables that were captured at the start.
    confirmed: the last request of a waiter after which `observe` has seen the source.
    needed: by source, the columns that its translations have read; empty if it has had none.
    """

    def __init__(self, address: str, text: str, definition: ViewDefinition, feed: str) -> None:
        self._feed = feed
        self.address = address
        self.text = text
        self.definition = definition
        self.objection = ""
        self.confirmed = 0
        self.needed: dict[str, frozenset[str]] = {}
        self.min_interval_ms = 0
        self.replica: str | None = None
        with session_at(address) as session:
            self.title = session.title
            self.outline: ViewOutline = session.outline(text, feed)
        self._observed: object = _essentials(self.outline)
        self._known: tuple[object, ViewPlan] | None = None

    def limit_load(self, min_interval_ms: int, replica: str | None) -> None:
        """Say how often and where the source may compute the view. Raises `ConfigError`."""
        addresses = () if replica is None else map(Address.of, (self.address, replica))
        if not all(address and address.is_postgres for address in addresses):
            text = "Only PostgreSQL can compute views on a replica; give postgresql://… for both."
            raise ConfigError(text, key="replica")
        self.min_interval_ms = min_interval_ms
        self.replica = replica

    @property
    def premises(self) -> object:
        """All that a plan depends on, beside the feed's catalog."""
        return self.objection, self._observed

    @property
    def is_refused(self) -> bool:
        """Whether the source has rejected the query when it was last observed."""
        return isinstance(self._observed, str)

    def observe(self, session: SourceSession) -> None:
        """Update `premises`. Raises `SourceUnavailable`."""
        try:
            with session.translating_errors():
                self._observed = _essentials(session.outline(self.text, self._feed))
        except SourceUnavailable:
            raise
        except SourceError as error:
            self._observed = str(error)

    def plan(self, view: View, catalogs: Mapping[str, Catalog]) -> ViewPlan:
        """Ask the source, unless nothing has changed since the last call. Raises `ViewError`."""
        catalog = catalogs[view.feeds[0]]
        found = {
            source.table: _captured(catalog.with_rows, source.table) for source in view.sources
        }
        present = {name: _columns_with_rows(catalog, name) for name in found}
        hiding = [table for table in catalog.tables if table.hidden or table.is_filtered]
        inputs = found, present, hiding, self.premises
        if self._known is None or self._known[0] != inputs:
            try:
                with session_at(self.address) as session:
                    plan = self._plan(session, view, catalog, found)
            except SourceUnavailable:
                require_visible(self.outline, catalog, self._feed)
                way = f"it is checked once {self.title} answers"
                return ViewPlan(way, self.outline.columns, is_provisional=True)
            except SourceError as error:
                raise ViewError(str(error).rstrip(".")) from error
            read = {
                name: frozenset(column.name for column in given.columns if column.name)
                for name, given in zip(found, plan.inputs, strict=False)
            }
            self.needed = self.needed | {n: read[n] | self.needed.get(n, read[n]) for n in read}
            if any((there := present[n]) is None or not read[n] <= there for n in read):
                way = f"computed by {self.title}, until its feed has the rows of its tables"
                plan = ViewPlan(way, plan.columns)
            self._known = inputs, plan
        return self._known[1]

    def _plan(
        self,
        session: SourceSession,
        view: View,
        catalog: Catalog,
        found: Mapping[str, CatalogTable | None],
    ) -> ViewPlan:
        outline = session.outline(self.text, self._feed)
        require_visible(outline, catalog, self._feed)
        if lost := [name for name in view.key if name not in [c.name for c in outline.columns]]:
            raise ViewError(f"It has no column {lost[0]!r} for its key any more")
        captured = {_unqualified(name) for name, table in found.items() if table is not None}
        others = sorted(name for name in outline.tables if _unqualified(name) not in captured)
        unfollowed = outline.unfollowed or (others and f"{others[0]}, which its feed lacks") or ""
        self.outline = self.outline._replace(
            unfollowed=unfollowed, varying=outline.varying, polled=outline.polled
        )
        computed = f"computed by {self.title}"
        if unfollowed:
            way = f"{computed} at any change of the database, because of {unfollowed}"
            return ViewPlan(way, outline.columns)
        tables = [table for table in found.values() if table is not None]
        try:
            if self.objection or not outline.tables or len(tables) < len(view.sources):
                raise Unsupported(self.objection or "its lack of captured tables")
            if outline.varying and not view.refresh_ms:
                raise Unsupported(outline.varying)
            paths = (".".join(map(quoted, source.path)) for source in view.sources)
            translation = session.translate(
                self.text, [*map(CapturedInput, paths, tables, strict=False)]
            )
            return _translated(view, translation, catalog.connector, tables, outline.columns)
        except Unsupported as error:
            reason = str(error)
        except RecursionError:
            reason = "its deep nesting"
        return ViewPlan(f"{computed}, because of {reason}", outline.columns)


def _essentials(outline: ViewOutline) -> object:
    """Return what differs between two outlines only after a migration that concerns the query."""
    tables = frozenset(map(_unqualified, outline.tables))
    columns = tuple((column.name, column.declared) for column in outline.columns)
    reads = outline.unfollowed, outline.varying, outline.columns_read
    return tables, columns, reads, outline.definitions


def _unqualified(table: str) -> str:
    """A table of PostgreSQL's usual schema gets that in its name once another has the same."""
    return table.removeprefix("public.")


def _captured(catalog: Catalog, name: str) -> CatalogTable | None:
    """Return the table with a name, if the feed has all its rows with their keys, or signals."""
    found = catalog.named(name)
    if len(found) != 1 or not catalog.key_of(found[0]):
        return None
    parts = catalog.parts(found[0])
    is_whole = all(part.record_key and part.obstacle in ("", ONLY_SIGNALS) for part in parts)
    return found[0] if is_whole else None


def _columns_with_rows(catalog: Catalog, name: str) -> set[str] | None:
    """Return the columns that the feed has of a table; None unless it has its rows."""
    table = _captured(catalog, name)
    if table is None or any(part.obstacle for part in catalog.parts(table)):
        return None
    return {column.name for column in table.columns}


def _translated(
    view: View,
    translation: Translation,
    connector: str,
    tables: Sequence[CatalogTable],
    columns: Sequence[ResultColumn],
) -> ViewPlan:
    """Plan a translated query. Raises `Unsupported` unless DuckDB takes the translation."""
    inputs = [
        _input(connector, table, translation.kinds.get(table.full_name, {})) for table in tables
    ]
    if expanded_size(translation.query) > WORDS_MAX:
        raise Unsupported("the size of its expressions")
    read = ([column.name for column in each.columns] for each in inputs)
    for names in ([column.name for column in columns], *read):
        if len({*map(str.lower, names)}) < len(names):
            raise Unsupported("names that differ only in their case")
    try:
        name = view.queries[-1][0]
        spec = view_of(name, translation.query, {}, key=view.key, refresh_ms=view.refresh_ms)
        spec = replace(spec, sources=view.sources, parsers=tuple(translation.parsers.items()))
        results, way = bind_view(spec, tuple(each.columns for each in inputs))
    except (ConfigError, ViewError) as error:
        raise Unsupported(f"what DuckDB says of its translation ({error})") from error
    typed = [
        column._replace(declared=column.declared or result.declared)
        for column, result in zip(columns, results, strict=True)
    ]
    return ViewPlan(way, typed, spec, inputs)


def _input(connector: str, table: CatalogTable, kinds: Mapping[str, str]) -> TableInput:
    columns = tuple(
        InputColumn(column.name, kinds[column.name])
        if kinds[column.name]
        else InputColumn.of(connector, column).verbatim()
        for column in table.columns
        if column.name in kinds
    )
    return TableInput(columns or (InputColumn("", "BIGINT"),))
