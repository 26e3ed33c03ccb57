"""What the clients of a run were told, and the checks of it against what is stored."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

_SHOWN: Final = 5


class WriteHistory:
    """A *place* is a partition or a stream. It has one writer, who waits for each outcome."""

    def __init__(self) -> None:
        self.written: defaultdict[str, list[str]] = defaultdict(list)
        """The values that were acknowledged or committed, by place."""
        self._settled: defaultdict[str, set[str]] = defaultdict(set)
        self._in_doubt: defaultdict[str, set[str]] = defaultdict(set)
        self._again: defaultdict[str, list[str]] = defaultdict(list)

    def delivered(self, reader: str, values: Sequence[str]) -> None:
        self._in_doubt[reader].difference_update(values)
        self._again[reader] += [value for value in values if value in self._settled[reader]]

    def settled(self, reader: str, values: Iterable[str]) -> None:
        """Note that a reader is sure never to get these again."""
        self._settled[reader].update(values)

    def in_doubt(self, reader: str, values: Iterable[str]) -> None:
        """Note that a reader has got these, and cannot know whether they come again."""
        self._in_doubt[reader].update(values)

    def unread(self, reader: str, places: Iterable[str]) -> list[str]:
        wanted = (value for place in places for value in self.written[place])
        got = self._settled[reader] | self._in_doubt[reader]
        return [value for value in wanted if value not in got]

    def problems(self, found: Mapping[str, Sequence[str]]) -> Iterator[str]:
        """found: the values that a reader finds at each place."""
        for place in sorted({*self.written, *found}):
            for what in differences(self.written[place], found.get(place, ())):
                yield f"{place}: {what}"
        for reader, values in self._again.items():
            if values:
                yield f"{reader}: delivered again after they were settled: {some(values)}"


def differences(written: Sequence[str], found: Sequence[str]) -> Iterator[str]:
    counts, known = Counter(found), set(written)
    kinds = {
        "lost": [value for value in written if value not in counts],
        "doubled": [value for value, count in counts.items() if count > 1],
        "there without being acknowledged": [value for value in counts if value not in known],
    }
    yield from (f"{kind}: {some(values)}" for kind, values in kinds.items() if values)
    if not any(kinds.values()) and list(written) != list(found):
        yield "out of order"


def some(values: Sequence[str]) -> str:
    more = f" and {len(values) - _SHOWN} more" if len(values) > _SHOWN else ""
    return ", ".join(values[:_SHOWN]) + more
