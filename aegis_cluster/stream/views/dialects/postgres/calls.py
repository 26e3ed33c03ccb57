"""Defines what a rule of the allow-list gets, and how values of PostgreSQL's types are held.

A rule translates one supported function or operator to a `Term`: an expression in DuckDB's SQL with
its source type.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream.views.dialects.terms import Term, as_decimal, list_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.locales import PgLocales

INTEGERS: Final = ("int2", "int4", "int8")
FLOATS: Final = ("float4", "float8")
TEXTS: Final = ("text", "varchar", "bpchar")
DUCKDB_TYPES: Final = {
    "int2": "SMALLINT", "int4": "INTEGER", "int8": "BIGINT", "float4": "FLOAT", "float8": "DOUBLE",
    "bool": "BOOLEAN", "date": "DATE", "time": "TIME", "timestamp": "TIMESTAMP",
    "timestamptz": "TIMESTAMPTZ", "interval": "INTERVAL", "uuid": "UUID", "bytea": "BLOB",
    "jsonb": "JSON", "json": "JSON", "anyenum": "VARCHAR", **dict.fromkeys(TEXTS, "VARCHAR"),
}  # fmt: skip
"""DuckDB's type for each of PostgreSQL's, except for `numeric` and arrays."""
PASSED_AS_TEXT: Final = ("xml", "inet", "cidr", "macaddr", "tsvector")
"""Types whose texts may only be passed on."""
DEFAULT_SCALE: Final = 8
"""The decimal places that a `numeric` without a size may have."""
QUOTIENT_SCALE: Final = 24
"""The decimal places of a quotient that is compared or added."""


class RuleCall(NamedTuple):
    """A use of a function or an operator.

    result: the name of its type.
    collation: the id of the one that it works with.
    title: for people.
    """

    arguments: Sequence[Term]
    result: str
    collation: int
    title: str
    locales: PgLocales

    def constant(self, number: int) -> Any:
        """Return an argument that has to be a constant."""
        if (value := self.arguments[number].constant) is None:
            raise Unsupported(f"{self.title} with a varying argument")
        return value

    def term(self, sql: str) -> Term:
        return Term(sql, self.result)


class AggregateCall(NamedTuple):
    """A use of an aggregate or a window function. Each text is SQL, or empty.

    order: the terms of the ORDER BY within its parentheses, or within its window.
    condition: that of its FILTER.
    window: what follows OVER.
    row_order: the terms that stand in for a missing `order`.
    """

    call: RuleCall
    is_distinct: bool = False
    order: str = ""
    condition: str = ""
    window: str = ""
    row_order: str = ""

    @property
    def value(self) -> Term:
        return self.call.arguments[0]

    def over(self, function: str, *arguments: str, is_ordered: bool = False) -> str:
        """Return SQL for a function of DuckDB over the same rows."""
        terms = self.order or self.row_order
        if is_ordered and not terms:
            raise Unsupported(f"{self.call.title.partition('(')[0]}() without ORDER BY")
        order = f" ORDER BY {terms}" * (is_ordered and not self.window)
        sql = f"{function}({'DISTINCT ' * self.is_distinct}{', '.join(arguments)}{order})"
        sql += f" FILTER (WHERE {self.condition})" * bool(self.condition)
        return sql + f" OVER {self.window}" * bool(self.window)

    def most_places(self) -> str:
        """Return SQL for the most decimal places of its values. DISTINCT makes that cheap to keep,
        since nearly every deleted row has the maximum."""
        places = known_places(self.value)
        if self.window:
            return self.over("max", places)
        if self.condition:
            places = f"CASE WHEN {self.condition} THEN {places} END"
        return f"max(DISTINCT {places})"


Rule = str | Callable[[RuleCall], Term]
"""A text is a template, which gets the SQL of the arguments."""


def applied(rule: Rule, call: RuleCall) -> Term:
    if isinstance(rule, str):
        return call.term(rule.format(*(argument.sql for argument in call.arguments)))
    return rule(call)


# ---- numerics: each value has its own number of decimal places


def numeric_of(text: str, scale: int) -> Term:
    """Return the number for SQL that gives PostgreSQL's text."""
    sql = as_decimal(f"aegis_within({text}, {scale})", scale)
    return Term(sql, "numeric", scale, f"aegis_places({text})", text)


