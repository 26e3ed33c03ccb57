"""What all features share: the inputs, which are numbered orders, and what has become of them."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from pathlib import Path

    from chaos.application.cluster import Cluster

COUNTRIES: Final = ("Chile", "Ghana", "Nepal")
ROUND: Final = 4
"""Orders come in rounds: one of each regular customer, and the last of a new one."""


class Order(NamedTuple):
    number: int
    time_ms: int

    @property
    def first(self) -> int:
        """The number of its customer's first order."""
        return self.number if (self.number + 1) % ROUND == 0 else self.number % ROUND

    @property
    def is_first(self) -> bool:
        return self.number == self.first

    @property
    def customer(self) -> str:
        return f"customer-{3 * self.first}"

    @property
    def country(self) -> str:
        return COUNTRIES[self.first % len(COUNTRIES)]


@dataclass
class OrderHistory:
    cluster: Cluster
    directory: Path
    """Has the files of all programs."""
    version: int = 1
    """Of the programs."""
    placed: list[Order] = field(default_factory=list)
    undone: set[Order] = field(default_factory=set)
    """What a restore or a recovery has taken out of the cluster's history."""
    deleted: defaultdict[str, set[Order]] = field(default_factory=lambda: defaultdict(set))
    """By topic, what has expired or was deleted there."""

    def sql(self, file: str, *statements: str) -> list[Any]:
        """Run one transaction in a SQLite file. Returns the rows of its last statement."""
        with closing(sqlite3.connect(self.directory / file)) as database, database:
            database.execute("PRAGMA synchronous = OFF")
            return [database.execute(statement).fetchall() for statement in statements][-1]
