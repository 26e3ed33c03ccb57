"""Translates the arithmetic of MySQL and MariaDB to DuckDB's SQL.

A `quotient` is a decimal of which the server knows more digits than it shows. Which of them count
depends on its plan, so a quotient can only be shown or rounded. Its `text` has all digits.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.stream.views.dialects.parsed.rules import Over, constant_of, expect
from aegis_cluster.stream.views.dialects.terms import Term, as_decimal
from aegis_cluster.stream.views.syntax import Unsupported

INTEGERS: Final = ("int", "unsigned")
EXACT: Final = (*INTEGERS, "decimal")
NUMBERS: Final = (*EXACT, "float")
_INCREMENT: Final = 4
"""The usual `div_precision_increment`."""
_GROUP_DIGITS: Final = 9
"""MySQL stores and computes decimals in groups of so many digits."""
_SCALE_MAX: Final = 30


def decimal(term: Term, scale: int | None = None) -> str:
    return as_decimal(term.sql, term.scale if scale is None else scale)


def double(term: Term) -> str:
    """DuckDB would round a DECIMAL twice on its way."""
    return term.sql if term.type == "float" else f"CAST(CAST({term.sql} AS VARCHAR) AS DOUBLE)"


def _whole(sql: str, *operands: Term) -> Term:
    if all(term.type == "int" for term in operands):
        return Term(sql, "int")
    return Term(f"aegis_guard({sql}, {sql} >= 0, 'a negative unsigned number')", "unsigned")


def _bigint(term: Term) -> str:
    return f"CAST({term.sql} AS BIGINT)"


def arithmetic(operator: str, left: Term, right: Term) -> Term:
    types = {expect(term, *NUMBERS, of=operator).type for term in (left, right)}
    if "float" in types:
        second = f"nullif({double(right)}, 0)" if operator == "/" else double(right)
        return Term(f"aegis_finite({double(left)} {operator} {second})", "float")
    if operator == "/":
        return _quotient(left, right)
    if "decimal" not in types:
        return _whole(f"({_bigint(left)} {operator} {_bigint(right)})", left, right)
    scale = left.scale + right.scale if operator == "*" else max(left.scale, right.scale)
    if scale > _SCALE_MAX:
        raise Unsupported(f"a number with {scale} decimal places")
    sides = (decimal(term, None if operator == "*" else scale) for term in (left, right))
    return Term(as_decimal(f"({f' {operator} '.join(sides)})", scale), "decimal", scale)


def _quotient(left: Term, right: Term) -> Term:
    # With more places, the digits that the server keeps depend on those of each value.
    if left.scale + right.scale + _INCREMENT >= _GROUP_DIGITS:
        raise Unsupported("a division of numbers with many decimal places")
    texts = ", ".join(f"CAST({decimal(term)} AS VARCHAR)" for term in (left, right))
    places = _GROUP_DIGITS * (2 if left.scale and right.scale else 1)
    # The macro `my_divide` cuts a quotient off as the server does.
    text = f"my_divide({texts}, {places + right.scale - left.scale}, {places})"
    scale = left.scale + _INCREMENT
    return Term(as_decimal(text, scale), "quotient", scale, text=text)


def whole_division(operator: str, left: Term, right: Term) -> Term:
    for term in (left, right):
        expect(term, *INTEGERS, of="DIV or %")
    sql = f"({_bigint(left)} {operator} nullif({_bigint(right)}, 0))"
    return _whole(sql, left, right) if operator == "//" else Term(sql, left.type)


def negated(term: Term) -> Term:
    if expect(term, *NUMBERS, of="-").type in INTEGERS:
        constant = None if term.constant is None else -term.constant
        return Term(f"(-{_bigint(term)})", "int", constant=constant)
    return term.with_sql(f"(-{term.sql})")


def absolute(term: Term) -> Term:
    return expect(term, *NUMBERS, of="abs()").with_sql(f"abs({term.sql})")


def rounded(number: Term, places: Term | None = None) -> Term:
    count = constant_of(places, int, "round()") if places else 0
    if expect(number, *EXACT, "quotient", of="round()").type in INTEGERS and count >= 0:
        return number.with_sql(number.sql)
    if not 0 <= count <= number.scale or (number.type == "quotient" and not number.text):
        raise Unsupported(f"round() to {count} places")
    return Term(as_decimal(number.text or number.sql, count), "decimal", count)


def to_whole(function: str, number: Term) -> Term:
    if expect(number, *EXACT, "quotient", of=f"{function}()").type in INTEGERS:
        return number.with_sql(number.sql)
    if number.type == "quotient" and not number.text:
        raise Unsupported(f"{function}() of a quotient whose exact digits are unknown")
    exact = as_decimal(number.text, 2 * _GROUP_DIGITS) if number.text else number.sql
    sql = f"{function}({exact})"
    if number.text:  # MySQL may take the digits that it shows, and MariaDB all
        sql = f"aegis_guard({sql}, {sql} = {function}({number.sql}), 'an almost whole quotient')"
    return Term(f"CAST({sql} AS BIGINT)", "int")


def total(value: Term, over: Over) -> Term:
    sql = over("sum", expect(value, *NUMBERS, of="sum()").sql)
    if value.type == "float":
        return Term(f"aegis_finite({sql})", "float")
    return Term(sql if value.type == "decimal" else as_decimal(sql, 0), "decimal", value.scale)


def mean(value: Term, over: Over) -> Term:
    if value.type == "float":
        return Term(f"aegis_finite({over('avg', value.sql)})", "float")
    return _quotient(total(value, over), Term(over("count", value.sql), "int"))
