"""The claims that unfinished tasks have on their unique names.

A unique name is a deduplication key, a claim is a task's place in line for it, and a position is
the log and offset of the task's message. The claims of a name are ordered, and only the first one
whose task has a position may run. The log replaces whole *entries*. A name's first two claims share
the entry with that name. A replay of failed tasks can add thousands more, so each of those has a
numbered entry, and finishing one writes only that entry.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import UniqueNameClaim
    from aegis_cluster.wire.messages.tasks import Position

SHARED_CLAIMS: Final = 2
_SEPARATOR: Final = "\0"


def _entry_name(unique: str, number: int) -> str:
    return f"{unique}{_SEPARATOR}{number}" if number else unique


def _parse(entry: str) -> tuple[str, int]:
    """Return the unique name and the number of an entry."""
    unique, separator, digits = entry.rpartition(_SEPARATOR)
    if separator and digits.isascii() and digits.isdigit() and digits[0] != "0":
        return unique, int(digits)
    return entry, 0


class Claims:
    """The claims of one topic. It is true while there are any."""

    def __init__(self) -> None:
        self.entries: dict[str, tuple[UniqueNameClaim, ...]] = {}
        self.entry_of: dict[str | Position, str] = {}
        """The names of entries, by the keys and by the positions of their tasks."""
        self.numbers: dict[str, list[int]] = {}
        """For the names that have numbered entries, their numbers in order."""

    def __len__(self) -> int:
        return len(self.entries)

    def copy(self) -> Claims:
        copied = Claims()
        copied.entries = dict(self.entries)
        copied.entry_of = dict(self.entry_of)
        copied.numbers = {unique: list(numbers) for unique, numbers in self.numbers.items()}
        return copied

    def put(self, entry: str, claims: tuple[UniqueNameClaim, ...]) -> None:
        """Replace an entry, or remove it if there are no claims."""
        previous = self.entries.pop(entry, ())
        for task in (task for claim in previous for task in (claim.key, claim.position)):
            if task is not None and self.entry_of.get(task) == entry:
                del self.entry_of[task]
        if claims:
            self.entries[entry] = claims
        for claim in claims:
            self.entry_of[claim.key] = entry
            if claim.position is not None:
                self.entry_of[claim.position] = entry
        unique, number = _parse(entry)
        if number and claims and not previous:
            insort(self.numbers.setdefault(unique, []), number)
        elif number and previous and not claims:
            numbers = self.numbers[unique]
            del numbers[bisect_left(numbers, number)]
            if not numbers:
                del self.numbers[unique]

    def of(self, unique: str) -> Iterator[UniqueNameClaim]:
        """Yield the claims of a name in their order."""
        for number in chain([0], self.numbers.get(unique, ())):
            yield from self.entries.get(_entry_name(unique, number), ())

    def names(self) -> list[str]:
        return list(dict.fromkeys(_parse(entry)[0] for entry in self.entries))

    def next_to_run(self, unique: str) -> Position | None:
        """Return the position of the only task with this name that may run."""
        return next((claim.position for claim in self.of(unique) if claim.position), None)

    def is_blocked(self, position: Position) -> bool:
        """Whether a task has to wait for another one with its unique name."""
        entry = self.entry_of.get(position)
        return entry is not None and self.next_to_run(_parse(entry)[0]) != position

    def blocking(self, positions: Iterable[Position]) -> list[UniqueNameClaim]:
        """Return the claims for which the tasks at these positions wait."""
        names = dict.fromkeys(
            _parse(self.entry_of[at])[0] for at in positions if at in self.entry_of
        )
        return [claim for unique in names for claim in islice(self.of(unique), SHARED_CLAIMS)]

    def rotate(self, count: int) -> list[UniqueNameClaim]:
        """Return the claims of some entries, and those of others at the next call."""
        entries = list(islice(self.entries, count))
        for entry in entries:
            self.entries[entry] = self.entries.pop(entry)
        return [claim for entry in entries for claim in self.entries[entry]]


class ClaimChanges:
    """Changes of claims that the log does not have yet. Reads include the changes."""

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self.entries: dict[str, tuple[UniqueNameClaim, ...]] = {}
        self._entry_of: dict[str | Position, str] = {}
        self._numbers: dict[str, list[int]] = {}

    def names(self) -> list[str]:
        """Return the unique names whose claims have changed."""
        return list(dict.fromkeys(_parse(entry)[0] for entry in self.entries))

    def find(self, task: str | Position) -> tuple[str, UniqueNameClaim] | None:
        """Return the unique name and the claim of a task, by its key or position."""
        if (entry := self._name_of_entry(task)) is not None:
            for claim in self._entry(entry):
                if task in (claim.key, claim.position):
                    return _parse(entry)[0], claim
        return None

    def newest(self, unique: str) -> list[UniqueNameClaim]:
        """Return the last two claims of a name, the last one first."""
        entries = (self._entry(_entry_name(unique, n)) for n in self._falling_numbers(unique))
        return list(islice(chain.from_iterable(map(reversed, entries)), SHARED_CLAIMS))

    def add(self, unique: str, claim: UniqueNameClaim) -> None:
        """Add a claim behind all others of its name."""
        number = next(self._falling_numbers(unique))
        if number or len(self._entry(unique)) >= SHARED_CLAIMS:
            number += 1
            self._numbers.setdefault(unique, []).append(number)
        entry = _entry_name(unique, number)
        self.entries[entry] = (*self._entry(entry), claim)
        self._entry_of[claim.key] = entry
        if claim.position is not None:
            self._entry_of[claim.position] = entry

    def remove(self, task: str | Position) -> None:
        """Remove the claim of a task, if it has one."""
        if (entry := self._name_of_entry(task)) is not None:
            others = (c for c in self._entry(entry) if task not in (c.key, c.position))
            self.entries[entry] = tuple(others)

    def _name_of_entry(self, task: str | Position) -> str | None:
        return self._entry_of.get(task, self._claims.entry_of.get(task))

    def _entry(self, entry: str) -> tuple[UniqueNameClaim, ...]:
        return self.entries.get(entry, self._claims.entries.get(entry, ()))

    def _falling_numbers(self, unique: str) -> Iterator[int]:
        added = reversed(self._numbers.get(unique, ()))
        return chain(added, reversed(self._claims.numbers.get(unique, ())), [0])
