"""Defines what views need of a source database: to describe a query, and to answer it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.cdc.verify.holds import SnapshotPosition
    from aegis_cluster.errors import AegisError
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.stream.views.definitions import ViewDefinition


def unchanged(value: Any) -> Any:
    return value


ANY_TABLE: Final = "*"
ANY_COLUMN: Final = "*"


class ResultColumn(NamedTuple):
    """A column of the source's answer.

    declared: its type in PostgreSQL; empty if only its values have types.
    kind: its type in DuckDB, for the view's topic; empty likewise.
    read: converts what the driver returns, except for None.
    scale, may_be_null: as MySQL reports them.
    """

    name: str
    declared: str
    kind: str
    read: Callable[[Any], Any] = unchanged
    scale: int = 0
    may_be_null: bool = True


class ViewOutline(NamedTuple):
    """The inputs and the result of a query.

    tables: those that a feed can have, by the names that it knows them by.
    key: the columns that its rows are grouped by, if it returns them all.
    unfollowed: names something else that it reads, whose changes no feed reports.
    varying: names something by which it changes with the time alone.
    definitions: changes with the settings, and with the views, functions and policies that it uses.
    not_null: the columns that are known to have no nulls.
    polled: the names of all tables that it may read, also `ANY_TABLE`; none if it reads more.
    columns_read: each table and column that it may read, also `ANY_TABLE` and `ANY_COLUMN`. A
        table of which it only counts the rows has an empty name as its column.
    """

    tables: tuple[str, ...]
    columns: tuple[ResultColumn, ...]
    key: tuple[str, ...] = ()
    unfollowed: str = ""
    varying: str = ""
    definitions: Hashable = None
    not_null: frozenset[str] = frozenset()
    polled: frozenset[str] = frozenset()
    columns_read: frozenset[tuple[str, str]] = frozenset()


class CapturedInput(NamedTuple):
    """A table of a feed.

    path: its name for DuckDB, in SQL.
    """

    path: str
    table: CatalogTable


class Translation(NamedTuple):
    """A query in DuckDB's SQL.

    kinds: for the full name of each table, the columns that it reads, each with the type in which
        it wants the values; empty for their usual type.
    parsers: for the numbers of some results, what converts their values.
    unordered: the numbers of the results with lists whose order the query leaves open.
    """

    query: str
    kinds: Mapping[str, Mapping[str, str]]
    parsers: Mapping[int, Callable[[Any], Any]] = {}
    unordered: frozenset[int] = frozenset()


class SourceAnswer(NamedTuple):
    """The rows of a query, as the driver returns them."""

    columns: tuple[ResultColumn, ...]
    rows: Sequence[tuple[Any, ...]]


class SourceSession(ABC):
    """A connection with the settings that the database gives to any client. It changes nothing.

    Its methods block. Within `translating_errors`, they raise `SourceError` if the database refuses
    a query, and `SourceUnavailable` if it does not answer.
    """

    connector: ClassVar[str]
    title: str
    """The name of the database's program."""

    @abstractmethod
    def __init__(self, address: str) -> None: ...

    @abstractmethod
    def outline(self, query: str, feed: str = "") -> ViewOutline:
        """Describe a query without running it. Some tables can be captured only by one feed."""

    @abstractmethod
    def catalog(self, tables: Sequence[str]) -> Catalog:
        """Return a catalog as a connector of these tables would."""

    @abstractmethod
    def translate(self, query: str, inputs: Sequence[CapturedInput]) -> Translation:
        """Translate a query for DuckDB. Raises `Unsupported`, which names what is not on the
        allow-list."""

    def unordered_results(self, query: str, tables: Sequence[str]) -> frozenset[int]:
        """Return `Translation.unordered`; nothing for a query without a translation."""
        inputs = [CapturedInput(table.name, table) for table in self.catalog(tables).tables]
        try:
            return self.translate(query, inputs).unordered
        except Unsupported, RecursionError:
            return frozenset()

    @abstractmethod
    def definitions(self, names: Sequence[str]) -> list[ViewDefinition]:
        """Return existing views, and the materialized ones that they read, as plain ones."""

    @abstractmethod
    def begin(self, tables: Sequence[str]) -> frozenset[Hashable] | None:
        """Begin a read-only transaction with one snapshot. Returns the `writers` whose commits it
        may miss although the log has them; None if these are not known."""

    def log_position(self) -> Hashable:
        """Return a position in the log that is behind all commits so far."""
        raise NotImplementedError

    def has_replayed(self, position: Any) -> bool:
        """Whether this replica shows the commits up to a `log_position` of its primary. Raises
        `SourceError` if it is a replica of another database."""
        raise NotImplementedError

    def writers(self, tables: Sequence[str]) -> frozenset[Hashable] | None:
        """Return the open transactions that have written to these tables."""
        return frozenset()

    @abstractmethod
    def begin_at_cutoff(self, tables: Sequence[str]) -> SnapshotPosition:
        """As `begin`, and return the snapshot's position in the database's log."""

    @abstractmethod
    def answer(self, query: str) -> SourceAnswer:
        """Run a query in the open transaction, which stays usable if the query fails."""

    @abstractmethod
    def version(self) -> Hashable:
        """Return a value that changes with each commit of another session."""

    def write_counts(self, tables: Collection[str], ignored: Collection[str]) -> Hashable:
        """Return a value that changes some seconds after a commit to these tables, at the latest.

        ignored: those that `ANY_TABLE` leaves out.
        """
        return self.version()

    @abstractmethod
    def definitions_version(self) -> Hashable:
        """Return a value that changes whenever the outline of any query may have changed."""

    @abstractmethod
    def interrupt(self) -> None:
        """Cancel the running query. Another thread calls this."""

    @abstractmethod
    def close(self) -> None: ...

    @staticmethod
    @abstractmethod
    def explanation(error: Exception) -> AegisError | None:
        """Return the error to raise in the place of the driver's; None for any other."""

    @classmethod
    @contextmanager
    def translating_errors(cls) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if (explanation := cls.explanation(error)) is None:
                raise
            raise explanation from error
