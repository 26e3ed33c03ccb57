"""Has the rules for PostgreSQL's texts and JSON."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from typing import Final

from aegis_cluster.stream.views.dialects.postgres.calls import (
    INTEGERS,
    TEXTS,
    Rule,
    RuleCall,
    numeric_text,
    padded,
)
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

JSON_PART: Final = "json part"
"""The type of what `->` returns. Its numbers are texts, so only `->>` may read it."""
_SIMPLE_EXPRESSION: Final = re.compile(
    r"(?:[|^$]|(?:[\w .@/,:=#-]|\\[.\\+*?()$-]|\[\^?[\w .@]+(?:-\w[\w .@]*)*\]|\))[*+?]?"
    r"|\((?![?*]))*",
    re.ASCII,
)
"""Regular expressions that mean the same to PostgreSQL and DuckDB."""
_JSON_KEY: Final = re.compile(r"[^\W\d][\w -]*")


def written(term: Term) -> str:
    """Return SQL for the text that PostgreSQL prints for a value."""
    if term.type in (*TEXTS, "anyenum"):
        return padded(term)  # with the trailing spaces of a `char(n)`
    if term.type == "numeric":
        return numeric_text(term)
    if term.type in (*INTEGERS, "uuid", "json", "jsonb") or term.is_null:
        return f"CAST({term.sql} AS VARCHAR)"
    if term.type in ("date", "timestamp"):
        return f"CAST(aegis_ordinary({term.sql}) AS VARCHAR)"
    if term.type == "bool":
        return f"left(CAST({term.sql} AS VARCHAR), 1)"
    raise Unsupported(f"turning a {term.type} into text")


def _cased(function: str, sql: str, call: RuleCall) -> str:
    # The macro `aegis_matching` fails unless a text matches: here, has only letters whose case both
    # databases change alike.
    pattern = call.locales.cased(call.collation, function)
    return f"{function}(aegis_matching({sql}, {pattern}, 'a letter whose case is in doubt'))"


def _with_case(function: str, call: RuleCall) -> Term:
    return call.term(_cased(function, call.arguments[0].sql, call))


def _like(call: RuleCall, *, is_negated: bool, ignores_case: bool) -> Term:
    text, pattern = call.arguments
    whole = r"'(?s)([^\\]|\\.)*'"
    sides = [padded(text), f"aegis_matching({pattern.sql}, {whole}, 'an unended pattern')"]
    if ignores_case:
        sides = [_cased("lower", side, call) for side in sides]
    return call.term(f"({'NOT ' * is_negated}like_escape({', '.join(sides)}, '\\'))")


def _matches(call: RuleCall, *, is_negated: bool, ignores_case: bool) -> Term:
    pattern: str = call.constant(1)
    if not _SIMPLE_EXPRESSION.fullmatch(pattern):
        raise Unsupported(f"the regular expression {pattern!r}")
    text = call.arguments[0].sql
    if ignores_case:
        call.locales.check_ascii_cases(call.collation)
        text = f"aegis_ascii({text})"
    flags = "(?si)" if ignores_case else "(?s)"
    return call.term(
        f"({'NOT ' * is_negated}regexp_matches({text}, {text_literal(flags + pattern)}))"
    )


def _joined(call: RuleCall) -> Term:
    sides = (
        f"CAST({side.sql} AS VARCHAR)" if side.type in ("bool", "bpchar") else written(side)
        for side in call.arguments
    )
    return call.term(f"({' || '.join(sides)})")


def _concatenated(function: str, call: RuleCall) -> Term:
    return call.term(f"{function}({', '.join(map(written, call.arguments))})")


def _formatted(call: RuleCall) -> Term:
    first, *others = texts = call.constant(0).split("%s")
    values = call.arguments[1:]
    if any("%" in text for text in texts) or len(others) != len(values):
        raise Unsupported("format() with other specifiers than %s")
    parts = (f"{written(v)}, {text_literal(text)}" for v, text in zip(values, others, strict=True))
    return call.term(f"concat({', '.join([text_literal(first), *parts])})")


def _cut(call: RuleCall) -> Term:
    """Only an explicit cast cuts a text."""
    if not call.constant(2):
        raise Unsupported("a text with a limited length")
    length = call.constant(1) - 4
    sql = f"left({call.arguments[0].sql}, {length})"
    if call.result == "varchar":
        return call.term(sql)
    return replace(call.term(f"rtrim({sql}, ' ')"), length=length)


def _json_part(call: RuleCall) -> Term:
    keys = call.constant(1)
    document = call.arguments[0]
    # The macro `pg_json` quotes a document's numbers, so that they are not rounded.
    sql = document.sql if document.type == JSON_PART else f"pg_json({document.sql})"
    for key in keys if isinstance(keys, tuple) else [keys]:
        if not _JSON_KEY.fullmatch(key):  # a number may also be an index
            raise Unsupported(f"the key {key!r} of JSON")
        sql = f"json_extract({sql}, '$.\"{key}\"')"
    return Term(f"pg_json_text({sql})", "text") if call.result == "text" else Term(sql, JSON_PART)


_FROM_ONE: Final = "aegis_guard({1}, {1} > 0, 'a position before the start')"
_LENGTH: Final = "aegis_guard({2}, {2} >= 0, 'a negative length')"
_FILL: Final = "aegis_guard({2}, {2} <> '', 'an empty text')"
RULES: Final[dict[str, Rule]] = {
    **{
        f"{'!' * is_negated}{operator}{'*' * ignores_case}({kind},text)": partial(
            rule, is_negated=is_negated, ignores_case=ignores_case
        )
        for operator, rule, kind in (
            ("~~", _like, "text"),
            ("~~", _like, "bpchar"),
            ("~", _matches, "text"),
        )
        for is_negated in (False, True)
        for ignores_case in (False, True)
    },
    **{f"{name}(text)": partial(_with_case, name) for name in ("lower", "upper")},
    **{
        f"{name}({kind})": "CAST(length({0}) AS INTEGER)"
        for name in ("length", "char_length", "character_length")
        for kind in ("text", "bpchar")
    },
    **{f"{name}(text,int4)": f"substr({{0}}, {_FROM_ONE})" for name in ("substr", "substring")},
    **{
        f"{name}(text,int4,int4)": f"substr({{0}}, {_FROM_ONE}, {_LENGTH})"
        for name in ("substr", "substring")
    },
    **{
        f"{name}(text)": f"{name.removeprefix('b')}({{0}}, ' ')"
        for name in ("btrim", "ltrim", "rtrim")
    },
    **{
        f"{name}(text,text)": f"{name.removeprefix('b')}({{0}}, {{1}})"
        for name in ("btrim", "ltrim", "rtrim")
    },
    "left(text,int4)": "left({0}, {1})",
    "right(text,int4)": "right({0}, aegis_guard({1}, {1} > -2147483648, 'the least integer'))",
    **{f"{name}(text,int4,text)": f"{name}({{0}}, {{1}}, {_FILL})" for name in ("lpad", "rpad")},
    **{
        f"{name}(text,text)": "CAST(strpos({0}, {1}) AS INTEGER)" for name in ("strpos", "position")
    },
    **{f"{operator}(jsonb,text)": _json_part for operator in ("->", "->>")},
    **{f"{operator}(jsonb,_text)": _json_part for operator in ("#>", "#>>")},
    "||(text,text)": _joined,
    "||(text,anynonarray)": _joined,
    "||(anynonarray,text)": _joined,
    "concat(any)": partial(_concatenated, "concat"),
    "concat_ws(text,any)": partial(_concatenated, "concat_ws"),
    "format(text,any)": _formatted,
    "replace(text,text,text)": "replace({0}, {1}, {2})",
    "split_part(text,text,int4)": (
        "CASE WHEN {0} || {1} || {2} IS NOT NULL THEN split_part({0},"
        " aegis_guard({1}, {1} <> '', 'an empty text'), aegis_guard({2}, {2} <> 0, 'field 0')) END"
    ),
    "starts_with(text,text)": "starts_with({0}, {1})",
    "md5(text)": "md5({0})",
    "text(bpchar)": "{0}",
    "text(bool)": "CAST({0} AS VARCHAR)",
    "varchar(varchar,int4,bool)": _cut,
    "bpchar(bpchar,int4,bool)": _cut,
    "text::uuid": (
        "CAST(aegis_matching({0}, '[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}',"
        " 'an unusual uuid') AS UUID)"
    ),
    "text::bool": "(aegis_matching({0}, 'true|false', 'an unusual boolean') = 'true')",
}
