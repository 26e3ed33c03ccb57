"""Builds `json` and `jsonb` documents in exactly the text that PostgreSQL prints.

`json` keeps the spaces of the function that has built it. `jsonb` has one form: its keys are
unique, and sorted by their length and then by their bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.stream.views.dialects import json_text
from aegis_cluster.stream.views.dialects.postgres import moments
from aegis_cluster.stream.views.dialects.postgres.calls import (
    INTEGERS,
    PASSED_AS_TEXT,
    TEXTS,
    AggregateCall,
    Rule,
    RuleCall,
    distinct_key,
    numeric_text,
    padded,
)
from aegis_cluster.stream.views.dialects.terms import Term
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.locales import PgLocales

DOCUMENTS: Final = ("json", "jsonb")
ROW: Final = "record"
"""The type of a row as a value. Its SQL is the condition that the row is not null."""
DOCUMENT_ARRAY: Final = "array of documents"
"""The type of `array_agg` over rows or documents. Its SQL is that of the array as `json`."""
_NEW_LINE: Final = "(chr(10) || ' ')"
_PLAIN_FLOATS: Final = {"float4": "1e6", "float8": "1e15"}
"""PostgreSQL prints an exponent from these values on."""


class _Writer(NamedTuple):
    """Writes SQL for the texts of documents of one type. A text is null where its value is."""

    is_binary: bool
    locales: PgLocales

    def value(self, term: Term) -> str:
        kind = term.type
        if term.is_null:
            return "CAST(NULL AS VARCHAR)"
        if self.is_binary and kind in ("json", DOCUMENT_ARRAY):
            return f"CAST({as_jsonb(term).sql} AS VARCHAR)"
        if kind in (*DOCUMENTS, DOCUMENT_ARRAY, *INTEGERS, "bool"):
            return f"CAST({term.sql} AS VARCHAR)"
        if kind == "numeric":
            return numeric_text(term)
        if kind in _PLAIN_FLOATS:
            return rf"regexp_replace(aegis_float({term.sql}, {_PLAIN_FLOATS[kind]}), '\.0$', '')"
        if kind == ROW:
            text = self.object(term.fields, colon=":", comma=",")
            return text if term.sql == "true" else f"CASE WHEN {term.sql} THEN {text} END"
        if kind.startswith("_"):
            items = "pg_items" if kind[1:] in (*INTEGERS, "bool") else "pg_quoted_items"
            return f"{items}({term.sql}, '{', ' if self.is_binary else ','}')"
        return self._string(term)

    def _string(self, term: Term) -> str:
        if term.type in (*TEXTS, *PASSED_AS_TEXT, "anyenum"):
            return json_text.string(padded(term))
        if term.type in ("uuid", "time"):
            text = f"CAST({term.sql} AS VARCHAR)"
        elif term.type in ("date", "timestamp"):
            text = _iso(f"aegis_ordinary({term.sql})")
        elif term.type == "timestamptz":
            local = moments.local(term, self.locales.zone())
            text = f"{_iso(local)} || pg_offset(epoch_us({local}) - epoch_us({term.sql}))"
        else:
            raise Unsupported(f"a value of the type {term.type} in JSON")
        return f"""('"' || {text} || '"')"""

    def key(self, term: Term) -> str:
        if term.type in (*INTEGERS, "numeric", "bool"):
            return f"""('"' || {self.value(term)} || '"')"""
        return self._string(term)

    def object(self, fields: Sequence[tuple[str, Term]], colon: str, comma: str) -> str:
        members = [(name, self.value(term)) for name, term in fields]
        if self.is_binary:
            return json_text.object_of(json_text.in_binary_order(members), ": ", ", ")
        return json_text.object_of(members, colon, comma)


def _iso(moment: str) -> str:
    return f"replace(CAST({moment} AS VARCHAR), ' ', 'T')"


def _built(call: RuleCall, write: Callable[[_Writer], str]) -> Term:
    """Return a document. A `json` also gets its form as `jsonb`, if that can be written."""

    def sql(*, is_binary: bool) -> str:
        return f"CAST({write(_Writer(is_binary, call.locales))} AS JSON)"

    if call.result == "jsonb":
        return call.term(sql(is_binary=True))
    binary = ""
    with suppress(Unsupported):
        binary = sql(is_binary=True)
    return Term(sql(is_binary=False), call.result, jsonb=binary)


def as_jsonb(term: Term) -> Term:
    if not term.jsonb:
        raise Unsupported("turning json into jsonb")
    return Term(term.jsonb, "jsonb")


# ---- functions


def _converted(call: RuleCall) -> Term:
    return _built(call, lambda writer: writer.value(call.arguments[0]))


def _array(call: RuleCall) -> Term:
    return _built(
        call, lambda writer: json_text.array_of([*map(writer.value, call.arguments)], ", ")
    )


def _object(call: RuleCall) -> Term:
    keys, values = call.arguments[::2], call.arguments[1::2]
    if len(keys) > len(values) or any(key.type not in TEXTS for key in keys):
        raise Unsupported(f"{call.title} with a key that is no text, or has no value")
    fields = [(call.constant(2 * at), value) for at, value in enumerate(values)]
    return _built(call, lambda writer: writer.object(fields, colon=" : ", comma=", "))


RULES: Final[dict[str, Rule]] = {
    **{
        f"{kind}_build_{name}({arguments})": rule
        for kind in DOCUMENTS
        for name, rule in (("object", _object), ("array", _array))
        for arguments in ("", "any")
    },
    **{f"to_{kind}(anyelement)": _converted for kind in DOCUMENTS},
    "row_to_json(record)": _converted,
    "array_to_json(anyarray)": _converted,
}


# ---- aggregates


def _list(use: AggregateCall, item: str) -> str:
    if use.window:
        raise Unsupported(f"{use.call.title} in a window")
    items = use._replace(is_distinct=False).over("list", item, is_ordered=True)
    if not use.is_distinct:
        return items
    distinct_key(use.value)  # which refuses the types whose equal values may look different
    return f"aegis_without_repeats({items})"


def _items(use: AggregateCall, comma: str, writer: _Writer) -> str:
    item = json_text.or_null(writer.value(use.value))
    return (
        f"('[' || aegis_joined({_list(use, item)}, '{', ' if writer.is_binary else comma}') || ']')"
    )


def _lines(use: AggregateCall, writer: _Writer) -> str:
    """`json_agg` begins a line for each row or array after the first."""
    if writer.is_binary:
        return _items(use, ", ", writer)
    item = json_text.or_null(f"{_NEW_LINE} || {writer.value(use.value)}")
    return f"('[' || ltrim(aegis_joined({_list(use, item)}, ', '), {_NEW_LINE}) || ']')"


def _aggregated_array(use: AggregateCall) -> Term:
    is_structured = use.value.type == ROW or use.value.type.startswith("_")
    return _built(use.call, partial(_lines, use) if is_structured else partial(_items, use, ", "))


def document_array(use: AggregateCall) -> Term:
    """Translate `array_agg` over rows or documents."""
    return _built(use.call._replace(result=DOCUMENT_ARRAY), partial(_items, use, ","))


def _members(use: AggregateCall, writer: _Writer) -> str:
    key, value = use.call.arguments
    if use.is_distinct or use.window:
        raise Unsupported(f"{use.call.title} with DISTINCT, or in a window")
    name = writer.key(key)
    text = json_text.or_null(writer.value(value))
    if not writer.is_binary:
        member = f"{name} || ' : ' || {text}"
        members = _list(use, member)
        if not use.order:  # whoever parses the text keeps the last value of a key
            distinct = partial(use._replace(is_distinct=True).over, "count")
            is_clear = f"{distinct(name)} = {distinct(member)}"
            members = f"aegis_guard({members}, {is_clear}, 'a key of JSON with two values')"
        return f"('{{ ' || aegis_joined({members}, ', ') || ' }}')"
    order = ", ".join(filter(None, [json_text.binary_order(name), use.order]))
    members = _list(use._replace(order=order), f"[{name}, {text}]")
    return f"aegis_sorted_object({members}, {bool(use.order)})"


def _aggregated_object(use: AggregateCall) -> Term:
    return _built(use.call, partial(_members, use))


AGGREGATES: Final[dict[str, Callable[[AggregateCall], Term]]] = {
    **{f"{kind}_agg(anyelement)": _aggregated_array for kind in DOCUMENTS},
    **{f"{kind}_object_agg(any,any)": _aggregated_object for kind in DOCUMENTS},
}
