"""Translates the supported functions and operators of SQLite to DuckDB's SQL.

The dialect adds the types `float`; `number` for a value that may be an integer or a float, as in a
NUMERIC column; `moment` for a text in a column with numeric affinity, such as a DATETIME; and
`blob`.

A guard is a macro that fails at values for which the translation may be wrong.
"""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.schemas.catalog import SQLITE
from aegis_cluster.stream.views.dialects.parsed.rules import DialectRules, Over, constant_of, expect
from aegis_cluster.stream.views.dialects.sqlite import documents
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import CatalogTable, Column

NUMBERS: Final = ("int", "float", "number")
TEXTS: Final = ("text", "moment")
_AFFINITIES: Final = (
    ("int", "int"), ("char|clob|text", "text"), ("blob", "blob"), ("^$|^any$", ""),
    ("real|floa|doub", "float"), ("bool", "int"), ("num|dec|money", "number"), ("", "moment"),
)  # fmt: skip
"""SQLite goes by parts of a type's name, in this order."""
# The guard and DuckDB's type for each. `lite_exact` fails at a number that a float would round, and
# `lite_text` at a number in place of a date.
_COLUMNS: Final = {
    "int": ("{}", "BIGINT"), "text": ("{}", "VARCHAR"), "blob": ("{}", "BLOB"),
    "float": ("aegis_finite({})", "DOUBLE"), "number": ("lite_exact({})", "DOUBLE"),
    "moment": ("lite_text({})", "VARCHAR"),
}  # fmt: skip
_ISO: Final = (
    r"'[1-9]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):[0-5]\d"
    r"(:[0-5]\d(\.[0-8]\d{0,5}|\.9[0-8]\d{0,4})?)?Z?)?'"
)
"""SQLite may round a later fraction up to the next second."""
_FORMAT: Final = re.compile(r"(%[YmdHMSjw]|[-/:. T])+")
_NUMERIC_TEXT: Final = re.compile(r"\s*[-+]?[\d.]+([eE][-+]?\d+)?\s*")


def whole_if_possible(value: float) -> float | int:
    """Return a `number` as a column with numeric affinity would hold it."""
    return int(value) if value.is_integer() else value


def _double(term: Term) -> str:
    return f"CAST(lite_exact({term.sql}) AS DOUBLE)" if term.type == "int" else term.sql


def _arithmetic(operator: str, left: Term, right: Term) -> Term:
    types = {expect(term, *NUMBERS, of=operator).type for term in (left, right)}
    if types == {"int"}:
        second = f"nullif({right.sql}, 0)" if operator in "/%" else right.sql
        return Term(f"({left.sql} {operator.replace('/', '//')} {second})", "int")
    if operator == "%" or (operator == "/" and "float" not in types):
        raise Unsupported(f"{operator} of numbers that may be integers or floats")
    second = f"nullif({_double(right)}, 0)" if operator == "/" else _double(right)
    sql = f"({_double(left)} {operator} {second})"
    if "float" in types:
        return Term(f"aegis_finite({sql})", "float")
    return Term(f"lite_exact({sql})", "number")


def _negated(term: Term) -> Term:
    constant = -term.constant if type(term.constant) is int else None
    return Term(f"(-{term.sql})", expect(term, *NUMBERS, of="-").type, constant=constant)


def _text(term: Term, of: str) -> str:
    """Return SQL for a value as a text. SQLite's functions end one at a NUL."""
    if term.type == "int":
        return f"CAST({term.sql} AS VARCHAR)"
    sql = expect(term, *TEXTS, of=of).sql
    return sql if term.constant else f"aegis_guard({sql}, NOT contains({sql}, chr(0)), 'a NUL')"


def _of_texts(name: str, template: str, kind: str, *terms: Term) -> Term:
    if len(terms) != len({*re.findall(r"{\d}", template)}):
        raise Unsupported(f"{name}() with {len(terms)} arguments")
    return Term(template.format(*(_text(term, f"{name}()") for term in terms)), kind)


def _in_case(letters: str, sql: str) -> str:
    return f"translate({sql}, '{letters.swapcase()}', '{letters}')"


