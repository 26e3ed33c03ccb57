"""Keeps the first rows of a relation in an order, for `LIMIT`.

It stores more rows than are wanted, and always all up to its last one. A changed row behind that
one does not matter. So the input is sorted again only once too many stored rows have gone.

For `ORDER BY total DESC LIMIT 10`, the stored rows are chosen by a statement of this form, where
`"#1"` is the column `total` and the other terms decide ties:

    FROM (candidates) ORDER BY "#1" DESC, "#0", "#1" LIMIT 120
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.groups import input_columns, input_name
from aegis_cluster.stream.views.relations import Change, Relation, renamed

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree

SPARE_ROWS: Final = 100
"""A `TopRows` stores twice as many rows as are wanted, and this many."""


class TopRows(Relation):
    """At least the first rows of its input, if that has so many.

    order: an ORDER BY over `input_columns`, or None.
    wanted: their number.
    """

    def __init__(self, source: Relation, order: SyntaxTree | None, wanted: int) -> None:
        super().__init__(source.tables, source.width, [source])
        self._source = source
        self._wanted = wanted
        self._capacity = 2 * wanted + SPARE_ROWS
        self._has_all = True
        terms = [*map(syntax.text_of, input_columns(source.width))]  # they decide ties
        self._names = ", ".join(terms)
        self._order = ", ".join([syntax.order_text(order), *terms] if order else terms)

    def needs_table(self, source: Relation) -> bool:
        return False

    def everything(self) -> str:
        return self._first_of(self._named(self._source.rows()))

    def fill(self) -> None:
        super().fill()
        self._has_all = self.size < self._capacity

    def counts(self) -> list[int]:
        return [*super().counts(), int(self._has_all)]

    def restore(self, counts: Sequence[int]) -> None:
        super().restore(counts)
        self._has_all = bool(counts[-1])

    def _named(self, rows: str, *more: str) -> str:
        return renamed(rows, [*map(input_name, range(self.width))], *more)

    def _first_of(self, query: str) -> str:
        first = f"FROM ({query}) ORDER BY {self._order} LIMIT {self._capacity}"
        return f"FROM ({first}) AS q({', '.join(self.columns)})"

    def change(self, changed: Collection[Relation]) -> Change:
        fresh = f"{self.name}_fresh"
        size = self.tables.store(fresh, self._first_of(self._known()))
        if size < self._wanted and not self._has_all:
            size = self.tables.store(fresh, self.everything())
            self._has_all = True
        self._has_all &= size < self._capacity
        return Change(f"FROM {self.name}", f"FROM {fresh}")

    def _known(self) -> str:
        """Return a query for the input's rows up to the last stored one."""
        delta = self._source.delta
        stored = self._named(self.name, "false AS is_new")
        both = f"{stored} UNION ALL {self._named(f'{delta} WHERE w > 0', 'true')}"
        ranked = (
            f"SELECT *, row_number() OVER (ORDER BY {self._order}, is_new) AS rank FROM ({both})"
        )
        is_known = f"{self._has_all} OR rank <= max(rank) FILTER (NOT is_new) OVER ()"
        removed = self._named(f"{delta} WHERE w < 0")
        return f"(SELECT {self._names} FROM ({ranked}) QUALIFY {is_known}) EXCEPT ALL {removed}"


def wanted_rows(limit: SyntaxTree, types: Sequence[object]) -> int | None:
    """Return how many rows a LIMIT looks at; None if a `TopRows` cannot keep them.

    types: those of the input's columns.
    """
    parts = [limit["limit"], *filter(None, [limit["offset"]])]
    numbers = [syntax.whole_number(part) if part else None for part in parts]
    has_intervals = any("INTERVAL" in str(kind) for kind in types)  # equal ones may differ
    if None in numbers or limit["limit_type"] == "PERCENTAGE" or has_intervals:
        return None
    return sum(filter(None, numbers))
