"""Translates the supported functions and operators of MySQL and MariaDB to DuckDB's SQL.

The dialect adds the types in the module `numbers`, `date`, `datetime` and `blob`. A text without a
`collation` is a literal, which takes that of the other side. An enum is a text with `members`.

The macro `aegis_ordinary` fails outside the years 1000 to 9999, and `aegis_ascii` outside ASCII.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from decimal import Decimal
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.mysql.connection import literal, quoted
from aegis_cluster.schemas.catalog import MYSQL
from aegis_cluster.stream.views.dialects.mysql import numbers
from aegis_cluster.stream.views.dialects.mysql.collations import CollationKeys
from aegis_cluster.stream.views.dialects.mysql.documents import MySQLDocuments
from aegis_cluster.stream.views.dialects.mysql.numbers import EXACT, INTEGERS, NUMBERS
from aegis_cluster.stream.views.dialects.parsed.rules import (
    DialectRules,
    Listing,
    Over,
    constant_of,
    expect,
)
from aegis_cluster.stream.views.dialects.terms import (
    DIGITS_MAX,
    Term,
    as_decimal,
    decimal_literal,
    list_literal,
    text_literal,
)
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import CatalogTable, Column

MOMENTS: Final = ("date", "datetime")
_TYPES: Final = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint"), "int"),
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "longtext"), "text"),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), "blob"),
    "enum": "text", "decimal": "decimal", "double": "float", "date": "date",
    "datetime": "datetime", "timestamp": "datetime",
}  # fmt: skip
_SIZE: Final = re.compile(r"\((\d+),(\d+)\)")
_ISO: Final = re.compile(r"[1-9]\d{3}-\d\d-\d\d( \d\d:\d\d:\d\d)?", re.ASCII)
_FORMATS: Final = {"Y": "Y", "y": "y", "m": "m", "d": "d", "H": "H", "i": "M", "s": "S", "j": "j"}
_UNITS: Final = {"year": "date", "month": "date", "week": "date", "day": "date"} | dict.fromkeys(
    ("hour", "minute", "second"), "datetime"
)
_FIELDS: Final = {
    "year": "year({})", "quarter": "quarter({})", "month": "month({})", "day": "day({})",
    "dayofmonth": "day({})", "dayofyear": "dayofyear({})", "dayofweek": "(dayofweek({}) + 1)",
    "weekday": "(isodow({}) - 1)", "hour": "hour({})", "minute": "minute({})",
}  # fmt: skip
_OFFSETS: Final = ", ".join(
    f"TIMESTAMPDIFF(SECOND, '1970-01-01', FROM_UNIXTIME({seconds})) - {seconds}"
    for seconds in range(86_400, 2**31, 61 * 86_400)
)


def _moment(term: Term, of: str) -> str:
    return f"CAST(aegis_ordinary({expect(term, *MOMENTS, of=of).sql}) AS TIMESTAMP)"


def _moved(operator: str, moment: Term, span: Term) -> Term:
    count, unit = expect(span, "interval", of="adding to a date").constant
    if unit not in _UNITS:
        raise Unsupported(f"an INTERVAL of {unit}")
    sql = f"aegis_ordinary({_moment(moment, 'an INTERVAL')} {operator} INTERVAL {count} {unit})"
    return (
        Term(f"CAST({sql} AS DATE)", "date")
        if moment.type == _UNITS[unit] == "date"
        else Term(sql, "datetime")
    )


def _added(operator: str, left: Term, right: Term) -> Term:
    return (_moved if right.type == "interval" else numbers.arithmetic)(operator, left, right)


def _field(template: str, moment: Term) -> Term:
    # Whether it counts as unsigned differs between the servers.
    return Term(template.format(_moment(moment, "a field")), "unsigned")


def _formatted(moment: Term, form: Term) -> Term:
    text = constant_of(form, str, "date_format()")
    if not re.fullmatch(f"(%[{''.join(_FORMATS)}]|[-/:. 0-9])+", text):
        raise Unsupported(f"date_format() with {text!r}")
    text = re.sub("%(.)", lambda found: f"%{_FORMATS[found[1]]}", text)
    return Term(f"strftime({_moment(moment, 'date_format()')}, {text_literal(text)})", "text")


def _days_between(later: Term, earlier: Term) -> Term:
    days = (f"CAST({_moment(term, 'datediff()')} AS DATE)" for term in (later, earlier))
    return Term(f"({' - '.join(days)})", "int")


def _collation_of(terms: Sequence[Term]) -> str | None:
    names = {term.collation for term in terms} - {None}
    if len(names) > 1:
        raise Unsupported(f"texts in the collations {' and '.join(sorted(names))}")
    return next(iter(names), None)


def _of_text(name: str, template: str, text: Term, *more: Term) -> Term:
    counts = [constant_of(term, int, f"{name}()") for term in more]
    if len(counts) != template.count("{") - 1 or any(not 0 < count < 2**31 for count in counts):
        raise Unsupported(f"{name}() with these arguments")
    sql = template.format(expect(text, "text", of=f"{name}()").sql, *counts)
    return Term(sql, "text", collation=text.collation)


def _length(text: Term) -> Term:
    return Term(f"length({expect(text, 'text', of='char_length()').sql})", "int")


def _concatenated(*terms: Term) -> Term:
    parts = (
        term.sql
        if term.type == "text"
        else f"CAST({expect(term, *INTEGERS, of='concat()').sql} AS VARCHAR)"
        for term in terms
    )
    return Term(f"({' || '.join(parts)})", "text", collation=_collation_of(terms))


class MySQLRules(DialectRules):
    """The translation rules of MySQL and MariaDB.

    ask: runs a query on the server.
    """

    connector = MYSQL
    sorts_subqueries = False
    rank_type = "unsigned"

    def __init__(self, ask: Callable[[str], list[Any]], *, is_mariadb: bool = False) -> None:
        self._ask = ask
        self._is_mariadb = is_mariadb
        self._documents = MySQLDocuments(ask, is_mariadb=is_mariadb)
        self._json_checks = cache(self._checks_of_json)
        self._keys = cache(self._collation_keys)
        self._offset = cache(self._zone_offset)
        self._collations = cache(self._column_collations)
        self.operators = {
            "add": partial(_added, "+"), "sub": partial(_added, "-"),
            "mul": partial(numbers.arithmetic, "*"), "div": partial(numbers.arithmetic, "/"),
            "intdiv": partial(numbers.whole_division, "//"),
            "mod": partial(numbers.whole_division, "%"), "neg": numbers.negated,
            "currentdate": self._today, "currenttimestamp": self._now,
        }  # fmt: skip
        templates = {
            **dict.fromkeys(("lower", "lcase"), "lower(aegis_ascii({}))"),
            **dict.fromkeys(("upper", "ucase"), "upper(aegis_ascii({}))"),
            **dict.fromkeys(("substr", "substring"), "substr({}, {}, {})"),
            **{name: f"{name}({{}}, ' ')" for name in ("trim", "ltrim", "rtrim")},
            **{name: f"{name}({{}}, {{}})" for name in ("left", "right")},
        }
        self.functions = {
            **{name: partial(_of_text, name, template) for name, template in templates.items()},
            **{name: partial(_field, template) for name, template in _FIELDS.items()},
            **{name: partial(numbers.to_whole, name) for name in ("floor", "ceil", "ceiling")},
            "abs": numbers.absolute, "round": numbers.rounded, "like": self._like,
            "char_length": _length,
            "concat": _concatenated, "date_format": _formatted, "datediff": _days_between,
            "date": lambda moment: self.cast(moment, ["date"]),
            "date_add": partial(_moved, "+"), "date_sub": partial(_moved, "-"),
            "now": self._now, "current_timestamp": self._now, "curdate": self._today,
            "json_array": self._documents.array, "json_object": self._documents.object,
        }  # fmt: skip
        self.aggregates = {
            **{name: partial(self._extreme, name) for name in ("min", "max")},
            "sum": numbers.total, "avg": numbers.mean,
        }  # fmt: skip
        self.listings = {
            "group_concat": self._group_concat,
            "json_arrayagg": self._documents.aggregated_array,
            "json_objectagg": self._documents.aggregated_object,
        }

    # ---- what the server has to say

    def _collation_keys(self, name: str | None) -> CollationKeys:
        return CollationKeys(self._ask, name or self._ask("SELECT @@collation_connection")[0][0])

    def _column_collations(self, table: CatalogTable) -> dict[str, str]:
        """Ask the server, since the table definitions of CDC lack the binary collations."""
        columns = "information_schema.COLUMNS"
        where = f"TABLE_SCHEMA = DATABASE() AND TABLE_NAME = {literal(table.name)}"
        return dict(self._ask(f"SELECT COLUMN_NAME, COLLATION_NAME FROM {columns} WHERE {where}"))

    def _checks_of_json(self, table: CatalogTable) -> str:
        """Return the constraints by which MariaDB takes the texts of a column for documents."""
        if not self._is_mariadb:
            return ""
        ((_, statement),) = self._ask(f"SHOW CREATE TABLE {quoted(table.name)}")
        return "\n".join(re.findall(r"json_valid\(.*", statement))

    def check_introducer(self, name: str) -> None:
        is_usual = "SELECT COLLATION(_utf8mb4'') = @@collation_connection"
        if name != "_utf8mb4" or self._ask(is_usual) != [("1",)]:
            super().check_introducer(name)

    def _zone_offset(self) -> int:
        """In a zone with summer time, the server's plan decides how two times compare."""
        (offsets,) = self._ask(f"SELECT {_OFFSETS}")
        if len({*offsets}) > 1:
            raise Unsupported("a TIMESTAMP in a time zone whose offset changes")
        return int(offsets[0])

    def _local(self, sql: str) -> Term:
        return Term(f"(CAST({sql} AS TIMESTAMP) + to_seconds({self._offset()}))", "datetime")

    def _now(self) -> Term:
        return self._local("date_trunc('second', now())")

    def _today(self) -> Term:
        return self.cast(self._now(), ["date"])

    # ---- values

    def column(self, sql: str, table: CatalogTable, column: Column) -> tuple[Term, str]:
        kind = _TYPES.get(column.base)
        digits, scale = map(int, size.groups()) if (size := _SIZE.search(column.type)) else (0, 0)
        is_odd = "zerofill" in column.type or (size and kind == "float") or digits > DIGITS_MAX
        if kind is None or is_odd or any("\\" in member for member in column.members):
            raise Unsupported(f"the type {column.type} of the column {column.name}")
        if column.base == "timestamp":
            return self._local(sql), ""
        if kind == "text":
            collation = self._collations(table).get(column.name, "")
            is_json = quoted(column.name) in self._json_checks(table)
            term = Term(sql, kind, members=column.members, collation=collation, has_subtype=is_json)
            return term, ""
        return Term(
            sql, "unsigned" if kind == "int" and "unsigned" in column.type else kind, scale
        ), ""

    def number(self, text: str) -> Term:
        if text.isdigit() and int(text) < 2**63:
            return Term(f"CAST({int(text)} AS BIGINT)", "int", constant=int(text))
        if "e" in text.lower():
            return Term(f"CAST('{float(text)!r}' AS DOUBLE)", "float")
        if not re.fullmatch(r"\d*\.\d+", text):
            raise Unsupported(f"the number {text}")
        return replace(decimal_literal(Decimal(text), "decimal"), constant=None)

    def cast(self, term: Term, words: Sequence[str]) -> Term:
        match words:
            case ["date"]:
                return Term(f"CAST({_moment(term, 'a cast to a date')} AS DATE)", "date")
            case ["signed"] | ["signed", "integer"] if term.type in EXACT:
                return Term(f"CAST({as_decimal(term.sql, 0)} AS BIGINT)", "int")
            case ["decimal", "(", digits, ",", scale, ")"] if term.type in EXACT:
                if int(digits) <= DIGITS_MAX:  # the server would clip what does not fit
                    sql = f"CAST({as_decimal(term.sql, int(scale))} AS DECIMAL({digits}, {scale}))"
                    return Term(sql, "decimal", int(scale))
        raise Unsupported(f"a cast of {term.type} to {' '.join(words)}")

    def _in_one_type(self, terms: Sequence[Term]) -> tuple[Term, list[str]]:
        present = [term for term in terms if not term.is_null]
        types = {term.type for term in present}
        if types == {"text"}:
            return Term("", "text", collation=_collation_of(present)), [term.sql for term in terms]
        if len(types) == 1 and types <= {*INTEGERS, *MOMENTS, "float", "blob", "json"}:
            return Term("", min(types)), [term.sql for term in terms]
        if types == {*INTEGERS}:
            return Term("", "unsigned"), [f"CAST({term.sql} AS BIGINT)" for term in terms]
        if types and types <= {*EXACT, "quotient"}:
            scale = max(term.scale for term in present)
            if any(term.type == "quotient" and term.scale < scale for term in present):
                raise Unsupported("a choice between a quotient and a longer decimal")
            kind = "quotient" if "quotient" in types else "decimal"
            return Term("", kind, scale), [as_decimal(term.sql, scale) for term in terms]
        raise Unsupported(f"a choice between {' and '.join(sorted(types)) or 'nulls'}")

    def as_outer_column(self, term: Term, *, is_combined: bool = False) -> Term:
        if term.type == "text" and term.collation is None and not is_combined:
            # A subquery's literal may keep its own coercibility, or take that of a column.
            return replace(term, collation=self._keys(None).name)
        return term

    # ---- comparing

    def truth(self, term: Term) -> str:
        return f"({expect(term, *NUMBERS, of='a condition').sql} <> 0)"

    def compared(self, left: Term, right: Term, *, is_ordered: bool) -> tuple[str, str]:
        types = {left.type, right.type}
        if types == {"text"}:
            keys = self._keys(_collation_of([left, right]))
            key = keys.order if is_ordered else keys.equality
            if is_ordered and (left.members or right.members):
                raise Unsupported("< or > with an enum")  # an index would compare otherwise
            return key(left.sql), key(right.sql)
        if types <= {*INTEGERS} or (len(types) == 1 and types <= {*MOMENTS, "blob"}):
            return left.sql, right.sql
        if types <= {*EXACT}:
            scale = max(left.scale, right.scale)
            return numbers.decimal(left, scale), numbers.decimal(right, scale)
        if types <= {*NUMBERS}:
            return numbers.double(left), numbers.double(right)
        if types <= {*MOMENTS, "text"}:
            return _timestamp(left), _timestamp(right)
        raise Unsupported(f"comparing {left.type} with {right.type}")

    def equality_key(self, term: Term) -> str:
        if term.type == "text":
            return self._keys(term.collation).equality(term.sql)
        return expect(term, *NUMBERS, *MOMENTS, "blob", of="comparing or grouping").sql

    def order_key(self, term: Term) -> str:
        if term.members:
            return f"list_position({list_literal(['', *term.members])}, {term.sql})"
        if term.type == "text":  # the server sorts by `max_sort_length` bytes
            short = f"aegis_guard({term.sql}, length({term.sql}) <= 64, 'a long text in an order')"
            return self._keys(term.collation).order(short)
        return expect(term, *NUMBERS, *MOMENTS, of="the order").sql

    def _like(self, pattern: Term, value: Term) -> Term:
        constant_of(pattern, str, "LIKE")
        keys = self._keys(expect(value, "text", of="LIKE").collation)
        return Term(f"({keys.letters(value.sql)} LIKE {keys.letters(pattern.sql)})", "bool")

    def _group_concat(self, call: Listing) -> Term:
        collation = _collation_of(call.values)
        self._keys(collation)  # which refuses the character sets with longer texts than UTF-8
        return self._documents.group_concat(call, collation)

    def _extreme(self, name: str, value: Term, over: Over) -> Term:
        if value.members:
            raise Unsupported(f"{name}() of an enum")
        if (key := self.order_key(value)) == value.sql:
            return value.with_sql(over(name, key))
        return value.with_sql(over(f"arg_{name}", f"{value.sql}, {key}"))


def _timestamp(term: Term) -> str:
    if term.type != "text":
        return f"CAST({term.sql} AS TIMESTAMP)"
    try:
        if _ISO.fullmatch(term.constant or ""):
            return f"TIMESTAMP '{datetime.fromisoformat(term.constant)}'"
    except ValueError:
        pass
    raise Unsupported("comparing a date with a text that is no plain date")
