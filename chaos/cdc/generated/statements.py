"""Chooses the statements of a run.

The idea: the generator keeps no model of the database. Each move looks at the server's catalog
and yields statements; one that the server refuses is part of the story, too. A run uses only a few
of all features, so that these meet each other often (swarm testing).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from aegis_cluster.cdc.source import Source
    from chaos.cdc.feed_tables import Row

    Statements = Iterator[str]
    Move = Callable[["Story"], Statements]

T = TypeVar("T")
MARKS: Final = "zz_marks"
"""A table that no move touches. A row in it shows how far the feed is."""
FEATURES_MIN, FEATURES_MAX = 2, 7
ODD_NAMES: Final = (
    "Orders", "a b", "größe", "select", "x.y", "t`q", 't"q', "it's", "1e3", "a-b", "50%", "a/*b",
    "c--d", "#e", "表", "table", "back\\slash", "a,b", "(p)",
)  # fmt: skip


class Column(NamedTuple):
    """type: its name in the catalog. is_computed: whether the server sets its values."""

    name: str
    type: str
    is_computed: bool = False


class Table(NamedTuple):
    """sql: its name in statements. name: its name in the feed; empty if it is not captured."""

    sql: str
    name: str
    columns: Sequence[Column]

    @property
    def writable(self) -> list[Column]:
        return [column for column in self.columns if not column.is_computed]


class Contents(NamedTuple):
    """The rows of a table. may_be_skipped: the manual says that such a table is not captured, with
    a warning. has_exact_columns: rows in the feed may not keep columns that were dropped."""

    columns: Sequence[str]
    rows: Sequence[Row]
    may_be_skipped: bool = False
    has_exact_columns: bool = False


class Refused(Exception):
    """The server has refused a statement.

    is_our_fault: it would have succeeded without the capture.
    """

    def __init__(self, reason: object, *, is_our_fault: bool = False) -> None:
        super().__init__(reason)
        self.is_our_fault = is_our_fault


class Database(Protocol):
    """A new, empty database for one run, with a session that writes and one that reads."""

    def execute(self, statement: str) -> None:
        """Run a statement in the session that writes. Raises `Refused`."""

    def mark(self, number: int) -> None:
        """Commit a row of `MARKS`."""

    def tables(self) -> list[Table]:
        """The tables that moves may use."""

    def contents(self) -> dict[str, Contents]:
        """The tables that the feed must have, with values in the types that the manual names."""

    def blocked(self) -> list[str]:
        """The tables that cannot be updated now because of the capture, by their names in the
        feed."""

    def source(self, on_lost_slot: str) -> Source: ...

    def disconnect_others(self) -> None:
        """End the connector's sessions from the server's side."""

    def repair(self) -> None:
        """Do what an administrator does after the connector has stopped."""

    def close(self) -> None: ...


class Moves:
    """The moves of one kind of database, by the feature that they belong to."""

    def __init__(self, *traits: str) -> None:
        """traits: features that have no moves, but change tables or statements."""
        self.by_feature: dict[str, list[Move]] = {trait: [] for trait in traits}
        self.preparations: list[tuple[str, Move]] = []
        self.writes: list[Move] = []
        self.on_request: set[str] = set()
        """Features that no seed chooses, so that the runs of known seeds stay the same."""

    def of(self, *features: str) -> Callable[[Move], Move]:
        """Register a move for runs that have one of these features."""

        def register(move: Move) -> Move:
            for feature in features:
                self.by_feature.setdefault(feature, []).append(move)
            return move

        return register

    def before(self, feature: str = "") -> Callable[[Move], Move]:
        """Register a move that comes before the first connector; without a feature, in all runs."""

        def register(move: Move) -> Move:
            self.preparations.append((feature, move))
            if feature:
                self.by_feature.setdefault(feature, [])
            return move

        return register

    def always(self, move: Move) -> Move:
        """Register a move of all runs, which changes only rows."""
        self.writes.append(move)
        return move


@dataclass
class Story:
    """What moves know about their run. dialect: the kind of server."""

    rng: random.Random
    moves: Moves
    features: Collection[str]
    database: Database
    dialect: str
    partitions: int
    tables: list[Table] = field(default_factory=list)
    causes: list[str] = field(default_factory=list)
    """What has happened that allows the connector to stop."""
    _numbers: Iterator[int] = field(default_factory=lambda: count(1))

    def beginning(self) -> Statements:
        for feature, move in self.moves.preparations:
            if not feature or feature in self.features:
                yield from move(self)
                self.reload_catalog()

    def next_move(self) -> Statements:
        special = [move for name in self.features for move in self.moves.by_feature[name]]
        if special and self.chance(0.55):
            yield from self.pick(special)(self)
            self.reload_catalog()
        else:
            yield from self.pick(self.moves.writes)(self)

    def reload_catalog(self) -> None:
        """Read the catalog again."""
        self.tables = self.database.tables()

    def chance(self, share: float) -> bool:
        return self.rng.random() < share

    def uses(self, feature: str, share: float = 0.5) -> bool:
        """Whether to use a feature this time."""
        return feature in self.features and self.chance(share)

    def pick(self, choices: Sequence[T]) -> T:
        return self.rng.choice(choices)

    def one_of(self, *choices: T) -> T:
        return self.rng.choice(choices)

    def table(self, having: str = "") -> Table:
        """Any table, if possible one with a column of this name."""
        fitting = [t for t in self.tables if any(column.name == having for column in t.columns)]
        return self.pick(fitting or self.tables or [Table("none", "", [Column("id", "")])])

    def column(self, table: Table) -> Column:
        return self.pick(table.writable or table.columns or [Column("id", "")])

    def value(self, values: Mapping[str, Sequence[str]], column: Column) -> str:
        """A literal for a column. Few keys are possible, so that statements meet the same rows."""
        if column.name not in ("id", "k", "parent") and self.chance(0.08):
            return "NULL"
        if column.type in values and (column.name != "k" or self.chance(0.7)):
            return self.pick(values[column.type])
        return f"'{self.rng.randrange(1, 30)}'"

    def new_name(self, stem: str) -> str:
        """A name that the run has not used."""
        return f"{self.pick(ODD_NAMES) if self.uses('names', 0.7) else stem}{next(self._numbers)}"


def features_of(rng: random.Random, moves: Moves) -> list[str]:
    """Choose the features of a run."""
    features = sorted(moves.by_feature.keys() - moves.on_request)
    return sorted(rng.sample(features, rng.randint(FEATURES_MIN, FEATURES_MAX)))
