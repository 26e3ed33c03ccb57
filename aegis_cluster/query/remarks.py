"""The warnings that come with the result of a query, as sentences.

A field's `InferredType` is `MIXED_TYPE` if no type holds all values, and forced if the user has
declared it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.query.scalars import Scalar
from aegis_cluster.query.shapes import MIXED_TYPE
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER

if TYPE_CHECKING:
    from aegis_cluster.query.shapes import InferredType, Path
    from aegis_cluster.wire.messages.records import FoundOffsets

_LISTED_MAX: Final = 10


class NulledValues:
    """The values that have become null in one pass over a topic."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        """The losses by the field; an empty name stands for whole messages."""
        self._reasons: dict[str, str] = {}

    def _add(self, field: str, why: str) -> None:
        self._counts[field] += 1
        self._reasons.setdefault(field, why)

    def undecoded(self, why: str) -> None:
        self._add("", why)

    def lost(self, field: str, value: Any) -> None:
        unsent = "The database has not sent a large value that was unchanged."
        self._add(
            field,
            unsent if value == UNCHANGED_PLACEHOLDER else f"{value!r:.60} is not of its type.",
        )

    def include(self, other: NulledValues) -> None:
        """Another pass may have met the same messages, so the higher counts stay."""
        self._counts |= other._counts.copy()
        self._reasons |= other._reasons

    def remarks(self, topic: str) -> Iterator[str]:
        for field, count in sorted(self._counts.items())[:_LISTED_MAX]:
            s = "s" * (count != 1)
            why = self._reasons.get(field, "")
            if field:
                yield f"{count:,} value{s} in {topic}.{field:.80} became NULL. {why}"
            else:
                yield f"{count:,} message{s} of {topic} could not be decoded into fields. {why}"


def of_types(
    topic: str, used: Mapping[Path, InferredType], as_text: Collection[Path]
) -> Iterator[str]:
    if mixed := [path for path, shape in used.items() if shape is MIXED_TYPE]:
        yield (
            f"No type holds all values of {_listed(topic, mixed)}, so they are text, and numbers"
            " among them compare as text. Cast them, or declare a type."
        )
    if as_text:
        yield f"The query needs {_listed(topic, as_text)} as text, so it also compares as text."
    scalars = {path: shape for path, shape in used.items() if type(shape) is Scalar}
    if absent := [path for path, s in scalars.items() if s.is_forced and not s.has_values]:
        yield f"A type is declared for {_listed(topic, absent)}, but no message has a value there."


def of_order(topic: str, numbers: Collection[Path]) -> Iterator[str]:
    if numbers:
        yield (
            f"All values of {_listed(topic, numbers)} are numbers, but stored as text, so they"
            " compare as text: '9' is more than '10'. Cast them, or declare a type."
        )


def of_ends(topic: str, offsets: Mapping[int, FoundOffsets]) -> Iterator[str]:
    early = [
        f"partition {number} at offset {ends.last_stable_offset} of {ends.high_watermark}"
        for number, ends in offsets.items()
        if ends.last_stable_offset < ends.high_watermark
    ]
    if early:
        yield (
            f"The table {topic} ends early, at an open transaction: {_few(early)}. Later messages"
            " appear when the transaction ends."
        )


def of_a_part(topic: str) -> str:
    return (
        f"{topic} is large, and only a part was read. Other messages may have further fields or"
        " other types; DESCRIBE reads all."
    )


def _listed(topic: str, paths: Collection[Path]) -> str:
    return _few([f"{topic}.{'.'.join(path):.80}" for path in sorted(paths)])


def _few(items: list[str]) -> str:
    more = f" and {len(items) - _LISTED_MAX} more" if items[_LISTED_MAX:] else ""
    return ", ".join(items[:_LISTED_MAX]) + more
