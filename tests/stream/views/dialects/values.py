"""The edge values of each database's types, and expressions that take and give these types."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from chaos.cdc.databases import run

if TYPE_CHECKING:
    from random import Random

INTEGERS = [
    "0",
    "1",
    "-1",
    "2",
    "3",
    "-3",
    "7",
    "10",
    "12",
    "100",
    "9999",
    "10000",
    "-32768",
    "32767",
]
DECIMALS = [
    "0",
    "0.01",
    "-0.01",
    "0.5",
    "1.5",
    "-2.5",
    "10.05",
    "10.10",
    "1",
    "3",
    "9999.99",
    "10000",
]
FLOATS = [
    "0",
    "0.1",
    "0.5",
    "1.5",
    "2.5",
    "-2.5",
    "2.675",
    "3",
    "123456.789",
    "1e-7",
    "1e15",
    "1e30",
]
WORDS = [
    "", " ", "a", "A", "a ", " a", "ab", "aB", "Ab", "a b", "a_b", "a%", "%", "_", "b", "z",
    "Z", "10", "9", "de", "DE", "é", "É", "e", "ß", "ss", "ı", "İ", "Σ", "я", "Я", "中", "😀",
    "a\tb", "a-b", "ab'c",
]  # fmt: skip
NUMERIC_WORDS = ["12", " 12 ", "-0", "007", "1.50", "1e3", "1_0", "0x1", "true", "2026-02-03"]
DAYS = [
    "2026-01-31", "2024-02-29", "2026-03-08", "2026-11-01", "2026-12-31", "2027-01-03",
    "2021-01-01", "1999-12-31", "1969-12-31", "1500-03-01", "9999-12-31",
]  # fmt: skip
TIMES = [
    "00:00:00",
    "01:30:00",
    "02:30:00",
    "05:30:00",
    "06:30:00",
    "23:59:59.5",
    "12:00:01.000001",
]
MOMENTS = [f"{day} {time}" for day in DAYS for time in TIMES]


class Dialect(NamedTuple):
    """What is generated for one database.

    types: for the name of each, its declaration and its values.
    forms: for the name of a type, expressions that give it. Arguments are types in braces.
    aggregates: the same for those over groups.
    """

    types: dict[str, tuple[str, list[str]]]
    forms: dict[str, list[str]]
    aggregates: dict[str, list[str]]


def forms(text):
    lines = (line.strip().partition(": ") for line in text.strip().splitlines())
    found = {}
    for kind, _, rest in lines:
        found.setdefault(kind, []).extend(rest.split(" | "))
    return found


POSTGRES = Dialect(
    {
        "int2": ("smallint", INTEGERS),
        "int4": ("integer", [*INTEGERS, "2147483647", "-2147483648", "2026"]),
        "int8": (
            "bigint",
            [*INTEGERS, "9223372036854775807", "-9223372036854775808", "9007199254740993"],
        ),
        "numeric": (
            "numeric",
            [*DECIMALS, "0.000412", "1.000", "123456789012.12345678", "1e-12", "NaN"],
        ),
        "money": ("numeric(12, 2)", DECIMALS),
        "float4": ("real", [*FLOATS, "NaN", "Infinity"]),
        "float8": ("float8", [*FLOATS, "NaN", "-Infinity", "1e308", "1e-308"]),
        "text": (
            "text",
            [
                *WORDS,
                *NUMERIC_WORDS,
                "a\\",
                "a\\_b",
                "a\nb",
                "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",
            ],
        ),
        "varchar": ("varchar(5)", WORDS),
        "bpchar": ("char(4)", WORDS),
        "bool": ("boolean", ["t", "f"]),
        "date": ("date", [*DAYS, "infinity", "0044-03-15 BC"]),
        "time": ("time", TIMES),
        "timestamp": ("timestamp", [*MOMENTS, "-infinity"]),
        "timestamptz": ("timestamptz", [*(f"{moment}+00" for moment in MOMENTS[:-14]), "infinity"]),
        "interval": (
            "interval",
            [
                "0",
                "1 mon",
                "30 days",
                "1 day",
                "24:00",
                "-1 day +25:00",
                "1 year 2 mons -3 days",
                "00:00:01.5",
                "-13 mons -00:01:01",
            ],
        ),
        "uuid": ("uuid", [f"{first}0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11" for first in "07a8f"]),
        "bytea": ("bytea", ["", "a", "\\x00", "\\xff", "\\x6100"]),
        "anyenum": ("mood", ["low", "medium", "high"]),
        "jsonb": (
            "jsonb",
            [
                '{"a": "x", "b": {"a": 1}}',
                '{"a": 0.12345678901234567890}',
                '{"a": null}',
                '{"a": true}',
                "[1]",
                "null",
                '"a"',
                '{"a": "é\\"\\n"}',
                '{"a": -5, "b": {"a": "y"}}',
                '{"a": 123456789012345678901}',
            ],
        ),
    },
    forms("""
        int4: {int4} / 10 * 10 | {int2} + {int4} | length({text}) | {date} - {date} | {numeric}::int
        int4: coalesce({int4}, 0) | nullif({int4}, {int2}) | greatest({int4}, {int2}, 1)
        int4: {int4} % 3
        numeric: {numeric} + {money} | {money} * {numeric} | {numeric} / {money} | {int4} / 3.0
        numeric: round({numeric}, 2) | coalesce({money}, 0)
        numeric: CASE WHEN {bool} THEN {money} ELSE 0 END
        numeric: least({numeric}, {money}) | -{numeric} | extract(epoch FROM {interval})
        numeric: {int8}::numeric
        numeric: nullif({numeric}, 1) | 100.0 * {money} / nullif({numeric}, 0) | {float8}::numeric
        money: {numeric}::numeric(12, 2) | {money} - {money} | abs({money})
        float8: {numeric}::float | {float8} * 2 | {int4} / {float8} | {float4} + {float8}
        text: {text} || {int4} | lower({text}) | {numeric}::text | concat({bpchar}, {bool}, {money})
        text: CASE {anyenum} WHEN 'low' THEN 'l' WHEN 'high' THEN {text} END | {anyenum}::text
        text: format('%s-%s', {int4}, {text}) | {jsonb} -> 'b' ->> 'a' | to_char({date}, 'YYYY-MM')
        text: {bpchar}::text | {date}::text | coalesce({varchar}, 'none') | greatest({text}, 'b')
        bool: {numeric} > {money} | {text} < {text} | {varchar} IN ('a', 'B')
        bool: {anyenum} >= 'medium'
        bool: {int4} = ANY ('{{1,2}}') | {text} <> ALL ('{{a,"a b",é}}') | {int4} NOT IN (1, NULL)
        bool: {bool} AND {bool} | {bool} OR NOT {bool} | {bool} IS NOT TRUE | {bool} IS UNKNOWN
        bool: {numeric} IS DISTINCT FROM {money} | {text} IS NULL
        bool: {date} BETWEEN '2024-02-29' AND {timestamp}
        bool: {text} LIKE 'a\\_%' | {bpchar} = {varchar} | {bpchar} = 'a  '
        bool: {timestamptz} < '2026-03-08 01:45'
        bool: {interval} > '1 day' | {float8} < '0.1'
        bool: {uuid} = 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'
        bool: {bytea} = '\\x00' | {time} > '02:30' | {date} < 'infinity'
        bool: {money} = ANY ('{{1.5,0.010}}')
        date: {timestamptz}::date | {date} + 1 | date_trunc('month', {date})::date
        date: least({date}, {date})
        timestamp: {date} + {interval} | {timestamptz} AT TIME ZONE 'Asia/Kolkata'
        timestamp: {timestamp} - interval '1 mon'
        timestamptz: date_trunc('day', {timestamptz}) | {timestamptz} + interval '1 day'
        timestamptz: {date}::timestamptz
        interval: {timestamp} - {timestamp} | {int2} * interval '1 day' | {interval} + {interval}
        anyenum: coalesce({anyenum}, 'low') | greatest({anyenum}, {anyenum}) | {anyenum}::text::mood
        json: json_build_object('id', {int4}, 'a"b', {text}, 'id', {numeric}, 'in', {json})
        json: json_build_array({money}, {bool}, {timestamptz}, {jsonb}) | to_json({date})
        json: row_to_json(row({bpchar}, {float8})) | coalesce(to_json({anyenum}), '[]')
        jsonb: jsonb_build_object('bb', {text}, 'é', {jsonb}, 'c', {uuid}, 'c', {timestamp})
        jsonb: jsonb_build_array({int8}, NULL, {json}) | to_jsonb({numeric}) | {json}::jsonb
        jsonb: coalesce({jsonb}, '{{}}') | CASE WHEN {jsonb} IS NULL THEN 'null' ELSE {jsonb} END
        bpchar: {text}::char(4) | coalesce({bpchar}, {bpchar})::char(4)
    """),
    forms("""
        int8: count(*) | count({numeric}) | count(DISTINCT {numeric}) | sum({int4})
        int8: count(DISTINCT {text})
        int8: count(*) FILTER (WHERE {bool}) | sum(CASE WHEN {bool} THEN 1 ELSE 0 END)
        int8: sum(DISTINCT {int2})
        numeric: sum({numeric}) | sum({money}) | avg({money}) | avg({int4})
        numeric: round(avg({numeric}), 2)
        numeric: sum({int8}) | coalesce(sum({money}) FILTER (WHERE {bool}), 0) | max({money})
        numeric: sum({numeric}) FILTER (WHERE {bool}) | sum({money}) / nullif(count(*), 0)
        numeric: avg(DISTINCT {int2})
        text: min({text}) | max({varchar}) | string_agg(DISTINCT {text}, ',') | max({bpchar})::text
        anyenum: max({anyenum}) | min({anyenum})
        bool: bool_and({bool}) | bool_or({bool})
        date: min({date}) | max({date})
        interval: sum({interval})
        json: json_agg(DISTINCT {text})
        json: coalesce(json_agg(DISTINCT {money}) FILTER (WHERE {bool}), '[]')
        jsonb: jsonb_agg(DISTINCT {date}) | jsonb_build_object('n', count(*), 'sum', sum({numeric}))
    """),
)
MYSQL = Dialect(
    {
        "int": ("int", [*INTEGERS, "2147483647"]),
        "big": ("bigint", [*INTEGERS, "9223372036854775807", "9007199254740993"]),
        "unsigned": ("bigint unsigned", ["0", "1", "2", "7", "18446744073709551615"]),
        "decimal": ("decimal(12, 2)", DECIMALS),
        "float": ("double", FLOATS),
        "text": ("varchar(20)", [*WORDS, "12", "2026-02-03"]),
        "general": ("varchar(20) COLLATE utf8mb4_general_ci", WORDS),
        "unicode": ("text COLLATE utf8mb4_unicode_ci", WORDS),
        "binary": ("varchar(20) COLLATE utf8mb4_bin", WORDS),
        "latin": (
            "char(5) CHARACTER SET latin1",
            [w for w in WORDS if max(w + " ") < "ÿ"] + ["ä", "å", "ü", "y"],
        ),
        "enum": ("enum('low', 'medium', 'high')", ["low", "medium", "high"]),
        "date": ("date", DAYS),
        "datetime": ("datetime(6)", MOMENTS),
        "stamp": ("timestamp NULL", [f"{day} 23:30:00" for day in DAYS[:8]]),
    },
    forms("""
        int: {int} + {big} | {int} - {unsigned} | {int} * {int} | {int} DIV {int} | {big} % {int}
        int: -{int}
        int: abs({int}) | coalesce({int}, 0) | ifnull({int}, {unsigned}) | nullif({int}, {big})
        int: round({int})
        int: if({bool}, 1, {int}) | char_length({text}) | datediff({date}, {datetime})
        int: ({bool}) + 1
        int: year({date}) | quarter({date}) | month({datetime}) | day({stamp}) | dayofmonth({date})
        int: dayofyear({date}) | dayofweek({date}) | weekday({date}) | hour({datetime})
        int: minute({datetime})
        int: CAST({decimal} AS SIGNED) | CASE {text} WHEN 'a' THEN 1 WHEN 'DE' THEN 2 END
        int: floor({int})
        int: floor({int} / 10) * 10 | ceil({decimal}) | ceiling({decimal} / {decimal})
        decimal: {decimal} + {int} | {decimal} * {decimal} | {decimal} - 0.125 | round({decimal}, 1)
        decimal: -{decimal}
        decimal: coalesce({decimal}, 0) | round({int} / {int}, 2) | CAST({int} AS DECIMAL(10, 1))
        decimal: round({decimal})
        decimal: CASE WHEN {bool} THEN {decimal} ELSE 0 END | round({decimal} / {decimal}, 3)
        quotient: {int} / {int} | {decimal} / {int} | 100 * {decimal} / {decimal}
        quotient: coalesce({int} / 3, 0)
        float: {float} + {decimal} | {int} / {float} | {float} * 1e-1
        text: lower({text}) | upper({text}) | lcase({text}) | ucase({text}) | trim({text})
        text: ltrim({text})
        text: rtrim({text}) | left({text}, 1) | right({text}, 2) | substr({text}, 2, 1)
        text: substring({text}, 1, 2)
        text: concat({text}, '-', {int}) | date_format({datetime}, '%Y-%m-%d %H:%i:%s')
        text: coalesce({text}, 'none')
        text: date_format({date}, '%y/%j') | if({bool}, 'yes', 'No') | coalesce({enum}, 'x')
        bool: {text} = {text} | {text} < {text} | {general} = {general} | {general} >= {general}
        bool: {unicode} = {unicode} | {unicode} < {unicode} | {binary} = {binary}
        bool: {binary} > {binary}
        bool: {latin} = {latin} | {latin} < {latin} | {text} = 'DE' | {text} IN ('a', 'É')
        bool: {enum} = 'LOW'
        bool: {text} LIKE 'A%' | {general} LIKE '_' | {unicode} NOT LIKE '%e' | {binary} LIKE 'a_'
        bool: {int} < {decimal} | {big} = {unsigned} | {float} >= {decimal} | {int} <=> {big}
        bool: {big} < {float}
        bool: {int} BETWEEN 1 AND {decimal} | {int} NOT IN (1, NULL) | {date} < {datetime}
        bool: {stamp} >= '2026-03-08'
        bool: {date} = '2026-01-31' | {date} < '2026-01-31 10:00:00' | {text} IS NULL
        bool: {int} IS NOT TRUE
        bool: {bool} AND {int} | {bool} OR NOT {bool} | {date} < curdate() - INTERVAL 9000 DAY
        bool: {datetime} < now() - INTERVAL 30 YEAR
        bool: {date} < current_timestamp() - INTERVAL 30 YEAR
        date: date({datetime}) | CAST({stamp} AS DATE) | {date} + INTERVAL 1 MONTH
        date: date_sub({date}, INTERVAL 1 YEAR)
        datetime: date_add({date}, INTERVAL 90 MINUTE) | {datetime} - INTERVAL 1 WEEK
        datetime: coalesce({datetime}, {datetime})
        text: concat(_utf8mb4'é', {text})
        bool: {general} = _utf8mb4'DE'
        json: json_object('bb', {text}, 'é', {decimal}, 'c', {date}, 'c', {unsigned}, 'in', {json})
        json: json_array({int}, NULL, {enum}, {binary}) | json_array() | json_object()
    """),
    forms("""
        int: count(*) | count({text}) | count(DISTINCT {text}) | max({int})
        int: count(DISTINCT {general})
        decimal: sum({int}) | sum({decimal}) | sum({bool}) | round(avg({decimal}), 2)
        decimal: min({decimal})
        decimal: coalesce(sum({decimal}), 0) | sum(DISTINCT {int})
        decimal: round(100 * sum({int}) / count(*), 1)
        quotient: avg({int}) | avg({decimal}) | sum({decimal}) / count(*)
        date: min({date}) | max({date})
    """),
)
SQLITE = Dialect(
    {
        "int": (
            "INTEGER",
            [*INTEGERS, "9223372036854775807", "-9223372036854775808", "9007199254740993"],
        ),
        "float": ("REAL", FLOATS),
        "number": ("DECIMAL(12, 2)", DECIMALS),
        "text": ("TEXT", [*WORDS, *NUMERIC_WORDS, "a\\_b"]),
        "moment": (
            "DATETIME",
            [*DAYS, *MOMENTS[:20], "2026-02-03T04:05Z", "2026-02-30", "20260203"],
        ),
    },
    forms("""
        int: {int} + {int} | {int} - 1 | {int} * {int} | {int} / {int} | {int} % {int} | -{int}
        int: abs({int})
        int: length({text}) | instr({text}, {text}) | coalesce({int}, 0) | nullif({int}, {number})
        int: ({bool}) + 1
        int: iif({bool}, 1, {int}) | CAST({number} AS INTEGER) | CAST({float} AS INT)
        int: ifnull({int}, 2)
        number: {number} + {int} | {number} * {number} | coalesce({float}, 0) | abs({number})
        number: CASE WHEN {bool} THEN {number} ELSE 0 END | CASE {text} WHEN 'a' THEN 1 ELSE 0.5 END
        float: {float} + {int} | {number} / 2.0 | {int} / {float} | round({float}, 2)
        float: round({number})
        float: CAST({int} AS REAL) | {number} * 1.0 / {int}
        text: lower({text}) | upper({text}) | trim({text}) | ltrim({text}) | rtrim({text})
        text: {text} || {int}
        text: substr({text}, 2) | substring({text}, 1, 2) | replace({text}, {text}, 'x')
        text: CAST({int} AS TEXT)
        text: date({moment}) | datetime({moment}) | strftime('%Y-%m %j %w %H', {moment})
        text: coalesce({moment}, 'none')
        bool: {int} < {number} | {float} = {int} | {text} < {text} | {text} IN ('a', '12')
        bool: {text} LIKE 'A%'
        bool: {text} NOT LIKE {text} | {moment} >= '2026-03' | {moment} < {moment} | {int} IS {int}
        bool: {int} BETWEEN 1 AND {number} | {int} NOT IN (1, NULL) | {text} IS NOT NULL
        bool: {number} IS TRUE
        bool: {bool} AND {int} | {bool} OR NOT {bool}
        json: json_object('b', {text}, 'a', {number}, 'b', {json}) | json_array() | json_object()
        json: json_array({int}, NULL, {moment}, {bool}) | json_array({float})
    """),
    forms("""
        int: count(*) | count({text}) | count(DISTINCT {number}) | sum({int}) | max({int})
        int: sum({bool})
        int: count(*) FILTER (WHERE {bool})
        number: sum({number}) | min({number}) | coalesce(sum({number}), 0)
        float: avg({int}) | total({number}) | avg({number})
        text: min({text}) | max({moment})
    """),
)
DIALECTS = {"postgres": POSTGRES, "mariadb": MYSQL, "mysql": MYSQL, "sqlite": SQLITE}


def literal(text):
    return "NULL" if text is None else "'" + text.replace("'", "''") + "'"


def create_table(address, dialect, name, copies):
    """Create a table with an id, and columns such as `text_0` and `text_1` for each type."""
    columns = (
        f"{kind}_{n} {declared}"
        for kind, (declared, _) in dialect.types.items()
        for n in range(copies)
    )
    run(address, f"CREATE TABLE {name} (id integer PRIMARY KEY, {', '.join(columns)})")


def row_of(dialect, number, copies, rng: Random, *, first=None):
    """Return a row in SQL.

    first: take only so many of the values of each type.
    """
    values = (
        None if rng.random() < 0.1 else rng.choice(some[:first])
        for _, some in dialect.types.values()
        for _ in range(copies)
    )
    return f"({number}, {', '.join(map(literal, values))})"


def filled(form, argument):
    """Return an expression whose arguments a function gives, by their types."""
    text = re.sub(r"(?<!{){(\w+)}", lambda found: argument(found[1]), form)
    return text.replace("{{", "{").replace("}}", "}")


def expression(dialect, kind, depth, column, rng: Random):
    """Return one of a type.

    column: returns a column of a type.
    """
    if kind in dialect.types and (depth <= 0 or kind not in dialect.forms or rng.random() < 0.3):
        return column(kind)
    endless = ("{bool}", "{json}") if depth <= 0 else ()
    choices = [form for form in dialect.forms[kind] if not any(each in form for each in endless)]
    form = rng.choice(choices)
    return f"({filled(form, lambda inner: expression(dialect, inner, depth - 1, column, rng))})"
