"""The judge: a plain list of all records, and what each group has got of them."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

Place = tuple[int, int]
"""A partition and an offset."""


@dataclass(eq=False)
class Record:
    """place: None until its write is acknowledged. The others say what a command has named."""

    number: int
    key: str
    place: Place | None = None
    may_be_lost: bool = False
    may_be_twice: bool = False
    may_repeat_in: set[str] = field(default_factory=set)
    may_be_late_in: set[str] = field(default_factory=set)


class Ledger:
    """Each group must get each key's records once and in order."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.problems: list[str] = []
        self.got: dict[str, dict[int, Place]] = defaultdict(dict)
        self._newest: dict[tuple[str, str], int] = {}

    def add(self, key: str) -> Record:
        self.records.append(Record(len(self.records), key))
        return self.records[-1]

    def deliver(self, group: str, number: int, place: Place) -> None:
        record = self.records[number]
        what = f"{group} got record {number} of {record.key} at {place}"
        earlier = self.got[group].get(number)
        newest = self._newest.get((group, record.key), -1)
        if earlier is None:
            if number < newest and record.place and group not in record.may_be_late_in:
                self.problems.append(f"{what} after {newest}")
        elif earlier != place and not record.may_be_twice:
            self.problems.append(f"{what}, and also at {earlier}")
        elif earlier == place and group not in record.may_repeat_in:
            self.problems.append(f"{what} again")
        self.got[group][number] = place
        self._newest[group, record.key] = max(number, newest)

    def missing(self, group: str) -> list[Record]:
        due = (record for record in self.records if record.place and not record.may_be_lost)
        return [record for record in due if record.number not in self.got[group]]

    def allow_loss(self, is_named: Callable[[Record], bool]) -> None:
        for record in filter(is_named, self.records):
            record.may_be_lost = True

    def allow_compaction(self) -> None:
        newest = {record.key: record for record in self.records if record.place}
        self.allow_loss(lambda record: newest.get(record.key) is not record)

    def allow_repeats(self) -> None:
        """Groups deliver at least once: they go back to their last commit after a failure."""
        for group, got in self.got.items():
            for number in got:
                self.records[number].may_repeat_in.add(group)

    def allow_disorder(self, group: str) -> None:
        for record in self.records:
            if record.number not in self.got[group]:
                record.may_be_late_in.add(group)
