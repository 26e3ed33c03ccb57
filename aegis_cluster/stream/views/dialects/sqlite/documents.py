"""Builds JSON and lists in exactly the text that SQLite prints."""

from __future__ import annotations

from aegis_cluster.stream.views.dialects import json_text
from aegis_cluster.stream.views.dialects.parsed.rules import (
    Listing,
    constant_of,
    expect,
    members_of,
)
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.syntax import Unsupported


def _value(term: Term) -> str:
    if term.is_null or term.is_document or term.type == "int":
        return f"CAST({term.sql} AS VARCHAR)"
    if term.type == "float":
        return f"lite_float({term.sql})"
    if term.type == "number" and term.is_column:  # which stores a whole number as an integer
        return rf"regexp_replace(lite_float({term.sql}), '\.0$', '')"
    if term.has_subtype:  # whether it is still JSON depends on the version and on the plan
        raise Unsupported("JSON that has passed through another expression or a subquery")
    return json_text.string(expect(term, "text", "moment", of="JSON").sql)


def _document(text: str) -> Term:
    return Term(text, "text", is_document=True, has_subtype=True)


def array(*values: Term) -> Term:
    return _document(json_text.array_of([*map(_value, values)], ","))


def object_(*arguments: Term) -> Term:
    members = [(name, _value(value)) for name, value in members_of(arguments)]
    return _document(json_text.object_of(members, ":", ","))


# ---- aggregates, which have an order since SQLite 3.44


def _joined(call: Listing, item: str, separator: str, *conditions: str) -> str:
    order = ", ".join(f"{term.key} {term.how}" for term in call.order)
    condition = " AND ".join(filter(None, [call.condition, *conditions]))
    items = f"list({item} ORDER BY {order})" + f" FILTER (WHERE {condition})" * bool(condition)
    if call.distinct_key:
        items = f"aegis_without_repeats({items})"
    return f"aegis_joined({items}, {text_literal(separator)})"


def group_concat(call: Listing) -> Term:
    value, *rest = call.values
    separator = constant_of(rest[0], str, "group_concat()") if rest else ","
    item = f"CAST({expect(value, 'int', 'text', 'moment', of='group_concat()').sql} AS VARCHAR)"
    text = _joined(call, item, separator, f"{item} IS NOT NULL")
    # Versions differ in whether an empty result is null.
    return Term(rf"aegis_matching({text}, '[^\x00]+', 'an empty list or a NUL')", "text")


def group_array(call: Listing) -> Term:
    items = _joined(call, json_text.or_null(_value(call.values[0])), ",")
    return _document(f"concat('[', {items}, ']')")


def group_object(call: Listing) -> Term:
    name, value = call.values
    key = json_text.string(expect(name, "text", of="a key of JSON").sql)
    members = _joined(call, f"{key} || ':' || {json_text.or_null(_value(value))}", ",")
    return _document(f"concat('{{', {members}, '}}')")
