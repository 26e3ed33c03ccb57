"""Has the rules for PostgreSQL's dates, timestamps and intervals.

The macro `aegis_ordinary` fails outside the years 1000 to 9999, and `aegis_modern` outside 1970 to
2099.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.dialects.terms import Term, as_decimal, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.calls import Rule, RuleCall

MOMENTS: Final = ("date", "timestamp", "timestamptz")
DATE_FIELDS: Final = {
    "year": "year", "quarter": "quarter", "month": "month", "week": "week", "day": "day",
    "dow": "dayofweek", "isodow": "isodow", "doy": "dayofyear", "isoyear": "isoyear",
}  # fmt: skip
TIME_FIELDS: Final = {"hour": "hour", "minute": "minute"}
SPAN_FIELDS: Final = {"year": "year", "month": "month", "day": "day", **TIME_FIELDS}
UNITS: Final = ("year", "quarter", "month", "week", "day", "hour", "minute", "second")
PATTERNS: Final = {
    "YYYY": "strftime({}, '%Y')", "yyyy": "strftime({}, '%Y')", "YY": "strftime({}, '%y')",
    "IYYY": "strftime({}, '%G')", "IW": "strftime({}, '%V')", "Q": "CAST(quarter({}) AS VARCHAR)",
    "MM": "strftime({}, '%m')", "mm": "strftime({}, '%m')", "Mon": "strftime({}, '%b')",
    "MON": "upper(strftime({}, '%b'))", "Month": "rpad(strftime({}, '%B'), 9, ' ')",
    "FMMonth": "strftime({}, '%B')", "DD": "strftime({}, '%d')", "dd": "strftime({}, '%d')",
    "DDD": "strftime({}, '%j')", "ddd": "strftime({}, '%j')", "Dy": "strftime({}, '%a')",
    "Day": "rpad(strftime({}, '%A'), 9, ' ')", "FMDay": "strftime({}, '%A')",
    "HH24": "strftime({}, '%H')", "MI": "strftime({}, '%M')", "SS": "strftime({}, '%S')",
}  # fmt: skip
"""The patterns of `to_char`."""
_PATTERN: Final = re.compile(
    rf"({'|'.join(sorted(PATTERNS, key=len, reverse=True))})(?!SS|D(?<=DD)|Y(?<=YY))"
    r'|"([^"\\]*)"|([-/:. _]+)'
)
_DAY_S: Final = 86_400


def local(moment: Term, zone: str) -> str:
    """Return SQL for the TIMESTAMP that a date or a timestamp is in a time zone."""
    if moment.type == "timestamptz" and zone:
        return f"timezone({zone}, aegis_modern({moment.sql}))"
    sql = moment.sql if moment.is_ordinary else f"aegis_ordinary({moment.sql})"
    return f"CAST({sql} AS TIMESTAMP)"


def instant(sql: str, zone: str) -> str:
    """Return SQL for the moment at which a time zone has a `local` time."""
    if zone:
        return f"timezone({zone}, aegis_modern({sql}))"
    return f"CAST({sql} AS TIMESTAMPTZ)"


def _local(call: RuleCall, number: int) -> str:
    moment = call.arguments[number]
    return local(moment, call.locales.zone() if moment.type == "timestamptz" else "")


def _ordinary(call: RuleCall, sql: str) -> Term:
    return Term(sql, call.result, is_ordinary=True)


def _of_local(template: str, call: RuleCall) -> Term:
    return _ordinary(
        call, template.format(*(_local(call, at) for at in range(len(call.arguments))))
    )


def _to_instant(call: RuleCall) -> Term:
    return _ordinary(call, instant(_local(call, 0), call.locales.zone()))


def _at_zone(call: RuleCall) -> Term:
    zone = call.locales.zone("UTC" if call.constant(0).upper() == "UTC" else call.constant(0))
    moment = call.arguments[1]
    sql = local(moment, zone)
    return _ordinary(call, instant(sql, zone) if moment.type == "timestamp" else sql)


def _moved(operator: str, call: RuleCall) -> Term:
    """Months and days count in local time, and the rest in seconds."""
    moment, span = call.arguments
    if not (zone := call.locales.zone()):
        return call.term(instant(f"aegis_ordinary({local(moment, '')} {operator} {span.sql})", ""))
    months, days, micros = call.constant(1)
    for step in (f"to_months({months})" * bool(months), f"to_days({days})" * bool(days)):
        if step:
            moment = _ordinary(call, instant(f"({local(moment, zone)} {operator} {step})", zone))
    moved = f"aegis_ordinary({local(moment, '')} {operator} to_microseconds({micros}))"
    return _ordinary(call, instant(moved, "")) if micros or not (months or days) else moment


def _truncated(call: RuleCall) -> Term:
    unit = _unit(call, UNITS)
    moment = call.arguments[1]
    sql = f"CAST(date_trunc('{unit}', {_local(call, 1)}) AS TIMESTAMP)"
    if moment.type == "timestamp":
        return _ordinary(call, sql)
    if UNITS.index(unit) <= UNITS.index("day"):
        return _ordinary(call, instant(sql, call.locales.zone()))
    # It keeps its offset, also in the hour that comes twice.
    return call.term(instant(f"({local(moment, '')} - ({_local(call, 1)} - {sql}))", ""))


def _unit(call: RuleCall, allowed: tuple[str, ...]) -> str:
    unit: str = call.constant(0).lower()
    if unit not in allowed:
        raise Unsupported(f"{call.title} for {unit!r}")
    return unit


def _field(call: RuleCall) -> Term:
    """Return a field as a numeric."""
    moment = call.arguments[1]
    is_span = moment.type == "interval"
    fields = (
        SPAN_FIELDS if is_span else DATE_FIELDS | (TIME_FIELDS if moment.type != "date" else {})
    )
    unit = _unit(call, (*fields, "epoch", *["second"] * (moment.type != "date")))
    value = moment.sql if is_span else _local(call, 1)
    if unit in fields:
        return Term(as_decimal(f"{fields[unit]}({value})", 0), "numeric")
    if moment.type == "date":
        return Term(as_decimal(f"(epoch_us({value}) // 1000000)", 0), "numeric")
    if unit == "second":
        micros = f"microsecond({value})"
    elif is_span:  # a year has 365.25 days
        micros = f"(pg_span({value}) + year({value}) * {21 * _DAY_S // 4 * 10**6})"
    else:
        micros = f"epoch_us({local(moment, '')})"
    return Term(as_decimal(f"({as_decimal(micros, 0)} * 0.000001)", 6), "numeric", 6)


def _field_as_float(call: RuleCall) -> Term:
    field = _field(call)
    moment = call.arguments[1]
    if moment.type.startswith("timestamp") and call.constant(0).lower() == "epoch":
        # PostgreSQL rounds the microseconds to a float before it divides them.
        return call.term(f"(CAST(epoch_us({local(moment, '')}) AS DOUBLE) / 1e6)")
    return call.term(f"CAST(CAST({field.sql} AS VARCHAR) AS DOUBLE)")


def _formatted(call: RuleCall) -> Term:
    form: str = call.constant(1)
    moment = _local(call, 0)
    found = [*_PATTERN.finditer(form)]
    if "".join(part[0] for part in found) != form or not any(part[1] for part in found):
        raise Unsupported(f"to_char() with {form!r}")
    parts = (
        PATTERNS[part[1]].format(moment) if part[1] else text_literal(part[2] or part[3] or "")
        for part in found
    )
    return call.term(f"({' || '.join(parts)})")


_WHOLE: Final = "CAST(aegis_guard({0}, {0} = trunc({0}), 'a part of an interval') AS INTEGER)"
_AS_TIMESTAMP: Final = "CAST(aegis_ordinary({0}) AS TIMESTAMP)"
RULES: Final[dict[str, Rule]] = {
    **{
        f"{operator}({kind},interval)": f"aegis_ordinary({_AS_TIMESTAMP} {operator} {{1}})"
        for operator in "+-"
        for kind in ("date", "timestamp")
    },
    **{f"{operator}(timestamptz,interval)": partial(_moved, operator) for operator in "+-"},
    **{f"{op}(date,int4)": f"aegis_ordinary(aegis_ordinary({{0}}) {op} {{1}})" for op in "+-"},
    **{f"{operator}(interval,interval)": f"({{0}} {operator} {{1}})" for operator in "+-"},
    **{f"extract(text,{kind})": _field for kind in (*MOMENTS, "interval")},
    **{f"date_part(text,{kind})": _field_as_float for kind in (*MOMENTS, "interval")},
    **{f"date_trunc(text,{kind})": _truncated for kind in MOMENTS[1:]},
    **{f"timezone(text,{kind})": _at_zone for kind in MOMENTS[1:]},
    **{f"to_char({kind},text)": _formatted for kind in MOMENTS[1:]},
    **{f"date({kind})": partial(_of_local, "CAST({} AS DATE)") for kind in MOMENTS[1:]},
    **{f"time({kind})": partial(_of_local, "CAST({} AS TIME)") for kind in MOMENTS[1:]},
    **{f"age({kind},{kind})": partial(_of_local, "age({}, {})") for kind in MOMENTS[1:]},
    "-(date,date)": "CAST(aegis_ordinary({0}) - aegis_ordinary({1}) AS INTEGER)",
    "-(timestamp,timestamp)": "(aegis_ordinary({0}) - aegis_ordinary({1}))",
    "-(timestamptz,timestamptz)": f"({_AS_TIMESTAMP} - CAST(aegis_ordinary({{1}}) AS TIMESTAMP))",
    "-(interval)": "(-{0})",
    "*(float8,interval)": f"({_WHOLE} * {{1}})",
    "*(interval,float8)": f"({{0}} * {_WHOLE.replace('{0}', '{1}')})",
    "timestamp(date)": _AS_TIMESTAMP,
    "timestamp(timestamptz)": partial(_of_local, "{}"),
    "timestamptz(date)": _to_instant,
    "timestamptz(timestamp)": _to_instant,
    "make_date(int4,int4,int4)": "aegis_ordinary(make_date({0}, {1}, {2}))",
    "text::date": r"CAST(aegis_matching({0}, '[1-9]\d{{3}}-\d\d-\d\d', 'an unusual date') AS DATE)",
    "now()": "now()",
    "transaction_timestamp()": "now()",
}
