"""Builds the "did you mean" ending of an error about a name that does not exist."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import Final

SHOWN: Final = 10
"""The most names that a message lists."""


def similar_names(name: str, there: Iterable[str]) -> list[str]:
    """Return existing names that are similar to a mistyped one, the most similar first."""
    by_lowercase = {table.lower(): table for table in sorted(there)}
    return [
        by_lowercase[lowercase]
        for lowercase in difflib.get_close_matches(name.lower(), by_lowercase, n=3)
    ]


def hint(name: str, there: Iterable[str]) -> str:
    """Return the end of a message about an unknown name, with similar names or else the existing
    ones."""
    known = sorted(set(there))
    if near := similar_names(name, known):
        return f"did you mean {' or '.join(map(repr, near))}?"
    more = "" if len(known) <= SHOWN else f" and {len(known) - SHOWN} more"
    return f"there are: {', '.join(known[:SHOWN])}{more}." if known else "there is none."


def hint_with_choices(name: str, there: Iterable[str]) -> str:
    """Like `hint`, but with the existing names even if some are similar."""
    known = [*there]
    rest = hint("", known)
    return f"{hint(name, known)} T{rest[1:]}" if similar_names(name, known) else rest
