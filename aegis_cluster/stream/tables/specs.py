"""Describes the steps of live tables as plain values, for the nodes of a topology.

A live table is maintained incrementally, usually from a feed. Its consistent points are the
transaction boundaries outside snapshots. A step's `shape` describes the settings on which its state
depends.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.stream.aggregates import Aggregator


GENERATED_KEY: Final = "_row"
"""The name of the key of a view that has no key among its columns."""
NO_TABLE: Final = "aegis_no_table"
"""The input of a view that reads no captured table, so that it still has a task."""


class Transform(NamedTuple):
    """A `filter` or `map` of a table. It runs within the next step, which can retry its rows."""

    function: Callable[..., Any]
    is_filter: bool
    with_key: bool


class Input(NamedTuple):
    """How a step takes the rows of one input.

    lineage: the names of the previous step and of the transforms.
    match: converts the key for a join.
    route: returns the foreign key or the group for a key and a row.
    is_routed: a `Route` has done all this; the record's key is the route, and its value has the
        row's key and the row.
    """

    lineage: str = ""
    transforms: tuple[Transform, ...] = ()
    match: Callable[[Any], Any] | None = None
    route: Callable[[Any, Any], Any] | None = None
    is_routed: bool = False


@dataclass(frozen=True, slots=True)
class TableSpec:
    """The base of these steps, which all keep state.

    detail: what else that state depends on.
    """

    is_automatic: ClassVar[bool] = True
    """Whether Aegis adds the step, and not the user. The state of such a step may be discarded
    although `StreamProcessor(drop=…)` does not name the step."""

    inputs: tuple[Input, ...] = (Input(),)
    detail: str = ""

    @property
    def shape(self) -> str:
        lineages = " and ".join(each.lineage for each in self.inputs if each.lineage)
        words = type(self).__name__, lineages and f"of {lineages}", self.detail
        return " ".join(filter(None, words))


@dataclass(frozen=True, slots=True, kw_only=True)
class CapturedTable(TableSpec):
    """Keeps the rows of a database's table, by primary key.

    missing_ok: the database need not have the table yet.
    """

    is_automatic: ClassVar[bool] = False
    feed: str
    table: str
    missing_ok: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveJoin(TableSpec):
    """Joins each row of input 0 with the row of input 1 whose key is its route, or its own key.

    by: the fields and functions of that route.
    """

    is_automatic: ClassVar[bool] = False
    function: Callable[[Any, Any], Any]
    how: str
    by: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupBy(TableSpec):
    """Aggregates the rows that have the same route.

    by: its fields and functions.
    """

    is_automatic: ClassVar[bool] = False
    aggregate: Aggregator
    by: tuple[Any, ...] = ()


class ViewSource(NamedTuple):
    """An input of a view: a table of a feed, or without one the messages of a topic."""

    topic: str
    table: str = ""

    @property
    def path(self) -> list[str]:
        """The input's name in the stored queries, which no view can have."""
        return [self.topic, self.table or "#messages"]


@dataclass(frozen=True, slots=True, kw_only=True)
class View(TableSpec):
    """Keeps the result of an SQL query.

    text: its query as it was given.
    queries: the name and the text of each view that it reads, in order, and lastly its own.
    sources: what each input has.
    names: all in the queries that may be columns, as they are spelled.
    has_star: whether they also take columns that they do not name.
    types: those that the user has declared for the fields of topics, by path.
    key: the columns of its key; none: it may have duplicates.
    refresh_ms: how often it reads the clock; None: it does not use it.
    origin: the `SourceQuery` of a view in its source's dialect, whose `queries` are not DuckDB's.
    has_dialect: whether its author has chosen one, so that it needs no warning.
    events: decodes the events of the application's store, if that was given.
    parsers: None, unless it is the translation of such a view; converters by column.
    """

    is_automatic: ClassVar[bool] = False
    text: str = ""
    queries: tuple[tuple[str, str], ...]
    sources: tuple[ViewSource, ...]
    names: frozenset[str]
    has_star: bool
    types: tuple[tuple[str, str], ...] = ()
    key: tuple[str, ...]
    refresh_ms: int | None = None
    origin: Any = field(default=None, compare=False, repr=False)
    has_dialect: bool = field(default=False, compare=False)
    events: Any = field(default=None, compare=False, repr=False)
    parsers: tuple[tuple[int, Callable[[Any], Any]], ...] | None = None

    @property
    def dialect(self) -> str:
        return "duckdb" if self.origin is None else "source"

    @property
    def feeds(self) -> list[str]:
        """The feeds whose tables the view reads."""
        return sorted({source.topic for source in self.sources if source.table})

    @property
    def topics(self) -> list[str]:
        """The topics whose messages the view reads."""
        return [source.topic for source in self.sources if not source.table]

    def decoder_of(self, topic: str) -> Any:
        """Return `events` if that is for this topic."""
        return self.events if self.events and self.events.topic == topic else None


class ViewInput(TableSpec):
    """Keeps the rows of an input in the task of its view."""


class TableOutput(TableSpec):
    """Sends the changed rows of a table at each consistent point of its source."""


class Route(TableSpec):
    """Gives rows their route as their key, before a repartition. Output 1 has each new route."""


class Collect(TableSpec):
    """Passes on the joined rows of input 0 whose route is still the one from input 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AwaitTable(TableSpec):
    """Holds back changes that look rows up in their own feed, while a snapshot reads these rows.

    is_live: they look into a live table, so they wait for each consistent point.
    """

    is_live: bool


class SeenKeys(TableSpec):
    """Turns the rows that a snapshot repeats into updates, before an aggregate counts them."""


DERIVED: Final = (LiveJoin, GroupBy, View, ViewInput, TableOutput, Route, Collect)
"""The steps whose state follows from the current rows of other steps."""


def is_derived(spec: object) -> bool:
    return isinstance(spec, DERIVED)


def is_live(spec: object) -> bool:
    return isinstance(spec, (*DERIVED, CapturedTable))
