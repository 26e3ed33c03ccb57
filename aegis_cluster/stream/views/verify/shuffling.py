"""Gives each order that decides something in a query a random last term."""

from __future__ import annotations

from typing import Any

import sqlglot
from sqlglot import exp

from aegis_cluster.schemas.catalog import MYSQL
from aegis_cluster.stream.views.dialects.parsed.trees import DIALECTS, FUNCTION_PREFIX, parsed
from aegis_cluster.stream.views.syntax import Unsupported
from aegis_cluster.stream.views.verify.ties import BY_POSITION, LISTING


def shuffled(query: str, connector: str, *, only_ordered_lists: bool = False) -> str:
    """Return a query that breaks its ties by chance. Raises `Unsupported`.

    only_ordered_lists: leave the aggregates without an ORDER BY as they are.
    """
    # These functions get a prefix, so that sqlglot does not rewrite them.
    tree = parsed(query, connector, BY_POSITION | LISTING)
    function = "rand" if connector == MYSQL else "random"

    def extended(order: Any, value: Any = None) -> Any:
        order = order or exp.Order(this=value, expressions=[])
        chance = exp.Anonymous(this=function)
        order.append("expressions", sqlglot.parse_one("1", DIALECTS[connector], into=exp.Ordered))
        order.expressions[-1].set("this", chance)
        return order

    for node in [*tree.find_all(exp.Query, exp.Window, exp.Anonymous, exp.GroupConcat)][::-1]:
        name = (
            node.name.lower().removeprefix(FUNCTION_PREFIX)
            if isinstance(node, exp.Anonymous)
            else ""
        )
        if name:
            node.set("this", node.name.removeprefix(FUNCTION_PREFIX))
        if isinstance(node, exp.Window) and _is_by_position(node):
            node.set("order", extended(node.args.get("order")))
        elif isinstance(node, exp.Query) and _chooses_rows(node):
            inner = _as_plain_select(node)
            inner.set("order", extended(inner.args.get("order")))
        elif name in LISTING or isinstance(node, exp.GroupConcat):
            last = node.this if isinstance(node, exp.GroupConcat) else node.expressions[-1]
            is_ordered = isinstance(last, exp.Order)
            is_fixed = node.find(exp.Distinct) or isinstance(node.parent, exp.Window)
            if not is_fixed and (is_ordered or not only_ordered_lists):
                last.replace(extended(last.copy() if is_ordered else None, last.copy()))
    return str(tree.sql(DIALECTS[connector]))


def _is_by_position(window: Any) -> bool:
    frame = window.args.get("spec")
    name = window.this.name.lower().removeprefix(FUNCTION_PREFIX)
    return name in BY_POSITION or bool(frame and frame.text("kind").upper() == "ROWS")


def _chooses_rows(query: Any) -> bool:
    distinct = query.args.get("distinct")
    is_distinct_on = isinstance(distinct, exp.Distinct) and distinct.args.get("on")
    return bool(query.args.get("limit") or query.args.get("offset") or is_distinct_on)


def _as_plain_select(query: Any) -> Any:
    """DISTINCT and UNION can be ordered only by their results."""
    distinct = query.args.get("distinct")
    if not isinstance(query, exp.Select) or (distinct and not distinct.args.get("on")):
        raise Unsupported("LIMIT after DISTINCT or UNION")
    return query
