"""Finds out by samples whether DuckDB can follow a server's collations and time zones."""

from __future__ import annotations

import string
from collections.abc import Callable
from functools import cache
from itertools import product
from typing import TYPE_CHECKING, Final

import duckdb

from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.dialects.terms import character_class, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery

_COLLATION: Final = """
SELECT collnamespace::regnamespace || '.' || quote_ident(collname), collisdeterministic,
    CASE collname WHEN 'default' THEN 'of the database' ELSE collname::text END
FROM pg_collation WHERE oid = %s
"""
_PRINTABLE: Final = [*map(chr, range(0x20, 0x7F))]
_ORDERED: Final = [
    *_PRINTABLE,
    *map("".join, product(_PRINTABLE, repeat=2)),
    *map("".join, product("aAb 1-", repeat=4)),
]
"""All pairs, since a language may take two letters for one."""
_CASED: Final = [*map(chr, range(1, 0x300)), *map(chr, range(0x370, 0x530))]
_UNCASED: Final = (range(0x2000, 0x2070), range(0x3000, 0x9FFF), range(0x1F300, 0x1FB00))
_FINAL_SIGMA: Final = "Σ"
"""A letter whose lower case depends on its neighbours."""
_UTC: Final = ("UTC", "Etc/UTC", "GMT", "Etc/GMT", "UCT", "Etc/UCT")
_MOMENTS: Final = "86400, 4102444800, 435600"
"""From 1970 to 2100, in steps of five days and an hour."""


class PgLocales:
    """The collations and the time zone of one session. Its methods raise `Unsupported`."""

    def __init__(self, ask: RunQuery) -> None:
        self._ask = ask
        self._collation = cache(self._look_up)
        self.order = cache(self._order)
        self.cased = cache(self._cased)
        self.zone = cache(self._zone)

    def _look_up(self, oid: int) -> tuple[str, bool, str]:
        ((name, is_deterministic, title),) = self._ask(_COLLATION, oid)
        return name, is_deterministic, title

    def check(self, collation: int) -> None:
        """Refuse a collation under which different texts are equal."""
        _, is_deterministic, title = self._collation(collation)
        if not is_deterministic:
            raise Unsupported(f"the collation {title}")

    def check_ascii_cases(self, collation: int) -> None:
        """Refuse a collation with other cases of ASCII's letters, as Turkish has."""
        name, _, title = self._collation(collation)
        if self._ask(f"SELECT lower('I' COLLATE {name})") != [("i",)]:
            raise Unsupported(f"the cases of the collation {title}")

    def _sorted(self, texts: list[str], collation: int) -> list[str]:
        name = self._collation(collation)[0].replace("%", "%%")
        query = f"SELECT array_agg(x ORDER BY x COLLATE {name}) FROM unnest(%s::text[]) x"
        return [*self._ask(query, texts)[0][0]]

    def _order(self, collation: int) -> Callable[[str], str]:
        """Return what turns SQL for a text into SQL for a key that sorts as the text does."""
        samples = [*_PRINTABLE, "\t", "é", "ß", "Я", "中", "\uffe0", "😀", "a b", "aB", "ab"]
        if self._sorted(samples, collation) == sorted(samples):
            return str
        ordered = self._sorted(_ORDERED, collation)
        letters = [*dict.fromkeys(text.lower() for text in ordered if len(text) == 1)]
        ranks = "".join(chr(0x28 + letters.index(each.lower())) for each in _PRINTABLE)
        cases = "01" if ordered.index("a") < ordered.index("A") else "10"
        # Languages compare the letters first, and then their cases.
        levels = (
            ("".join(_PRINTABLE), ranks),
            (string.ascii_letters, "".join(26 * c for c in cases)),
        )
        tables = [str.maketrans(*level) for level in levels]
        if ordered != sorted(ordered, key=lambda text: " ".join(map(text.translate, tables))):
            raise Unsupported(
                f"the order of texts in the collation {self._collation(collation)[2]}"
            )
        first, second = (", ".join(map(text_literal, level)) for level in levels)
        return lambda sql: (
            f"(translate(aegis_ascii({sql}), {first}) || ' ' || translate({sql}, {second}))"
        )

    def _cased(self, collation: int, function: str) -> str:
        """Return a pattern for the texts of which `lower` or `upper` is the same in DuckDB."""
        name = self._collation(collation)[0].replace("%", "%%")
        query = f"SELECT x, {function}(x COLLATE {name}) FROM unnest(%s::text[]) x"
        theirs = dict(self._ask(query, _CASED))
        query = f"SELECT x, {function}(x) FROM unnest(?::VARCHAR[]) t(x)"
        ours = syntax.parser().execute(query, [_CASED]).fetchall()
        same = {text for text, result in ours if theirs[text] == result} - {_FINAL_SIGMA}
        return character_class(same, *_UNCASED)

    def _zone(self, name: str | None = None) -> str:
        """Return a literal with the name of a time zone, or of the session's; empty for UTC."""
        if name is None:
            return self.zone(self._ask("SHOW TimeZone")[0][0])
        if name in _UTC:
            return ""
        zone = text_literal(name)
        query = (
            "SELECT array_agg(extract(epoch FROM timezone(%s, to_timestamp(n)))::int8 ORDER BY n)"
            f" FROM generate_series({_MOMENTS}) n"
        )
        try:
            ours = syntax.parser().execute(
                f"SELECT list(epoch(timezone({zone}, to_timestamp(n)))::BIGINT ORDER BY n)"
                f" FROM generate_series({_MOMENTS}) t(n)"
            )
            is_same = ours.fetchall() == self._ask(query, name)
        except duckdb.Error:
            is_same = False
        # Without a slash, it may be an abbreviation with a fixed offset in one place only.
        if not (is_same and "/" in name):
            raise Unsupported(f"the time zone {name}")
        return zone
