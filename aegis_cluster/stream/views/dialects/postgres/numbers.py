"""Has the rules for PostgreSQL's integers, floats and numerics.

A rule translates a function or operator to a `Term`: an expression in DuckDB's SQL with its source
type. Its `text`, if set, is SQL for the number as PostgreSQL prints it.
"""

from __future__ import annotations

from dataclasses import replace
from decimal import Decimal
from functools import partial
from itertools import product
from typing import Final

from aegis_cluster.stream.views.dialects.postgres.calls import (
    DEFAULT_SCALE,
    DUCKDB_TYPES,
    FLOATS,
    INTEGERS,
    QUOTIENT_SCALE,
    Rule,
    RuleCall,
    numeric_of,
    numeric_text,
    places_of,
)
from aegis_cluster.stream.views.dialects.terms import (
    DIGITS_MAX,
    Term,
    as_decimal,
    decimal_literal,
)
from aegis_cluster.stream.views.syntax import Unsupported

_FLOAT_SCALE: Final = 19
"""The most places of a float that is written without an exponent."""


def quotient(dividend: Term, divisor: Term) -> Term:
    text = f"pg_divide({numeric_text(dividend)}, {numeric_text(divisor)})"
    return numeric_of(text, QUOTIENT_SCALE)


def size_of(modifier: int) -> tuple[int, int]:
    """Return the digits and the scale of a numeric's type modifier."""
    return divmod(modifier - 4, 1 << 16)


def _added(operator: str, call: RuleCall) -> Term:
    left, right = call.arguments
    scale = max(left.scale, right.scale)
    second = as_decimal(right.sql, scale)
    second = f"aegis_nonzero({second})" if operator == "%" else second
    places = f"greatest({places_of(left)}, {places_of(right)})" * bool(left.places or right.places)
    return Term(f"({as_decimal(left.sql, scale)} {operator} {second})", "numeric", scale, places)


def _multiplied(call: RuleCall) -> Term:
    left, right = call.arguments
    scale = left.scale + right.scale
    varies = bool(left.places or right.places)
    if varies and max(left.scale, right.scale) > 2 * DEFAULT_SCALE:
        text = f"pg_multiply({numeric_text(left)}, {numeric_text(right)})"
        return numeric_of(text, QUOTIENT_SCALE)
    factors = " * ".join(as_decimal(term.sql, term.scale) for term in (left, right))
    places = f"({places_of(left)} + {places_of(right)})" * varies
    return Term(as_decimal(f"({factors})", scale), "numeric", scale, places)


def _exact(number: Term) -> str:
    """Return SQL to cast from. A text needs no scale that holds it."""
    return number.text or number.sql


def _signed(template: str, call: RuleCall) -> Term:
    (number,) = call.arguments
    return replace(number, sql=template.format(number.sql), text="", constant=None)


def _rounded(call: RuleCall) -> Term:
    scale = call.constant(1) if call.arguments[1:] else 0
    return Term(as_decimal(_exact(call.arguments[0]), scale), "numeric", scale)


def _truncated(call: RuleCall) -> Term:
    scale = call.constant(1) if call.arguments[1:] else 0
    text = rf"regexp_extract({numeric_text(call.arguments[0])}, '-?\d+(\.\d{{0,{scale}}})?')"
    return Term(as_decimal(f"rtrim({text}, '.')", scale), "numeric", scale)


def _whole(function: str, call: RuleCall) -> Term:
    (number,) = call.arguments
    return Term(as_decimal(f"{function}({as_decimal(number.sql, number.scale)})", 0), "numeric")


def _sized(call: RuleCall) -> Term:
    digits, scale = size_of(call.constant(1))
    if not scale <= digits <= DIGITS_MAX:
        raise Unsupported(f"a numeric with more than {DIGITS_MAX} digits")
    rounded = as_decimal(_exact(call.arguments[0]), scale)
    return Term(f"CAST({rounded} AS DECIMAL({digits}, {scale}))", "numeric", scale)


def _of_integer(call: RuleCall) -> Term:
    (number,) = call.arguments
    if number.constant is not None:
        return decimal_literal(Decimal(number.constant), "numeric")
    return Term(as_decimal(number.sql, 0), "numeric", is_null=number.is_null)


def _of_float(digits: int, call: RuleCall) -> Term:
    text = f"printf('%.{digits}g', CAST({call.arguments[0].sql} AS DOUBLE) + 0.0)"
    return numeric_of(f"aegis_number({text})", _FLOAT_SCALE)


