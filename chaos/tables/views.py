"""Draws views in the SQL that DuckDB, SQLite and PostgreSQL share, for `trial`.

Each has the unique key `k`, the integer `a` and the number `b`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.tables.queries import COLUMNS

if TYPE_CHECKING:
    from random import Random

MONEY: Final = (
    "SELECT 0 k, count(*) + {} a, sum(balance) b FROM accounts JOIN banks ON banks.id = bank_id"
)
_FORMS: Final = (
    "SELECT k, a + 1 a, b FROM ({0}) t WHERE b > 1 OR a IS NULL",
    "SELECT l.k, r.a, l.b FROM ({0}) l JOIN ({1}) r ON l.a = r.k",
    "SELECT l.k, count(r.k) a, min(r.b) b FROM ({0}) l LEFT JOIN ({1}) r ON l.a = r.a GROUP BY l.k",
    "SELECT coalesce(l.k, r.k) k, count(*) a, max(r.b) b FROM ({0}) l FULL JOIN ({1}) r"
    " ON l.k = r.k GROUP BY 1",
    "SELECT t.a k, count(DISTINCT b) a, sum(b) b FROM ({0}) t GROUP BY t.a HAVING count(*) < 5",
    "SELECT * FROM ({0}) l WHERE NOT EXISTS (SELECT 1 FROM ({1}) r WHERE r.k = l.a AND r.b > 2)",
    "SELECT * FROM ({0}) l WHERE a IN (SELECT a FROM ({1}) r WHERE b < 4)",
    "SELECT k, (SELECT count(*) FROM ({1}) r WHERE r.a = l.k) a, b FROM ({0}) l",
    "SELECT k, rank() OVER (PARTITION BY t.a ORDER BY b NULLS LAST) a, b FROM ({0}) t",
    "SELECT * FROM ({0}) t ORDER BY b DESC NULLS LAST, k NULLS LAST LIMIT 4",
    "SELECT t.a k, count(*) a, max(b) b FROM"
    " (SELECT a, b FROM ({0}) l UNION SELECT a, b FROM ({1}) r) t GROUP BY t.a",
)


def drawn(rng: Random, depth: int) -> str:
    """Return a query with so many operators in a row."""
    if not depth:
        name = rng.choice([*COLUMNS])
        a, b = COLUMNS[name]
        return f"SELECT id k, {a} a, {b} b FROM {name}"
    return rng.choice(_FORMS).format(drawn(rng, depth - 1), drawn(rng, rng.randrange(depth)))