def _like(pattern: Term, value: Term) -> Term:
    sides = (_in_case(string.ascii_lowercase, _text(term, "LIKE")) for term in (value, pattern))
    return Term(f"({' LIKE '.join(sides)})", "bool")


def _part(text: Term, start: Term, length: Term | None = None) -> Term:
    numbers = [constant_of(term, int, "substr()") for term in (start, length) if term]
    if min(numbers) < 1 or max(numbers) >= 2**31:
        raise Unsupported("substr() from the end")
    return Term(f"substr({_text(text, 'substr()')}, {', '.join(map(str, numbers))})", "text")


def _rounded(number: Term, places: Term | None = None) -> Term:
    count = constant_of(places, int, "round()") if places else 0
    if not 0 <= count <= 9:
        raise Unsupported(f"round() to {count} places")
    return Term(
        f"lite_round({_double(expect(number, *NUMBERS, of='round()'))}, 1e{count})", "float"
    )


def _formatted(form: Term, moment: Term) -> Term:
    if not _FORMAT.fullmatch(text := constant_of(form, str, "strftime()")):
        raise Unsupported(f"strftime() with {text!r}")
    if moment.constant is not None:
        raise Unsupported(f"the time {moment.constant!r}")
    iso = f"aegis_matching({expect(moment, *TEXTS, of='a date').sql}, {_ISO}, 'an unusual date')"
    seconds = f"left(rtrim({iso}, 'Z') || ':00', 19)"
    sql = f"CAST(CASE WHEN length({moment.sql}) = 10 THEN {iso} ELSE {seconds} END AS TIMESTAMP)"
    return Term(f"strftime({sql}, {text_literal(text)})", "text")


def _sum(value: Term, over: Over) -> Term:
    total = over("sum", expect(value, *NUMBERS, of="sum()").sql)
    guard = {"int": "CAST({} AS BIGINT)", "float": "aegis_finite({})", "number": "lite_exact({})"}
    return Term(guard[value.type].format(total), value.type)


def _total(value: Term, over: Over) -> Term:
    return Term(f"coalesce({_double(_sum(value, over))}, 0)", "float")


def _mean(value: Term, over: Over) -> Term:
    expect(value, *NUMBERS, of="avg()")
    sql = f"aegis_guard({value.sql}, abs({value.sql}) < 1e13, 'a large number in a mean')"
    return Term(over("avg", sql), "float")


