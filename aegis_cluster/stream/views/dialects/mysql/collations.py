"""Compares texts in DuckDB as a collation does, by the weights that the server gives to letters."""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import chain
from typing import Any, Final

from aegis_cluster.cdc.mysql.connection import literal
from aegis_cluster.stream.views.dialects.terms import character_class, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

_KNOWN: Final = re.compile(
    r"(utf8mb[34]|utf8|ascii|latin1)_(general(_nopad)?_ci|unicode(_520)?_ci|(0900|uca1400)_ai_ci"
    r"|(0900_|nopad_)?bin)|latin1_swedish_ci"
)
"""The collations that weigh each letter alone, on one level."""
_ASCII: Final = [*map(chr, range(0x20, 0x7F))]
_FURTHER: Final = [
    *map(
        chr,
        chain(range(0xC0, 0x180), range(0x391, 0x3A2), range(0x3A3, 0x3CA), range(0x410, 0x450)),
    )
]
_IDEOGRAPHS: Final = range(0x4E00, 0x9FA6)
"""Each of them equals only itself."""


class CollationKeys:
    """Writes SQL for the keys of one collation. Its methods raise `Unsupported`.

    ask: runs a query on the server.
    """

    def __init__(self, ask: Callable[[str], list[Any]], name: str) -> None:
        if not _KNOWN.fullmatch(name):
            raise Unsupported(f"the collation {name}")
        self.name = name
        charset = name.partition("_")[0]

        def text(value: str) -> str:
            return f"CONVERT({literal(value)} USING {charset}) COLLATE {name}"

        self._is_padded = ask(f"SELECT {text('a')} = {text('a ')}") == [("1",)]
        self._is_binary = name.endswith("_bin")
        is_unicode = charset.startswith("utf8")
        letters = [
            *_ASCII,
            *(c for c in _FURTHER if is_unicode or (charset, c <= "ÿ") == ("latin1", True)),
        ]
        (found,) = ask(f"SELECT {', '.join(f'HEX(WEIGHT_STRING({text(c)}))' for c in letters)}")
        # A longer weight is that of several letters, as ß may be ss.
        size = len(found[letters.index("a")])
        weights = {c: w for c, w in zip(letters, found, strict=True) if len(w) == size}
        first: dict[str, str] = {}
        self._same = {
            letter: first.setdefault(weight, letter) for letter, weight in weights.items()
        }
        """For each letter, the first one that equals it."""
        self._ordered = [first[weight] for weight in sorted(first)]
        self._others = [_IDEOGRAPHS] if is_unicode else []
        is_usual = all(self._same.get(c) == (c if self._is_binary else c.upper()) for c in _ASCII)
        if not is_usual or self._ordered[0] != " ":
            raise Unsupported(f"the collation {name}")

    def letters(self, sql: str) -> str:
        """Return SQL for a text in which equal letters are the same."""
        if self._is_binary:
            return sql
        known = character_class(self._same, *self._others)
        changed = {letter: same for letter, same in self._same.items() if letter != same}
        sides = ", ".join(text_literal("".join(side)) for side in (changed, changed.values()))
        # The macros `my_letters` and `aegis_matching` fail at a letter that is not known.
        return f"my_letters({sql}, {known}, {sides})"

    def equality(self, sql: str) -> str:
        return f"rtrim({self.letters(sql)}, ' ')" if self._is_padded else self.letters(sql)

    def order(self, sql: str) -> str:
        ranks = "".join(chr(0x28 + rank) for rank in range(len(self._ordered)))
        known = character_class(self._ordered)
        key = f"aegis_matching({self.equality(sql)}, {known}, 'a letter whose order is in doubt')"
        return f"translate({key}, {text_literal(''.join(self._ordered))}, {text_literal(ranks)})"
