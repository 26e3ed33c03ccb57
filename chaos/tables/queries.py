"""Draws pipelines of live tables, each with the SQL that has the same result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream import Aggregator, Avg, Count, Max, Min, Sum

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from aegis_cluster.stream import Table

    Tables = Callable[[str], Table]

COLUMNS: Final = {"orders": ("user_id", "total"), "users": ("country", "boss")}


class Query(NamedTuple):
    """A table whose rows have the integer `a` and the number `b`. In SQL, its key is `k`."""

    table: Table
    sql: str


class Odd(Aggregator):
    """Counts the rows whose `a` is odd, and cannot take one back."""

    def initial(self) -> int:
        return 0

    def add(self, state: int, value: Any) -> Any:
        return state + (value["a"] or 0) % 2


class RemovableOdd(Odd):
    def remove(self, state: int, value: Any) -> Any:
        return state - (value["a"] or 0) % 2


_ODD: Final = "count(CASE WHEN a % 2 <> 0 THEN 1 END)"
_INTEGERS: Final = [
    (Count(), "count(*)"), (Count("b"), "count(b)"), (Max("a"), "max(a)"),
    (Odd(), _ODD), (RemovableOdd(), _ODD),
]  # fmt: skip
_NUMBERS: Final = [(Sum("b"), "sum(b)"), (Min("b"), "min(b)"), (Max("b"), "max(b)")]


def drawn(rng: Random, tables: Tables, depth: int, *, is_last: bool = True) -> Query:
    """Return a pipeline with so many operators in a row."""
    if not depth:
        name = rng.choice([*COLUMNS])
        a, b = COLUMNS[name]
        rows = tables(name).map(lambda row: {"a": row[a], "b": row[b]})
        return Query(rows, f"SELECT id k, {a} a, {b} b FROM {name}")
    table, sql = query = drawn(rng, tables, depth - 1, is_last=False)
    kind = rng.choice(("filter", "map", "join", "join", "group", "group"))
    if kind == "filter":
        rows = table.filter(lambda row: row["b"] is not None and row["b"] > 1)
        return Query(rows, f"SELECT * FROM ({sql}) t WHERE b > 1")
    if kind == "map":
        rows = table.map(lambda row: row | {"a": (row["a"] or 0) + 1})
        return Query(rows, f"SELECT k, coalesce(a, 0) + 1 a, b FROM ({sql}) t")
    if kind == "join":
        return _joined(rng, query, drawn(rng, tables, rng.randrange(depth), is_last=False))
    means = [(Avg("b"), "avg(b)")] if is_last else []  # each database rounds them in its own way
    (first, a), (second, b) = rng.choice(_INTEGERS), rng.choice([*_NUMBERS, *means])
    rows = table.group_by("a").aggregate({"a": first, "b": second})
    return Query(rows, f"SELECT t.a k, {a} a, {b} b FROM ({sql}) t GROUP BY t.a")


def _joined(rng: Random, left: Query, right: Query) -> Query:
    how: Any = rng.choice(("inner", "left"))
    on = rng.choice(("a", "a", "a", None))
    rows = left.table.join(
        right.table, lambda row, other: row | {"a": other and other["a"]}, on=on, how=how
    )
    both = f"({left.sql}) l {how} JOIN ({right.sql}) r ON l.{on or 'k'} = r.k"
    return Query(rows, f"SELECT l.k, r.a, l.b FROM {both}")


def money(tables: Tables) -> Query:
    """Return the total of all accounts, through a join and two groupings."""
    joined = tables("accounts").join(
        tables("banks"), lambda account, bank: bank | account, on="bank_id"
    )
    regions = joined.group_by("region").aggregate({"a": Count(), "b": Sum("balance")})
    total = regions.group_by(lambda _: 0).aggregate({"a": Sum("a"), "b": Sum("b")})
    return Query(total, "SELECT 0, count(*), sum(balance) FROM accounts")