def _of_text(call: RuleCall) -> Term:
    text = f"aegis_number(trim({call.arguments[0].sql}, ' '))"
    number = numeric_of(text, DEFAULT_SCALE)
    return replace(number, text="")  # it may have zeros at its start


def _to_integer(call: RuleCall) -> Term:
    (number,) = call.arguments
    sql = as_decimal(_exact(number), 0) if number.type == "numeric" else number.sql
    constant = number.constant if number.type in INTEGERS else None
    sql = f"CAST({sql} AS {DUCKDB_TYPES[call.result]})"
    return Term(sql, call.result, constant=constant, is_null=number.is_null)


def _to_float(call: RuleCall) -> Term:
    text = numeric_text(call.arguments[0])  # DuckDB rounds a DECIMAL twice on its way
    return call.term(f"CAST({text} AS {DUCKDB_TYPES[call.result]})")


def _rules() -> dict[str, Rule]:
    rules: dict[str, Rule] = {}
    for left, right in product(INTEGERS, repeat=2):
        kind = DUCKDB_TYPES[max(left, right)]
        first = f"CAST({{0}} AS {kind})"
        second = f"CAST({{1}} AS {kind})"
        for operator in "+-*":
            rules[f"{operator}({left},{right})"] = f"({first} {operator} {second})"
        rules[f"/({left},{right})"] = f"({first} // aegis_nonzero({second}))"
        if left != right:
            rules[f"{left}({right})"] = _to_integer
    for name in INTEGERS:
        rules[f"%({name},{name})"] = rules[f"mod({name},{name})"] = "({0} % aegis_nonzero({1}))"
        rules[f"numeric({name})"] = _of_integer
        rules[f"{name}(numeric)"] = rules[f"{name}(float8)"] = _to_integer
        rules[f"float8({name})"] = "CAST({0} AS DOUBLE)"
        rules[f"float4({name})"] = "CAST({0} AS FLOAT)"
        rules[f"text::{name}"] = (
            rf"CAST(aegis_matching({{0}}, ' *[+-]?\d+ *', 'a text that is no integer')"
            f" AS {DUCKDB_TYPES[name]})"
        )
    for name in (*INTEGERS, *FLOATS):
        rules[f"-({name})"] = "(-{0})"
        rules[f"abs({name})"] = "abs({0})"
    for left, right in product(FLOATS, repeat=2):
        kind = DUCKDB_TYPES[max(left, right)]
        first = f"CAST({{0}} AS {kind})"
        second = f"CAST({{1}} AS {kind})"
        rules[f"+({left},{right})"] = f"aegis_finite({first} + {second})"
        rules[f"-({left},{right})"] = f"aegis_finite({first} - {second})"
        rules[f"*({left},{right})"] = f"pg_float({first} * {second}, {{0}} = 0 OR {{1}} = 0)"
        rules[f"/({left},{right})"] = f"pg_float({first} / {second}, {{0}} = 0)"
    for name in ("floor", "ceil", "ceiling"):
        rules[f"{name}(numeric)"] = partial(_whole, name)
        rules[f"{name}(float8)"] = f"{name}({{0}})"
    return rules


RULES: Final[dict[str, Rule]] = {
    **_rules(),
    **{f"{operator}(numeric,numeric)": partial(_added, operator) for operator in "+-%"},
    "*(numeric,numeric)": _multiplied,
    "/(numeric,numeric)": lambda call: quotient(*call.arguments),
    "-(numeric)": partial(_signed, "(-{})"),
    "abs(numeric)": partial(_signed, "abs({})"),
    "round(numeric)": _rounded,
    "round(numeric,int4)": _rounded,
    "trunc(numeric)": _truncated,
    "trunc(numeric,int4)": _truncated,
    "numeric(numeric,int4)": _sized,
    "numeric(float4)": partial(_of_float, 6),
    "numeric(float8)": partial(_of_float, 15),
    "text::numeric": _of_text,
    "float4(numeric)": _to_float,
    "float8(numeric)": _to_float,
    "float8(float4)": "CAST({0} AS DOUBLE)",
    "round(float8)": "CAST(CAST({0} AS BIGINT) AS DOUBLE)",
    "trunc(float8)": "trunc({0})",
    "sqrt(float8)": "sqrt(aegis_guard({0}, {0} >= 0, 'the root of a negative number'))",
    "int4(bool)": "CAST({0} AS INTEGER)",
    "bool(int4)": "({0} <> 0)",
}
