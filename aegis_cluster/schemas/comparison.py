"""Compares two schemas whose parts may contain themselves.

The idea: while two parts are being compared, they count as compatible. If that assumption has
hidden a problem, the comparison runs again with what is known by then. So the result does not
depend on the order in which parts are met, and each pair is compared once in a run.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import Final

from aegis_cluster.schemas.model import InvalidSchema

PAIRS_MAX: Final = 1_000_000
"""The most pairs of parts to compare, in all runs together."""
REASONS_MAX: Final = 20
"""A part that is used in many places would give a reason for each way that leads to it."""
REASON_CHARS_MAX: Final = 1_000


class SchemaComparison[T]:
    """One comparison.

    compare: yields the problems of a reader with what a writer has written, at a path in the
        schemas. For parts of the two it calls `inner`.
    key: distinguishes the parts of one schema; by default they are different objects, which have to
        stay alive.
    """

    def __init__(
        self,
        compare: Callable[[SchemaComparison[T], T, T, str], Iterable[str]],
        key: Callable[[T], Hashable] = id,
    ) -> None:
        self._compare = compare
        self._key = key
        self._reasons: dict[tuple[Hashable, Hashable], list[str]] = {}
        self._failed: dict[tuple[Hashable, Hashable], list[str]] = {}
        """The pairs with problems."""
        self._known = 0
        """How many of them were known when this run began."""
        self._pairs = 0

    def problems(self, reader: T, writer: T) -> list[str]:
        """The reasons why the reader cannot read what the writer has written; none if it can.
        Raises `InvalidSchema` for schemas that are too large to compare."""
        while True:
            reasons = self.inner(reader, writer, "")
            if reasons or len(self._failed) == self._known:
                return reasons
            self._known = len(self._failed)
            self._reasons = dict(self._failed)

    def inner(self, reader: T, writer: T, path: str) -> list[str]:
        """The problems of two parts, which are at this path in the schemas."""
        pair = self._key(reader), self._key(writer)
        if pair not in self._reasons:
            self._pairs += 1
            if self._pairs > PAIRS_MAX:
                raise InvalidSchema("The schemas are too large to be compared.")
            self._reasons[pair] = []
            reasons = self._compare(self, reader, writer, path[-REASON_CHARS_MAX // 2 :])
            self._reasons[pair] = first_distinct(reasons)
            if self._reasons[pair]:
                self._failed[pair] = self._reasons[pair]
        return self._reasons[pair]


def first_distinct(reasons: Iterable[str]) -> list[str]:
    """The first reasons, each once."""
    return list(dict.fromkeys(reason[:REASON_CHARS_MAX] for reason in islice(reasons, REASONS_MAX)))


def at(path: str) -> str:
    """The beginning of a sentence about a path in a schema."""
    return f"{path}: " if path else ""
