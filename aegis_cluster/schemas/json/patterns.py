"""Quick checks of the regular expressions of JSON Schemas, whose results hold for all readers."""

from __future__ import annotations

import re
import warnings
from functools import lru_cache
from typing import Final

STEPS_MAX: Final = 10**7
_LITERAL_START: Final = re.compile(r"\^((?:[\w :/-](?![*?{]))*)[^|]*")


def matches(pattern: str, text: str) -> bool | None:
    """Whether a text matches; None if that is slow to find out, or depends on the dialect."""
    compiled = _compiled(pattern)
    if compiled is None or not (text.isascii() and text.isprintable()):
        return None
    repeats = sum(map(pattern.count, "*+{"))
    choices = sum(map(pattern.count, "|?"))
    starts = 1 if pattern.startswith("^") else len(text) + 1
    if starts * (len(text) + 1) ** min(repeats, 30) * 2 ** min(choices, 30) > STEPS_MAX:
        return None
    return compiled.search(text) is not None


def are_disjoint(pattern: str, other: str) -> bool:
    """Whether no text can match both, because they begin with other letters."""
    first = _LITERAL_START.fullmatch(pattern)
    second = _LITERAL_START.fullmatch(other)
    if first is None or second is None:
        return False
    return not first[1].startswith(second[1]) and not second[1].startswith(first[1])


@lru_cache(maxsize=1_000)
def _compiled(pattern: str) -> re.Pattern[str] | None:
    if re.search(r"\)[*+{]", pattern):  # a repeated group can take exponential time
        return None
    with warnings.catch_warnings(action="error"):
        try:
            return re.compile(pattern)
        except re.error, OverflowError, RecursionError, ValueError, Warning:
            return None