class SQLiteRules(DialectRules):
    """The translation rules of SQLite. A text has a `collation` unless that is BINARY."""

    connector = SQLITE

    def __init__(self) -> None:
        signs = {"add": "+", "sub": "-", "mul": "*", "div": "/", "mod": "%"}
        self.operators = {
            **{key: partial(_arithmetic, sign) for key, sign in signs.items()},
            "neg": _negated,
            "dpipe": partial(_of_texts, "||", "({0} || {1})", "text"),
        }
        templates = {
            "lower": (_in_case(string.ascii_lowercase, "{0}"), "text"),
            "upper": (_in_case(string.ascii_uppercase, "{0}"), "text"),
            "length": ("length({0})", "int"),
            "instr": ("instr({0}, {1})", "int"),
            "replace": ("replace({0}, aegis_guard({1}, {1} <> '', 'an empty text'), {2})", "text"),
            **{name: (f"{name}({{0}}, ' ')", "text") for name in ("trim", "ltrim", "rtrim")},
        }
        self.functions = {
            **{name: partial(_of_texts, name, *rest) for name, rest in templates.items()},
            "abs": lambda term: Term(f"abs({term.sql})", expect(term, *NUMBERS, of="abs()").type),
            "round": _rounded,
            "json_array": documents.array,
            "json_object": documents.object_,
            "like": _like,
            "substr": _part,
            "substring": _part,
            "strftime": _formatted,
            "date": partial(_formatted, Term("", "text", constant="%Y-%m-%d")),
            "datetime": partial(_formatted, Term("", "text", constant="%Y-%m-%d %H:%M:%S")),
        }
        self.aggregates = {
            **{name: partial(self._extreme, name) for name in ("min", "max")},
            "sum": _sum, "total": _total, "avg": _mean,
        }  # fmt: skip
        self.listings = {
            **dict.fromkeys(("group_concat", "string_agg"), documents.group_concat),
            "json_group_array": documents.group_array,
            "json_group_object": documents.group_object,
        }

    def column(self, sql: str, table: CatalogTable, column: Column) -> tuple[Term, str]:
        kind = next(kind for parts, kind in _AFFINITIES if re.search(parts, column.type.lower()))
        if not kind:
            raise Unsupported(f"the column {column.name}, which has no type")
        template, wanted = _COLUMNS[kind]
        return Term(template.format(sql), kind, collation=column.collation or None), wanted

    def number(self, text: str) -> Term:
        if text.isdigit() and int(text) < 2**63:
            return Term(f"CAST({int(text)} AS BIGINT)", "int", constant=int(text))
        # SQLite may read a longer one as the float next to the nearest.
        if not re.fullmatch(r"\d*\.\d*", text) or len(text) > 16:
            raise Unsupported(f"the number {text}")
        return Term(f"CAST('{float(text)!r}' AS DOUBLE)", "float")

    def cast(self, term: Term, words: Sequence[str]) -> Term:
        name = " ".join(words)
        if name in ("real", "float", "double") and term.type in NUMBERS:
            return Term(_double(term), "float")
        if name in ("int", "integer") and term.type in NUMBERS:
            whole = term.sql if term.type == "int" else f"CAST(trunc({term.sql}) AS BIGINT)"
            return Term(whole, "int")
        if name == "text" and term.type in ("int", *TEXTS):
            sql = _text(term, "CAST")
            return Term(sql, "text", collation=term.collation, has_subtype=term.has_subtype)
        raise Unsupported(f"a cast of {term.type} to {name}")

    def truth(self, term: Term) -> str:
        return f"({expect(term, *NUMBERS, of='a condition').sql} <> 0)"

    def compared(self, left: Term, right: Term, *, is_ordered: bool) -> tuple[str, str]:
        types = {left.type, right.type}
        if types <= {*NUMBERS}:
            return (left.sql, right.sql) if len(types) == 1 else (_double(left), _double(right))
        if types == {*TEXTS}:  # a text that looks like a number would be converted
            text = left if left.type == "text" else right
            if text.constant is None or _NUMERIC_TEXT.fullmatch(text.constant):
                raise Unsupported("comparing a date with a text that may be a number")
        elif len(types) > 1:
            raise Unsupported(f"comparing {left.type} with {right.type}")
        return self.equality_key(left), self.equality_key(right)

    def equality_key(self, term: Term) -> str:
        if term.collation and term.type in TEXTS:
            raise Unsupported(f"the collation {term.collation}")
        return term.sql

    def order_key(self, term: Term) -> str:
        return self.equality_key(term)

    def _in_one_type(self, terms: Sequence[Term]) -> tuple[Term, list[str]]:
        present = [term for term in terms if not term.is_null]
        types = {term.type for term in present}
        collation: Any = next(filter(None, (term.collation for term in present)), None)
        if types and types <= {*TEXTS}:
            return Term("", "text", collation=collation), [term.sql for term in terms]
        if len(types) == 1:
            return Term("", min(types)), [term.sql for term in terms]
        if not types or not types <= {*NUMBERS}:
            raise Unsupported(f"a choice between {' and '.join(sorted(types)) or 'nulls'}")
        values = (term.sql if term.is_null else f"lite_exact({_double(term)})" for term in terms)
        return Term("", "number"), [*values]

    def as_outer_column(self, term: Term, *, is_combined: bool = False) -> Term:
        if is_combined and term.type == "moment":  # any of the parts may give its affinity
            raise Unsupported("a date in a UNION")
        return term

    def _extreme(self, name: str, value: Term, over: Over) -> Term:
        model, _ = self.unify_types([value])
        return model.with_sql(over(name, self.order_key(value)))
