"""Defines the functions that queries call once they are translated to DuckDB's SQL.

A *guard* passes its value on, or fails. After a failure the source database computes the view, so a
translation has to be right only for the values that its guards let through.

Each use of a macro's parameter repeats the argument. Long macros bind theirs once, by a lambda.
"""

from __future__ import annotations

import re
from collections import Counter
from functools import cache
from typing import Any, Final

from aegis_cluster.schemas.catalog import POSTGRES
from aegis_cluster.stream.views.lexemes import lexemes_in

_GUARDS: Final = {
    # A cast fails in the place of error(), which DuckDB does not allow everywhere.
    "aegis_guard(x, holds, what)": (
        "CASE WHEN CAST(CASE WHEN NOT holds THEN 'It has met ' || what ELSE 'true' END AS BOOLEAN)"
        " THEN x END"
    ),
    "aegis_matching(x, pattern, what)": "aegis_guard(x, regexp_full_match(x, pattern), what)",
    "aegis_ascii(x)": "aegis_matching(x, '[ -~]*', 'a text beyond ASCII')",
    "aegis_finite(x)": "aegis_guard(x, isfinite(x), 'a float that is not finite')",
    "aegis_ordinary(x)": (
        "aegis_guard(x, x BETWEEN '1000-01-02' AND '9999-12-30', 'a very distant date')"
    ),
    # Editions of the time zones differ in earlier years.
    "aegis_modern(x)": (
        "aegis_guard(x, x BETWEEN '1970-01-02' AND '2099-12-30', 'a time outside 1970 to 2099')"
    ),
    "aegis_number(x)": r"aegis_matching(x, '-?\d+(\.\d+)?', 'a number in an unusual form')",
}
_DECIMALS: Final = {
    "aegis_places(x)": r"length(regexp_extract(x, '\.(\d*)', 1))",
    "aegis_digits(x)": "CAST(replace(x, '.', '') AS HUGEINT)",
    "aegis_within(x, scale)": (
        "aegis_guard(x, aegis_places(rtrim(x, '0')) <= scale, 'a number with many decimal places')"
    ),
    # The text of a DECIMAL with a scale above zero, cut or filled to a number of places.
    "aegis_with_places(x, scale, places)": (
        """list_transform([{'x': CAST(x AS VARCHAR), 'n': places}], lambda "#v": rpad("#v".x,"""
        """ CAST(length("#v".x) - scale + "#v".n - CAST("#v".n = 0 AS INTEGER) AS INTEGER),"""
        " '0'))[1]"
    ),
    "aegis_padded(digits, places)": (
        "repeat('0', places + 1 - length(CAST(abs(digits) AS VARCHAR))) || abs(digits)"
    ),
    "aegis_scaled(digits, places)": (
        """list_transform([{'d': digits, 'n': places}], lambda "#s":"""
        """ CASE WHEN "#s".n = 0 THEN CAST("#s".d AS VARCHAR) ELSE"""
        """ CASE WHEN "#s".d < 0 THEN '-' ELSE '' END"""
        """ || left(aegis_padded("#s".d, "#s".n), -"#s".n)"""
        """ || '.' || right(aegis_padded("#s".d, "#s".n), "#s".n) END)[1]"""
    ),
    "aegis_shifted(digits, places)": "CAST(digits || repeat('0', places) AS HUGEINT)",
    "aegis_nonzero(x)": "aegis_guard(x, x <> 0, 'a division by zero')",
}
_LISTS: Final = {
    "aegis_joined(items, separator)": (
        """list_transform([items], lambda "#j": aegis_guard(list_aggr("#j", 'string_agg',"""
        """ separator), len("#j") = list_count("#j"), 'a null as a key of JSON'))[1]"""
    ),
    "aegis_without_repeats(items)": (
        """list_transform([items], lambda "#l": list_filter("#l","""
        """ lambda "#x", "#i": "#i" = 1 OR "#x" <> "#l"["#i" - 1]))[1]"""
    ),
}
_JSON: Final = {
    # Programs differ in the case of the letters in an escape such as \u001f.
    "aegis_json_string(x)": (
        r"CAST(to_json(aegis_matching(x, '[^\x00\x0b\x0e\x0f\x1a-\x1f]*',"
        " 'a rare control character in JSON')) AS VARCHAR)"
    ),
    "aegis_float(x, most)": (
        """list_transform([x], lambda "#f": aegis_guard(CAST("#f" AS VARCHAR), abs("#f") < most"""
        """ AND (abs("#f") > 1e-4 OR "#f" = 0 AND NOT signbit("#f")),"""
        " 'a float with an exponent in JSON'))[1]"
    ),
    # Its members are sorted pairs of a name and a value. The last of each name counts.
    "aegis_sorted_object(members, is_ordered)": (
        """'{' || aegis_joined(list_transform([members], lambda "#l": list_transform("""
        """list_filter("#l", lambda "#m", "#i": "#m"[1] IS NULL OR aegis_guard("""
        """ "#m"[1] IS DISTINCT FROM "#l"["#i" + 1][1],"""
        """ is_ordered OR "#m"[1] <> "#l"["#i" + 1][1] OR "#m" = "#l"["#i" + 1],"""
        """ 'a key of JSON with two values')),"""
        """ lambda "#p": "#p"[1] || ': ' || "#p"[2]))[1], ', ') || '}'"""
    ),
}
_POSTGRES: Final = {
    # PostgreSQL chooses the scale of a quotient by the first digits in base 10,000.
    "pg_exponent(d, n)": "length(CAST(abs(d) AS VARCHAR)) - n - 1",
    "pg_weight(d, n)": "CASE WHEN d = 0 THEN 0 ELSE (pg_exponent(d, n) + 400) // 4 - 100 END",
    "pg_first(d, n)": "CAST(left(abs(d) || '000', (pg_exponent(d, n) + 400) % 4 + 1) AS INTEGER)",
    "pg_quotient_places(a, m, b, n)": (
        "greatest(m, n, 16 - 4 * (pg_weight(a, m) - pg_weight(b, n)"
        " - CAST(pg_first(a, m) <= pg_first(b, n) AS INTEGER)))"
    ),
    "pg_operands(x, y)": (
        """list_transform([{'x': x, 'y': y}], lambda "#t": {'a': aegis_digits("#t".x),"""
        """ 'm': aegis_places("#t".x), 'b': aegis_digits("#t".y), 'n': aegis_places("#t".y)})"""
    ),
    "pg_multiply(x, y)": (
        """list_transform(pg_operands(x, y), lambda "#o":"""
        """ aegis_scaled("#o".a * "#o".b, "#o".m + "#o".n))[1]"""
    ),
    "pg_divide(x, y)": (
        """list_transform(list_transform(pg_operands(x, y), lambda "#o": struct_insert("#o","""
        """ r := pg_quotient_places("#o".a, "#o".m, "#o".b, "#o".n))), lambda "#q":"""
        """ aegis_scaled(sign("#q".a) * sign("#q".b) * ((2 * aegis_shifted(abs("#q".a),"""
        """ "#q".r + "#q".n - "#q".m) + abs("#q".b))"""
        """ // (2 * aegis_nonzero(abs("#q".b)))), "#q".r))[1]"""
    ),
    "pg_float(x, is_zero_right)": (
        "aegis_guard(x, isfinite(x) AND (x <> 0 OR is_zero_right), 'a float out of range')"
    ),
    "pg_months(x)": "12 * year(x) + month(x)",
    "pg_micros(x)": "(hour(x) * 60 + minute(x)) * 60000000 + microsecond(x)",
    "pg_span(x)": "CAST(30 * pg_months(x) + day(x) AS HUGEINT) * 86400000000 + pg_micros(x)",
    "pg_offset(micros)": (
        """list_transform([micros // 1000000], lambda "#z": aegis_guard(printf('%s%02d:%02d',"""
        """ CASE WHEN "#z" < 0 THEN '-' ELSE '+' END, abs("#z") // 3600, abs("#z") // 60 % 60),"""
        """ "#z" % 60 = 0, 'an offset with seconds'))[1]"""
    ),
    "pg_items(items, comma)": (
        """list_transform([items], lambda "#a": CASE WHEN len("#a") = 0 THEN '[]' ELSE '[' ||"""
        """ list_aggr(list_transform("#a", lambda "#e": coalesce(CAST("#e" AS VARCHAR), 'null')),"""
        """ 'string_agg', comma) || ']' END)[1]"""
    ),
    "pg_quoted_items(items, comma)": (
        """pg_items(list_transform(items, lambda "#w": aegis_json_string(CAST("#w" AS VARCHAR))),"""
        " comma)"
    ),
    # As texts, its numbers are not rounded.
    "pg_json(x)": r"""regexp_replace(x, '"((?:[^"\\]|\\.)*)"|(-?\d[\d.]*)', '"\1\2"', 'g')""",
    "pg_json_text(x)": (
        "aegis_guard(x ->> '$', json_type(x) NOT IN ('OBJECT', 'ARRAY'), 'JSON in place of a text')"
    ),
}
_MYSQL: Final = {
    "my_uncut(x, most)": (
        """list_transform([x], lambda "#c": aegis_guard("#c", strlen("#c") <= most,"""
        " 'a list beyond group_concat_max_len'))[1]"
    ),
    "my_letters(x, known, letters, same)": (
        "CASE WHEN regexp_full_match(x, '[ -~]*') THEN upper(x)"
        " ELSE translate(aegis_matching(x, known, 'a letter whose weight is in doubt'),"
        " letters, same) END"
    ),
    # The server cuts a quotient off after nine digits, or a multiple of that.
    "my_divide(x, y, shift, places)": (
        "aegis_scaled(aegis_shifted(aegis_digits(x), shift) // nullif(aegis_digits(y), 0), places)"
    ),
}
_SQLITE: Final = {
    # Versions print 15 digits or more.
    "lite_float(x)": (
        """list_transform([aegis_float(x, 1e14)], lambda "#d": aegis_guard("#d","""
        """ length(ltrim(replace("#d", '.', ''), '-0')) <= 15, 'a long float in JSON'))[1]"""
    ),
    "lite_exact(x)": "aegis_guard(x, abs(x) < 9e15, 'a number that a float would round')",
    "lite_text(x)": "aegis_guard(x, TRY_CAST(x AS DOUBLE) IS NULL, 'a number in place of a date')",
    # Programs differ in what they make of a float that is almost halfway.
    "lite_round(x, factor)": (
        """list_transform([x * factor], lambda "#r": aegis_guard(round("#r") / factor,"""
        """ abs("#r") < 1e11 AND abs(abs("#r" - trunc("#r")) - 0.5) > 1e-4,"""
        """ 'a float that is rounded halfway'))[1]"""
    ),
}
MACROS: Final = {**_GUARDS, **_DECIMALS, **_LISTS, **_JSON, **_POSTGRES, **_MYSQL, **_SQLITE}


