"""Finds out whether rows differ only because a query leaves a choice among equal ones.

The source runs the query again with a random last term in each order that decides something. A row
that comes and goes in these answers is one of several right ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import sqlglot
from sqlglot import exp

from aegis_cluster.schemas.catalog import MYSQL
from aegis_cluster.stream.views.dialects.parsed.trees import DIALECTS, PREFIX, parsed
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported
from aegis_cluster.stream.views.verify.comparison import RowDifference, TextRow

if TYPE_CHECKING:
    from aegis_cluster.stream.views.verify.comparison import RowComparison

ANSWERS_MAX: Final = 24
"""Each answer shows a tie with a chance of at least a half."""
ANSWERS_IN_DOUBT_MAX: Final = 120
"""Two ties that have shown on one side each look like one tie beside a wrong row, until one of
them shows on its other side too."""
_BY_POSITION: Final = frozenset({
    "row_number", "ntile", "lag", "lead", "first_value", "last_value", "nth_value",
})  # fmt: skip
_LISTING: Final = frozenset({
    "string_agg", "array_agg", "json_agg", "jsonb_agg", "json_arrayagg", "json_group_array",
})  # fmt: skip
_DECIDING_WORDS: Final = (
    _BY_POSITION | _LISTING | {"limit", "offset", "fetch", "rows", "group_concat"}
)


def may_have_ties(query: str, connector: str) -> bool:
    words = [lexeme.word for lexeme in lexemes_in(query, connector)]
    return not _DECIDING_WORDS.isdisjoint(words) or "distinct on" in " ".join(words)


def shuffled(query: str, connector: str) -> str:
    """Return a query that breaks its ties by chance. Raises `Unsupported`."""
    # `parsed` puts `PREFIX` before these functions' names, so that sqlglot does not rewrite them.
    tree = parsed(query, connector, _BY_POSITION | _LISTING)
    function = "rand" if connector == MYSQL else "random"

    def extended(order: Any, value: Any = None) -> Any:
        order = order or exp.Order(this=value, expressions=[])
        chance = exp.Anonymous(this=function)
        order.append("expressions", sqlglot.parse_one("1", DIALECTS[connector], into=exp.Ordered))
        order.expressions[-1].set("this", chance)
        return order

    for node in [*tree.find_all(exp.Query, exp.Window, exp.Anonymous, exp.GroupConcat)][::-1]:
        name = node.name.lower().removeprefix(PREFIX) if isinstance(node, exp.Anonymous) else ""
        if name:
            node.set("this", node.name.removeprefix(PREFIX))
        if isinstance(node, exp.Window) and _is_by_position(node):
            node.set("order", extended(node.args.get("order")))
        elif isinstance(node, exp.Query) and _chooses_rows(node):
            inner = _as_plain_select(node)
            inner.set("order", extended(inner.args.get("order")))
        elif name in _LISTING or isinstance(node, exp.GroupConcat):
            last = node.this if isinstance(node, exp.GroupConcat) else node.expressions[-1]
            if not node.find(exp.Distinct) and not isinstance(node.parent, exp.Window):
                is_ordered = isinstance(last, exp.Order)
                last.replace(extended(last.copy() if is_ordered else None, last.copy()))
    return str(tree.sql(DIALECTS[connector]))


def _is_by_position(window: Any) -> bool:
    frame = window.args.get("spec")
    name = window.this.name.lower().removeprefix(PREFIX)
    return name in _BY_POSITION or bool(frame and frame.text("kind").upper() == "ROWS")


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


async def beyond_ties(
    difference: RowDifference,
    comparison: RowComparison,
    answer: Callable[[], Awaitable[Sequence[TextRow]]],
) -> RowDifference:
    """Return the part of a difference that no ties explain.

    answer: returns the rows of a `shuffled` query.
    """
    certain = difference.missing
    impossible = difference.extra
    for answers in range(1, ANSWERS_IN_DOUBT_MAX + 1):
        rows = await answer()
        certain = comparison.difference(
            certain, comparison.difference(certain, rows).missing
        ).missing
        impossible = comparison.difference(impossible, rows).missing
        # A tie accounts for one missing and one extra row, and may show on only one side.
        tied_missing = len(difference.missing) - len(certain)
        tied_extra = len(difference.extra) - len(impossible)
        ties = max(tied_missing, tied_extra)
        if len(difference.missing) <= ties and len(difference.extra) <= ties:
            return RowDifference()
        is_in_doubt = len(certain) <= tied_extra and len(impossible) <= tied_missing
        if answers >= ANSWERS_MAX and not is_in_doubt:
            break
    return RowDifference(certain, impossible)
