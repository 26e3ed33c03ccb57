"""Has the allow-list of PostgreSQL's operators, functions and casts, by their signatures.

`a::b` stands for a cast that has no function, and goes through the value's text.

Each rule translates a call to DuckDB's SQL. It is a template, or a function of a `RuleCall`.
"""

from __future__ import annotations

from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.dialects.postgres import documents, moments, numbers, texts
from aegis_cluster.stream.views.dialects.postgres.calls import (
    FLOATS,
    INTEGERS,
    Rule,
    RuleCall,
    equality_key,
    order_key,
    unify_types,
)

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.terms import Term

_ALONE: Final = (
    "numeric",
    "text",
    "bpchar",
    "bool",
    "time",
    "interval",
    "uuid",
    "bytea",
    "anyenum",
)
COMPARED: Final = [
    *product(INTEGERS, repeat=2),
    *product(FLOATS, repeat=2),
    *product(moments.MOMENTS, repeat=2),
    *zip(_ALONE, _ALONE, strict=True),
]
"""The pairs of types that can be compared."""
EQUALITIES: Final = {f"=({left},{right})" for left, right in COMPARED}


def sides_of(call: RuleCall, *, is_ordered: bool = False) -> list[str]:
    """Return SQL for the two sides of a comparison, which DuckDB compares as PostgreSQL does."""
    sides = call.arguments
    types = {side.type for side in sides}
    if types == {"numeric"} and len({side.scale for side in sides}) > 1:
        return unify_types(sides)[1]
    if types == {"date", "timestamp"}:
        return [f"CAST({side.sql} AS TIMESTAMP)" for side in sides]
    if len(types) > 1 and "timestamptz" in types:
        zone = call.locales.zone()
        return [
            s.sql if s.type == "timestamptz" else moments.instant(moments.local(s, ""), zone)
            for s in sides
        ]
    if is_ordered:
        return [order_key(side, call.collation, call.locales) for side in sides]
    return [*map(equality_key, sides)]


def _compared(operator: str, call: RuleCall) -> Term:
    left, right = sides_of(call, is_ordered=operator not in ("=", "<>"))
    return call.term(f"({left} {operator} {right})")


RULES: Final[dict[str, Rule]] = {
    **{
        f"{operator}({left},{right})": partial(_compared, operator)
        for operator in ("=", "<>", "<", "<=", ">", ">=")
        for left, right in COMPARED
    },
    **numbers.RULES,
    **moments.RULES,
    **texts.RULES,
    **documents.RULES,
}
