"""Builds JSON and lists in exactly the text that MySQL or MariaDB prints.

MySQL's JSON is a type of its own, with sorted keys. MariaDB's is a text, in the order of the call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from aegis_cluster.stream.views.dialects import json_text
from aegis_cluster.stream.views.dialects.mysql.numbers import EXACT
from aegis_cluster.stream.views.dialects.parsed.rules import Listing, members_of
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.syntax import Unsupported


def written(term: Term, of: str) -> str:
    """Return SQL for the text of a value."""
    if term.type == "text":
        return term.sql
    if term.type == "date":
        return f"CAST(aegis_ordinary({term.sql}) AS VARCHAR)"
    # The server's plan decides how many places a computed decimal has within an expression.
    if term.type in EXACT and (term.is_column or not term.scale):
        return f"CAST({term.sql} AS VARCHAR)"
    raise Unsupported(f"{of} of {'a computed decimal' if term.scale else term.type}")


class MySQLDocuments:
    """The rules of one server. They raise `Unsupported`.

    ask: runs a query on it.
    """

    def __init__(self, ask: Callable[[str], list[Any]], *, is_mariadb: bool) -> None:
        self._ask = ask
        self._is_mariadb = is_mariadb

    def _value(self, term: Term) -> str:
        if term.is_null:
            return "CAST(NULL AS VARCHAR)"
        if term.is_document or term.type == "json":
            return f"CAST({term.sql} AS VARCHAR)"
        if term.has_subtype:
            raise Unsupported("a value in JSON that may be a truth value or a document")
        if self._is_mariadb and not (term.collation or "utf8mb4").startswith("utf8mb4"):
            raise Unsupported(f"a text in the collation {term.collation} in JSON")
        if term.type == "datetime" and not self._is_mariadb:
            return f"""strftime(aegis_ordinary({term.sql}), '"%Y-%m-%d %H:%M:%S.%f"')"""
        text = written(term, "JSON")
        return text if term.type in EXACT else json_text.string(text)

    def _document(self, text: str) -> Term:
        if not self._is_mariadb:
            return Term(f"CAST({text} AS JSON)", "json")
        # The collation of such a text is in doubt. An unknown name keeps it from being compared.
        return Term(text, "text", collation="of JSON", is_document=True, has_subtype=True)

    def array(self, *values: Term) -> Term:
        return self._document(json_text.array_of([*map(self._value, values)], ", "))

    def object(self, *arguments: Term) -> Term:
        members = [(name, self._value(value)) for name, value in members_of(arguments)]
        if not self._is_mariadb:
            members = json_text.in_binary_order(members)
        return self._document(json_text.object_of(members, ": ", ", "))

    # ---- aggregates

    def _joined(self, call: Listing, item: str, separator: str) -> str:
        """Return SQL for a list. It fails where the server would cut it, or leaves a choice."""
        terms = []
        for term in call.order:
            # Some versions sort a null as a zero here.
            is_known = f"{term.key} IS NOT NULL OR {item} IS NULL"
            guarded = f"aegis_guard({term.key}, {is_known}, 'a null in an order')"
            terms.append(f"{guarded if call.has_own_order else term.key} {term.how}")
        items = f"list({item} ORDER BY {', '.join(terms)}) FILTER (WHERE {item} IS NOT NULL)"
        if call.distinct_key:
            is_alone = f"count(DISTINCT {item}) = count(DISTINCT {call.distinct_key})"
            items = f"aegis_without_repeats({items})"
            items = f"aegis_guard({items}, {is_alone}, 'a value in two spellings')"
        return f"aegis_joined({items}, {text_literal(separator)})"

    def _uncut(self, text: str) -> str:
        ((limit,),) = self._ask("SELECT @@group_concat_max_len")
        return f"my_uncut({text}, {int(limit)})"

    def group_concat(self, call: Listing, collation: str | None) -> Term:
        item = " || ".join(written(value, "group_concat()") for value in call.values)
        separator = "," if call.separator is None else call.separator
        if not separator.isascii() and not (collation or "utf8mb4").startswith("utf8mb4"):
            raise Unsupported("a separator beyond ASCII")
        text = self._uncut(self._joined(call, f"({item})", separator))
        return Term(text, "text", collation=collation)

    def aggregated_array(self, call: Listing) -> Term:
        if call.distinct_key:
            raise Unsupported("json_arrayagg() with DISTINCT")
        item = json_text.or_null(self._value(call.values[0]))
        if not self._is_mariadb:
            return self._document(f"'[' || {self._joined(call, item, ', ')} || ']'")
        return self._document(self._uncut(f"'[' || {self._joined(call, item, ',')} || ']'"))

    def aggregated_object(self, call: Listing) -> Term:
        key, value = call.values
        text = written(key, "a key of JSON")
        name = json_text.string(text)
        item = json_text.or_null(self._value(value))
        if not self._is_mariadb:
            members = f"list([{name}, {item}] ORDER BY {json_text.binary_order(name)})"
            return self._document(f"aegis_sorted_object({members}, false)")
        # Versions differ in whether they escape a key, and in what a null does.
        is_plain = f"""coalesce({name} = '"' || {text} || '"', false)"""
        name = f"aegis_guard({name}, {is_plain}, 'a key of JSON that is null or needs escapes')"
        members = self._joined(call, f"({name} || ':' || {item})", ", ")
        return self._document(self._uncut(f"'{{' || {members} || '}}'"))
