"""Gives an order to the aggregates that list rows without an ORDER BY of their own.

SQL leaves that order open. A translation takes the ORDER BY of a subquery in FROM, and then the
primary keys. All aggregates of one query get the same order, so their items correspond. Since the
source may choose another, such a list may be passed on and wrapped, but decides nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.terms import Term

ASCENDING: Final = "ASC NULLS LAST"
_COUNTS_AND_CONDITIONS: Final = ("bool", "int", "int4", "int8")


class SortTerm(NamedTuple):
    """A term of ORDER BY in SQL.

    how: its direction, and the place of nulls.
    """

    key: str
    how: str = ASCENDING


def order_sql(terms: Iterable[SortTerm]) -> str:
    return ", ".join(map(" ".join, terms))


@dataclass(frozen=True)
class RowOrder:
    """A total order of the rows of a query, or of its FROM.

    written: the terms that an ORDER BY has asked for.
    tie_breakers: SQL for values that distinguish all different rows.
    """

    written: Sequence[SortTerm] = ()
    tie_breakers: Sequence[str] = ()

    @property
    def terms(self) -> list[SortTerm]:
        return [*self.written, *map(SortTerm, self.tie_breakers)]

    def then(self, other: RowOrder) -> RowOrder:
        return RowOrder([*self.written, *other.written], [*self.tie_breakers, *other.tie_breakers])

    def columns(self) -> list[str]:
        """Return the additional results with which a subquery shows this order."""
        return [f"{term.key} AS o{at}" for at, term in enumerate(self.terms)]

    def outside(self, alias: str) -> RowOrder:
        """Return this order for the readers of `columns`."""
        terms = [term._replace(key=f"{alias}.o{at}") for at, term in enumerate(self.terms)]
        count = len(self.written)
        return RowOrder(terms[:count], [term.key for term in terms[count:]])


class UnorderedLists:
    """Follows the lists without an order through the expressions of one level of a query."""

    def __init__(self) -> None:
        self._is_read = False

    def follow(self, translate: Callable[[], Term], ignores_order: Callable[[], bool]) -> Term:
        """Translate an expression, whose operands come through here too. Raises `Unsupported`.

        ignores_order: whether another order of its operands' items only reorders its result.
        """
        was_read = self._is_read
        self._is_read = False
        term = translate()
        if self._is_read and not ignores_order():
            raise Unsupported("a result that depends on the order of a list without ORDER BY")
        if self._is_read and term.type not in _COUNTS_AND_CONDITIONS:
            term = replace(term, is_unordered=True)
        self._is_read = was_read or term.is_unordered
        return term