def guard_in(error: str) -> str:
    """Return what a guard has said in an error of DuckDB; any other error as it is."""
    found = re.search("'(It has met .*?)' to BOOL", error)
    return found[1] if found else error


def define(connection: Any) -> None:
    """Create the macros for one connection, unless it has them."""
    if connection.execute("SELECT getvariable('aegis_macros')").fetchall() != [(None,)]:
        return
    created = (f"CREATE OR REPLACE TEMP MACRO {head} AS {body}" for head, body in MACROS.items())
    connection.execute("; ".join([*created, "SET VARIABLE aegis_macros = true"]))


def expanded_size(sql: str) -> int:
    """Return about how many words a query has once its macros are replaced."""
    return _word_counts(sql).total()


def _word_counts(sql: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    calls: list[tuple[int, list[int]]] = []  # the copies of each open call, and of its arguments
    copies = 1
    last = ""
    for lexeme in lexemes_in(sql, POSTGRES):
        counts[lexeme.word] += copies
        if lexeme.word in ("(", "[", "{"):
            calls.append((copies, [*_repeats(last)]))
        if lexeme.word in (")", "]", "}"):
            copies = calls.pop()[0]
        elif lexeme.word in ("(", ",") and calls and calls[-1][1]:
            copies = calls[-1][0] * calls[-1][1].pop(0)
        last = lexeme.word
    return counts


@cache
def _repeats(name: str) -> tuple[int, ...]:
    """Return how often a macro repeats each of its arguments; nothing for other names."""
    for head, body in MACROS.items():
        if head.startswith(f"{name}("):
            counts = _word_counts(body)
            return tuple(counts[each] for each in head[len(name) + 1 : -1].split(", "))
    return ()
