"""Regular expressions that choose topics, matched in a time that grows only with the name's length.

The idea: Python's parser reads the expression, and all paths through its NFA, whose states are
called steps, are followed at once (Thompson, 1968). As in RE2, whose syntax Kafka takes, there are
no references and no look-arounds.

The rule it protects: no client's expression makes the gateway stand still, as `(a+)+b` would with
Python's own matcher.
"""

from __future__ import annotations

import re
import string
import warnings
from collections.abc import Iterable
from functools import lru_cache
from re import _parser  # type: ignore[attr-defined]
from typing import Any, Final, NamedTuple

from aegis_cluster.limits import TOPIC_PATTERN_CHARS_MAX

STEPS_MAX: Final = 2_000
"""The size of an expression once its counted repeats are written out."""
MOVES_KEPT: Final = 1_000
"""The number of NFA transitions that each pattern caches."""
PATTERNS_KEPT: Final = 64

_ALL: Final = frozenset(map(chr, range(128)))
"""A topic's name has no other characters."""
_WORD: Final = frozenset(string.ascii_letters + string.digits + "_")
_CLASSES: Final = {"DIGIT": frozenset(string.digits), "WORD": _WORD, "SPACE": frozenset(" ")}
_SPELLINGS: Final = {
    "[:alnum:]": "a-zA-Z0-9",
    "[:alpha:]": "a-zA-Z",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:upper:]": "A-Z",
    "[:word:]": r"\w",
    "[:xdigit:]": "0-9a-fA-F",
    r"\z": r"\Z",
}
"""The syntax that RE2 spells in another way than Python."""
_MATCHED: Final = 0


class _PatternStep(NamedTuple):
    """Consumes a character. A free step is an epsilon transition, taken where `anchor` holds.

    then: the next steps.
    """

    then: list[int]
    is_free: bool = True
    anchor: str = ""


class Pattern:
    """One expression. Raises `ValueError` with the reason if it cannot be used.

    A set of steps is a number with one bit for each.
    """

    def __init__(self, text: str) -> None:
        if len(text) > TOPIC_PATTERN_CHARS_MAX:
            raise ValueError(f"it has more than {TOPIC_PATTERN_CHARS_MAX} characters")
        for theirs, ours in _SPELLINGS.items():
            text = text.replace(theirs, ours)
        self._steps = [_PatternStep([], is_free=False)]
        self._takers = dict.fromkeys(_ALL, 0)
        """The steps that take each character."""
        self._tried: set[str] = set()
        self._matching: set[str] = set()
        self._next = lru_cache(MOVES_KEPT)(self._following)
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = _parser.parse(text)
            first = self._sequence(tree, _MATCHED, tree.state.flags)
        except (re.error, OverflowError, RecursionError) as error:
            raise ValueError(str(error)) from error
        self._steps.append(_PatternStep([first]))

    def matches(self, name: str) -> bool:
        """Whether the whole name matches."""
        taken = 1 << len(self._steps) - 1
        before = ""
        for char in name:
            kind = "w" if char in _WORD else "-"
            taken = self._next(taken, before, kind) & self._takers.get(char, 0)
            before = kind
        return bool(self._next(taken, before, "") >> _MATCHED & 1)

    def among(self, names: Iterable[str]) -> list[str]:
        """Return the names that match, sorted. Those of the last call are not tried again."""
        tried = self._tried
        self._tried = set(names)
        self._matching &= self._tried
        self._matching.update(filter(self.matches, self._tried - tried))
        return sorted(self._matching)

    def _following(self, taken: int, before: str, after: str) -> int:
        """Return the steps that follow without a character, between two such ones ("": none)."""
        bits = enumerate(reversed(f"{taken:b}"))
        following = {self._steps[at].then[0] for at, bit in bits if bit == "1"}
        todo = list(following)
        while todo:
            step = self._steps[todo.pop()]
            if step.is_free and _holds(step.anchor, before, after):
                todo += (at for at in step.then if at not in following)
                following.update(step.then)
        return sum(1 << at for at in following)

    # ---- each of these adds steps that lead to `then`, and returns the first

    def _add(self, step: _PatternStep) -> int:
        if len(self._steps) >= STEPS_MAX:
            raise ValueError("it repeats too much")
        self._steps.append(step)
        return len(self._steps) - 1

    def _sequence(self, items: Any, then: int, flags: int) -> int:
        for kind, value in reversed(list(items)):
            then = self._item(str(kind), value, then, flags)
        return then

    def _item(self, kind: str, value: Any, then: int, flags: int) -> int:
        match kind:
            case "BRANCH":
                return self._add(
                    _PatternStep([self._sequence(branch, then, flags) for branch in value[1]])
                )
            case "SUBPATTERN":
                return self._sequence(value[3], then, (flags | value[1]) & ~value[2])
            case "MAX_REPEAT" | "MIN_REPEAT":
                return self._repeat(value, then, flags)
            case "AT":
                return self._add(_PatternStep([then], anchor=str(value)))
        if kind not in ("ANY", "LITERAL", "NOT_LITERAL", "IN"):
            raise ValueError("it has a reference, a look-around or a possessive repeat")
        at = self._add(_PatternStep([then], is_free=False))
        for char in _chars(kind, tuple(value) if kind == "IN" else value, flags):
            self._takers[char] |= 1 << at
        return at

    def _repeat(self, value: Any, then: int, flags: int) -> int:
        least, most, items = value
        first = then
        if most == _parser.MAXREPEAT:
            first = self._add(_PatternStep([then]))
            self._steps[first].then.append(self._sequence(items, first, flags))
        else:
            for _ in range(most - least):
                first = self._add(_PatternStep([self._sequence(items, first, flags), then]))
        for _ in range(least):
            first = self._add(_PatternStep([self._sequence(items, first, flags)]))
        return first


@lru_cache(maxsize=PATTERNS_KEPT)
def pattern(text: str) -> Pattern:
    """Return the expression. Raises `ValueError`."""
    return Pattern(text)


@lru_cache(maxsize=128)
def _chars(kind: str, value: Any, flags: int) -> frozenset[str]:
    """Return the characters that one item of the parser takes."""
    match kind:
        case "LITERAL":
            return _chars("RANGE", (value, value), flags)
        case "NOT_LITERAL":
            return _ALL - _chars("LITERAL", value, flags)
        case "RANGE":
            chars = frozenset(char for char in _ALL if value[0] <= ord(char) <= value[1])
            return chars | {char.swapcase() for char in chars} if flags & re.IGNORECASE else chars
        case "CATEGORY":
            chars = _CLASSES[str(value).rpartition("_")[2]]
            return _ALL - chars if "_NOT_" in str(value) else chars
        case "IN":
            is_negated = str(value[0][0]) == "NEGATE"
            parts = (_chars(str(item), what, flags) for item, what in value[is_negated:])
            chars = frozenset().union(*parts)
            return _ALL - chars if is_negated else chars
    return _ALL


def _holds(anchor: str, before: str, after: str) -> bool:
    if anchor.endswith("BOUNDARY"):
        return ((before in _WORD) != (after in _WORD)) == (anchor == "AT_BOUNDARY")
    return not anchor or not (before if anchor.startswith("AT_BEGINNING") else after)