def numeric_text(number: Term) -> str:
    """Return SQL for PostgreSQL's text of a numeric or an integer."""
    if number.text:
        return number.text
    if not number.places:
        return f"CAST({as_decimal(number.sql, number.scale)} AS VARCHAR)"
    scale = max(number.scale, 1)
    return f"aegis_with_places({as_decimal(number.sql, scale)}, {scale}, {number.places})"


def places_of(number: Term) -> str:
    return number.places or str(number.scale)


def known_places(number: Term) -> str:
    """As `places_of`, but null for a null."""
    if number.text:
        return number.places
    return f"CASE WHEN {number.sql} IS NOT NULL THEN {places_of(number)} END"


def unify_types(terms: Sequence[Term]) -> tuple[Term, list[str]]:
    """Return a model for a value that is one of these, and their SQL in one type of DuckDB. The
    model has some `places` if they vary."""
    present = [term for term in terms if not term.is_null] or terms
    model = replace(present[0].with_sql(""), is_unordered=any(t.is_unordered for t in terms))
    if model.type != "numeric":
        length = model.length if len({term.length for term in present}) == 1 else 0
        return replace(model, length=length), [term.sql for term in terms]
    scale = max(term.scale for term in present)
    varies = any(term.places or term.scale != scale for term in present)
    model = replace(model, scale=scale, places="varying" * varies)
    return model, [as_decimal(term.sql, scale) for term in terms]


def unify_branches(terms: Sequence[Term], choose: Callable[[Sequence[str]], str]) -> Term:
    """Return one of some values, as CASE does.

    choose: gets SQL for each of them.
    """
    model, values = unify_types(terms)
    places = model.places and choose([*map(known_places, terms)])
    binary = [term.sql if term.is_null else term.jsonb for term in terms]
    jsonb = choose(binary) if model.type == "json" and all(binary) else ""
    return replace(model, sql=choose(values), places=places, jsonb=jsonb)


# ---- between the levels of a query


def pack_with_scale(term: Term) -> str:
    """Return SQL for a column that holds all of a value."""
    return numeric_text(term) if term.places else term.sql


def unpack_with_scale(sql: str, model: Term) -> Term:
    """Return the value of a column that `pack_with_scale` has made of a model."""
    return numeric_of(sql, model.scale) if model.places else model.with_sql(sql)


def padded(term: Term) -> str:
    """Return SQL for a text with the spaces of a `char(n)`."""
    if term.type != "bpchar" or term.is_null:
        return term.sql
    if not term.length:
        raise Unsupported("a character without a length")
    return f"rpad({term.sql}, {term.length}, ' ')"


# ---- comparing


def equality_key(term: Term) -> str:
    """Return SQL for a value that is equal where the term is."""
    if term.type.startswith(("_", "json")) or term.type in (*PASSED_AS_TEXT, "record"):
        raise Unsupported(f"comparing values of the type {term.type}")
    return f"pg_span({term.sql})" if term.type == "interval" else term.sql


def order_key(term: Term, collation: int, locales: PgLocales) -> str:
    """Return SQL for a value that sorts as the term does."""
    if term.type == "anyenum":
        return f"list_position({list_literal(term.members)}, {term.sql})"
    if term.type in TEXTS:
        return locales.order(collation)(term.sql)
    return equality_key(term)


def distinct_key(term: Term) -> str:
    """Return SQL for a value of which one among equal ones is kept."""
    if term.places or term.type == "interval":
        raise Unsupported("DISTINCT over intervals, or over numerics without one scale")
    return equality_key(term)
