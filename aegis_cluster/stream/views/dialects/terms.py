"""Defines a translated expression, and writes the constants in it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from decimal import Decimal

DIGITS_MAX: Final = 38


@dataclass(frozen=True)
class Term:
    """An expression in DuckDB's SQL, with what the source knows of it.

    type: the source's; each dialect has its own names.
    scale: that of its DECIMAL.
    places: SQL for the number of decimal places that the source shows, if that varies.
    text: SQL for the source's text of such a number, if that is at hand.
    length: that of a `char(n)`, whose padding `sql` lacks.
    members: those of an enumeration, in order.
    collation: that of a text; each dialect has its own form.
    constant: its value, if that is known and not null.
    is_null: it is a null constant.
    is_ordinary: it is a time that was checked to lie in the years 1000 to 9999.
    fields: those of a row, with their names.
    jsonb: SQL for a `json` of PostgreSQL as `jsonb`, if that is at hand.
    is_column: it is a table's column itself.
    is_document: it is a text that a function of JSON has just built.
    has_subtype: the source may know it as a document or a truth value, which only JSON shows.
    is_unordered: it has a list whose order the query leaves open.
    """

    sql: str
    type: str
    scale: int = 0
    places: str = ""
    text: str = ""
    length: int = 0
    members: tuple[str, ...] = ()
    collation: Any = None
    constant: Any = None
    is_null: bool = False
    is_ordinary: bool = False
    fields: tuple[tuple[str, Term], ...] = ()
    jsonb: str = ""
    is_column: bool = False
    is_document: bool = False
    has_subtype: bool = False
    is_unordered: bool = False

    def with_sql(self, sql: str) -> Term:
        """Return another expression of the same type."""
        return Term(
            sql, self.type, self.scale,
            length=self.length, members=self.members, collation=self.collation,
            has_subtype=self.has_subtype, is_unordered=self.is_unordered,
        )  # fmt: skip


def unordered_among(terms: Sequence[Term]) -> frozenset[int]:
    return frozenset(number for number, term in enumerate(terms) if term.is_unordered)


def text_literal(text: str) -> str:
    if "\0" in text or any("\ud800" <= character <= "\udfff" for character in text):
        raise Unsupported("a text that is not valid")
    return "'" + text.replace("'", "''") + "'"


def list_literal(texts: Iterable[str]) -> str:
    return f"[{', '.join(map(text_literal, texts))}]"


def as_decimal(sql: str, scale: int) -> str:
    """Return a cast to the widest DECIMAL, which rounds halves away from zero."""
    if not 0 <= scale < DIGITS_MAX:
        raise Unsupported(f"a number with {scale} decimal places")
    return f"CAST({sql} AS DECIMAL({DIGITS_MAX}, {scale}))"


def decimal_literal(number: Decimal, kind: str) -> Term:
    text = f"{number:f}"
    digits = sum(map(str.isdigit, text))
    if not number.is_finite() or digits > DIGITS_MAX:
        raise Unsupported(f"the number {text:.40}")
    scale = len(text.partition(".")[2])
    return Term(f"CAST('{text}' AS DECIMAL({digits}, {scale}))", kind, scale, constant=number)


def character_class(characters: Iterable[str], *more: range) -> str:
    """Return a literal with the regular expression for texts of these characters alone."""
    ranges = [[codes[0], codes[-1]] for codes in more]
    for code in sorted(map(ord, characters)):
        if ranges and ranges[-1][1] + 1 == code:
            ranges[-1][1] = code
        else:
            ranges.append([code, code])
    return "'[" + "".join(rf"\x{{{low:x}}}-\x{{{high:x}}}" for low, high in ranges) + "]*'"
