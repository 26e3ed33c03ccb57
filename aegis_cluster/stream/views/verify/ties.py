"""Finds out whether rows differ only because a query leaves a choice among equal ones.

The source runs the query again with a random last term in each order that decides something. A row
that comes and goes in these answers is one of several right ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.verify.comparison import RowDifference, TextRow

if TYPE_CHECKING:
    from aegis_cluster.stream.views.verify.comparison import RowComparison

ANSWERS_MAX: Final = 24
"""Each answer shows a tie with a chance of at least a half."""
ANSWERS_IN_DOUBT_MAX: Final = 120
"""Two ties that have shown on one side each look like one tie beside a wrong row, until one of
them shows on its other side too."""
BY_POSITION: Final = frozenset({
    "row_number", "ntile", "lag", "lead", "first_value", "last_value", "nth_value",
})  # fmt: skip
LISTING: Final = frozenset({
    "string_agg", "array_agg", "json_agg", "jsonb_agg", "json_arrayagg", "json_group_array",
    "json_object_agg", "jsonb_object_agg", "json_group_object",
})  # fmt: skip
_DECIDING_WORDS: Final = (
    BY_POSITION | LISTING | {"limit", "offset", "fetch", "rows", "group_concat"}
)


def may_have_ties(query: str, connector: str) -> bool:
    words = [lexeme.word for lexeme in lexemes_in(query, connector)]
    return not _DECIDING_WORDS.isdisjoint(words) or "distinct on" in " ".join(words)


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
