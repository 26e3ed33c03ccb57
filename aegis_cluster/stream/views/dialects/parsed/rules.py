"""Defines the rules that a dialect supplies to translate a query to DuckDB's SQL."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from aegis_cluster.stream.views.dialects.terms import Term
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import CatalogTable, Column
    from aegis_cluster.stream.views.dialects.row_order import SortTerm

NULL: Final = Term("NULL", "null", is_null=True)
Over = Callable[[str, str], str]
"""Gets the name of DuckDB's aggregate and its argument, and returns SQL for its call."""


class Listing(NamedTuple):
    """A call of an aggregate that lists its values in an order.

    distinct_key: with DISTINCT, SQL for the `equality_key` of its value, by which it is sorted.
    condition: that of its FILTER, or empty.
    separator: what follows SEPARATOR.
    has_own_order: whether `order` is written in the call.
    """

    values: Sequence[Term]
    order: Sequence[SortTerm]
    distinct_key: str
    condition: str
    separator: str | None
    has_own_order: bool


class DialectRules(ABC):
    """The allow-list of a dialect. Its methods raise `Unsupported`.

    All dialects have the types `null`, `bool` for a condition, `int` and `text`.

    operators: by the keys of sqlglot's nodes; functions, aggregates, listings: by their names.
    rank_type: that of `rank()` and `row_number()`.
    sorts_subqueries: whether the ORDER BY of a subquery without LIMIT has an effect.
    """

    connector: ClassVar[str]
    rank_type = "int"
    sorts_subqueries = True
    operators: Mapping[str, Callable[..., Term]]
    functions: Mapping[str, Callable[..., Term]]
    aggregates: Mapping[str, Callable[[Term, Over], Term]]
    listings: Mapping[str, Callable[[Listing], Term]]

    def is_aggregate(self, name: str) -> bool:
        return name in (*self.aggregates, *self.listings, "count")

    def check_introducer(self, name: str) -> None:
        """Refuse a character set before a literal, unless the literal means the same without."""
        raise Unsupported(f"a literal with {name}")

    @abstractmethod
    def column(self, sql: str, table: CatalogTable, column: Column) -> tuple[Term, str]:
        """Return a column's term, and the DuckDB type to load it as; empty for its usual one."""

    @abstractmethod
    def number(self, text: str) -> Term:
        """Translate a literal."""

    @abstractmethod
    def cast(self, term: Term, words: Sequence[str]) -> Term:
        """Translate a CAST.

        words: those of its type, in lower case.
        """

    @abstractmethod
    def truth(self, term: Term) -> str:
        """Return a condition for a value that is none."""

    @abstractmethod
    def compared(self, left: Term, right: Term, *, is_ordered: bool) -> tuple[str, str]:
        """Return SQL for the sides of a comparison, which DuckDB compares as the source does."""

    @abstractmethod
    def equality_key(self, term: Term) -> str:
        """Return SQL for a value that is equal where the term is."""

    @abstractmethod
    def order_key(self, term: Term) -> str:
        """Return SQL for a value that sorts as the term does."""

    def unify_types(self, terms: Sequence[Term]) -> tuple[Term, list[str]]:
        """Return a model for a value that is one of these, and their SQL in one type of DuckDB."""
        model, values = self._in_one_type(terms)
        has_subtype = any(term.has_subtype for term in terms)
        is_unordered = any(term.is_unordered for term in terms)
        return replace(model, has_subtype=has_subtype, is_unordered=is_unordered), values

    @abstractmethod
    def _in_one_type(self, terms: Sequence[Term]) -> tuple[Term, list[str]]:
        """Do what `unify_types` does, except for subtypes."""

    def as_outer_column(self, term: Term, *, is_combined: bool = False) -> Term:
        """Return the result of a subquery, as the query around it sees it.

        is_combined: it is a part of a UNION.
        """
        return term

    def unify_branches(self, terms: Sequence[Term], template: str) -> Term:
        """Return one of some values.

        template: has a placeholder for each.
        """
        model, values = self.unify_types(terms)
        return model.with_sql(template.format(*values))


def expect(term: Term, *types: str, of: str) -> Term:
    """Refuse an argument of another type.

    of: names the function.
    """
    if term.type not in types:
        raise Unsupported(f"{of} of {term.type}")
    return term


def constant_of(term: Term, kind: type, of: str) -> Any:
    if type(term.constant) is not kind:
        raise Unsupported(f"{of} with a varying argument")
    return term.constant


def members_of(arguments: Sequence[Term]) -> list[tuple[str, Term]]:
    """Return the names and the values in a call of `json_object`."""
    if len(arguments) % 2:
        raise Unsupported("json_object() with a key that has no value")
    names = (constant_of(key, str, "json_object()") for key in arguments[::2])
    return [*zip(names, arguments[1::2], strict=True)]


def as_template(sql: str) -> str:
    return sql.replace("{", "{{").replace("}", "}}")
