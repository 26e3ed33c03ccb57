"""Has the allow-list of PostgreSQL's aggregates and window functions, by their signatures.

Each rule translates a call to a `Term`: an expression in DuckDB's SQL with its source type.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from aegis_cluster.stream.views.dialects.postgres import documents
from aegis_cluster.stream.views.dialects.postgres.calls import (
    FLOATS,
    INTEGERS,
    TEXTS,
    AggregateCall,
    distinct_key,
    order_key,
    pack_with_scale,
    unify_types,
    unpack_with_scale,
)
from aegis_cluster.stream.views.dialects.postgres.numbers import quotient
from aegis_cluster.stream.views.dialects.terms import Term, as_decimal, list_literal, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

_LISTED: Final = (*INTEGERS, "text", "varchar", "bool", "uuid", "date", "anyenum")
"""The types that `array_agg` may have."""


def _count(use: AggregateCall) -> Term:
    arguments = use.call.arguments
    if not use.is_distinct and (not arguments or use.value.constant is not None):
        return Term(use.over("count", "*"), "int8")
    if use.is_distinct:
        return Term(use.over("count", distinct_key(replace(use.value, places=""))), "int8")
    return Term(use.over("count", use.value.text or use.value.sql), "int8")


def _sum(use: AggregateCall) -> Term:
    value = use.value
    total = use.over("sum", distinct_key(value) if use.is_distinct else value.sql)
    if value.type == "float8":
        return Term(f"aegis_finite({total})", "float8")
    if use.call.result == "int8":
        return Term(f"CAST({total} AS BIGINT)", "int8")
    if value.type != "numeric":
        return Term(as_decimal(total, 0), "numeric")
    return Term(total, "numeric", value.scale, value.places and use.most_places())


def _sum_of_intervals(use: AggregateCall) -> Term:
    if use.is_distinct:
        raise Unsupported("DISTINCT over intervals")
    parts = (("to_months", "pg_months"), ("to_days", "day"), ("to_microseconds", "pg_micros"))
    sums = (
        f"{to}(CAST({use.over('sum', f'{part}({use.value.sql})')} AS BIGINT))" for to, part in parts
    )
    return Term(f"({' + '.join(sums)})", "interval")


def _mean(use: AggregateCall) -> Term:
    if use.value.type in FLOATS:
        return Term(
            f"aegis_finite({use.over('avg', f'CAST({use.value.sql} AS DOUBLE)')})", "float8"
        )
    count = f"nullif({use.over('count', use.value.sql)}, 0)"  # the mean of nulls is null
    return quotient(_sum(use), Term(count, "int8"))


def _extreme(function: str, use: AggregateCall) -> Term:
    use = use._replace(is_distinct=False)
    value = use.value
    key = order_key(value, use.call.collation, use.call.locales)
    if value.type == "anyenum":
        return value.with_sql(f"{list_literal(value.members)}[{use.over(function, key)}]")
    if key == value.sql and not value.places:
        return value.with_sql(use.over(function, key))
    return unpack_with_scale(use.over(f"arg_{function}", pack_with_scale(value), key), value)


def _joined(use: AggregateCall) -> Term:
    separator = text_literal(use.call.constant(1))
    if use.window:
        raise Unsupported("string_agg() in a window")
    return Term(use.over("string_agg", use.value.sql, separator, is_ordered=True), "text")


def _listed(use: AggregateCall) -> Term:
    if use.value.type in (*documents.DOCUMENTS, documents.ROW):
        return documents.document_array(use)
    if use.value.type not in _LISTED or use.window:
        raise Unsupported(f"array_agg() of {use.value.type}, or in a window")
    return Term(use.over("array_agg", use.value.sql, is_ordered=True), f"_{use.value.type}")


def _plain(function: str, use: AggregateCall) -> Term:
    return use.call.term(use.over(function, *(term.sql for term in use.call.arguments)))


def _numbered(use: AggregateCall) -> Term:
    return use.call.term(use.over("row_number", is_ordered=True))


def _tile(use: AggregateCall) -> Term:
    tiles = use.over("ntile", str(use.call.constant(0)), is_ordered=True)
    return use.call.term(f"CAST({tiles} AS INTEGER)")


def _of_another_row(function: str, use: AggregateCall) -> Term:
    value, *others = use.call.arguments
    offset = [str(use.call.constant(1))] if others else []
    values = [value, *others[1:]]
    model, columns = unify_types(values)
    if model.places:
        columns = [
            pack_with_scale(replace(term, places=term.places or str(term.scale))) for term in values
        ]
    return unpack_with_scale(
        use.over(function, columns[0], *offset, *columns[1:], is_ordered=True), model
    )


_ORDERED: Final = (
    *INTEGERS, *FLOATS, *(kind for kind in TEXTS if kind != "varchar"), "numeric", "date", "time",
    "timestamp", "timestamptz", "interval", "anyenum",
)  # fmt: skip
AGGREGATES: Final[dict[str, Callable[[AggregateCall], Term]]] = {
    **{f"sum({kind})": _sum for kind in (*INTEGERS, "numeric", "float8")},
    **{f"avg({kind})": _mean for kind in (*INTEGERS, *FLOATS, "numeric")},
    **{f"{name}({kind})": partial(_extreme, name) for name in ("min", "max") for kind in _ORDERED},
    "count()": _count,
    "count(any)": _count,
    "sum(interval)": _sum_of_intervals,
    "bool_and(bool)": partial(_plain, "min"),
    "every(bool)": partial(_plain, "min"),
    "bool_or(bool)": partial(_plain, "max"),
    "string_agg(text,text)": _joined,
    "array_agg(anynonarray)": _listed,
    **documents.AGGREGATES,
}
WINDOW_FUNCTIONS: Final[dict[str, Callable[[AggregateCall], Term]]] = {
    **{
        f"{name}()": partial(_plain, name)
        for name in ("rank", "dense_rank", "percent_rank", "cume_dist")
    },
    **{
        f"{name}({arguments})": partial(_of_another_row, name)
        for name in ("lag", "lead")
        for arguments in ("anyelement", "anyelement,int4", "anycompatible,int4,anycompatible")
    },
    "first_value(anyelement)": partial(_of_another_row, "first_value"),
    "last_value(anyelement)": partial(_of_another_row, "last_value"),
    "row_number()": _numbered,
    "ntile(int4)": _tile,
}
