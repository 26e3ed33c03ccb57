"""Lets a query read the time from a table of one row, so that a refresh is a change like others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.query.trees import nodes_in
from aegis_cluster.stream.views import syntax

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree

TABLE: Final = "#clock"
COLUMN: Final = "#now"
_NOW: Final = f'(SELECT "{COLUMN}" FROM "{TABLE}")'
_WORDS: Final = {
    "current_timestamp": _NOW,
    "current_date": f"{_NOW}::DATE",
    "current_time": f"{_NOW}::TIMETZ",
    "localtimestamp": f"{_NOW}::TIMESTAMP",
    "localtime": f"{_NOW}::TIMESTAMP::TIME",
}
_FUNCTIONS: Final = {
    **dict.fromkeys(("now", "get_current_timestamp", "transaction_timestamp"), _NOW),
    **dict.fromkeys(("today", "current_date"), _WORDS["current_date"]),
    "get_current_time": _WORDS["current_time"],
    "current_localtimestamp": _WORDS["localtimestamp"],
    "current_localtime": _WORDS["localtime"],
}
_OF_ONE_VALUE: Final = {"ago": f"{_NOW} - ({{}})", "age": f"age({_NOW}::DATE, {{}})"}


def uses_in(query: SyntaxTree) -> list[SyntaxTree]:
    """Return the expressions that read the clock, the innermost first."""
    return [node for node in nodes_in(query) if _form(node)][::-1]


def point_to_table(query: SyntaxTree) -> None:
    """Change a query in place, so that it reads `TABLE` instead of the clock."""
    for node in uses_in(query):
        values = (syntax.text_of(argument["expression"]) for argument in node.get("arguments", ()))
        (other,) = syntax.query_of(f"SELECT {_form(node).format(*values)}")["select_list"]
        syntax.become(node, syntax.named(other, node["alias"]))


def _form(node: SyntaxTree) -> str:
    if "function_name" not in node:
        return _WORDS.get(syntax.bare_name(node) or "", "")
    forms = {0: _FUNCTIONS, 1: _OF_ONE_VALUE}.get(len(node.get("arguments", ())), {})
    return forms.get(node["function_name"].lower(), "")
