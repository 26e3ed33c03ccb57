"""What one partition of `__subscriptions` knows of the tasks of a topic.

The rule it protects: its size does not depend on the number of waiting or finished tasks. Facts
stay only until they are filed, and claims and cancellations have limits.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import (
    ARRIVING,
    HERE,
    LEFT,
    Claim,
    Filed,
    Record,
    Run,
    Stand,
)
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.limits import KIB, TASK_CANCELLED_RUNS_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key, LedgerChange
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import Fact, Position

FACT_BYTES: Final = 100
"""About the size of a stored fact beside its key and data."""
PAGE_BYTES = 256 * KIB
PAGE_ROWS = 500


def size_of(fact: Fact) -> int:
    return FACT_BYTES + len(fact.key) + len(fact.data or b"")


def in_pages(facts: list[Fact], size: int) -> Iterator[list[Fact]]:
    """Yield the facts in parts of at most this size, or of one fact."""
    page: list[Fact] = []
    left = size
    for fact in facts:
        left -= (taken := size_of(fact))
        if page and left < 0:
            yield page
            page = []
            left = size - taken
        page.append(fact)
    if page:
        yield page


class Ledger:
    """The ledger of a topic with one queue.

    stand: whether it is here; see `Stand`.
    """

    def __init__(self, key: Key, log: LogId) -> None:
        self.stand = Stand(key, log, 0, HERE)
        self._clear()

    def _clear(self) -> None:
        self.facts: dict[str, tuple[Fact, ...]] = {}
        """Those that are not filed yet, by their keys."""
        self.size = 0
        self.claims: dict[str, tuple[Claim, ...]] = {}
        """By their unique name, the one or two unfinished tasks, the older one first."""
        self.unique_of: dict[str | Position, str] = {}
        """The unique names by the keys of their tasks, and by their positions."""
        self.cancelled: dict[LogId, Ranges] = {}
        """The tasks that may never begin, even after a reset."""

    def copy(self) -> Ledger:
        made = Ledger(self.stand.key, self.stand.log)
        made.stand = self.stand
        made.facts = dict(self.facts)
        made.size = self.size
        made.claims = dict(self.claims)
        made.unique_of = dict(self.unique_of)
        made.cancelled = {log: offsets.copy() for log, offsets in self.cancelled.items()}
        return made

    def all_facts(self) -> list[Fact]:
        return list(chain.from_iterable(self.facts.values()))

    def is_cancelled(self, log: LogId, offset: int) -> bool:
        return log in self.cancelled and offset in self.cancelled[log]

    def is_behind_another(self, log: LogId, offset: int) -> bool:
        """Whether an earlier task with its unique name is unfinished."""
        unique = self.unique_of.get((log, offset))
        return unique is not None and self.claims[unique][0].position != (log, offset)

    # ---- commands

    def apply(self, command: LedgerChange) -> None:
        match command:
            case Record():
                for fact in command.facts:
                    self._put(fact)
                for unique, claims in command.claims:
                    self._claim(unique, claims)
                for log, first, end in command.cancelled:
                    offsets = self.cancelled.setdefault(log, Ranges())
                    offsets.add(first, end)
                    offsets.keep_last(TASK_CANCELLED_RUNS_MAX)
            case Filed():
                left = [fact for fact in self.all_facts() if fact.version > command.through]
                self.facts = {}
                self.size = 0
                for fact in left:
                    self._put(fact)
            case Stand():
                if command.log != self.stand.log or command.state in (ARRIVING, LEFT):
                    self._clear()
                self.stand = command

    def forget_claims(self) -> None:
        """Free all unique names, since the queue may never meet their tasks."""
        self.claims = {}
        self.unique_of = {}

    def _put(self, fact: Fact) -> None:
        self.size += size_of(fact)
        known = self.facts.get(fact.key)
        if known is None:
            self.facts[fact.key] = (fact,)
            return
        self.size -= sum(size_of(old) for old in known if old.slot == fact.slot)
        self.facts[fact.key] = (*(old for old in known if old.slot != fact.slot), fact)

    def _claim(self, unique: str, claims: tuple[Claim, ...]) -> None:
        for claim in self.claims.pop(unique, ()):
            self.unique_of.pop(claim.key, None)
            self.unique_of.pop(claim.position or "", None)
        if claims:
            self.claims[unique] = claims
        for claim in claims:
            self.unique_of[claim.key] = self.unique_of[claim.position or claim.key] = unique

    def pages(self) -> Iterator[Record]:
        """Yield commands that fill an empty ledger like this one, which must not change."""
        key = self.stand.key
        for facts in in_pages(sorted(self.all_facts(), key=lambda fact: fact.version), PAGE_BYTES):
            yield Record(key, facts=tuple(facts))
        claims = list(self.claims.items())
        for start in range(0, len(claims), PAGE_ROWS):
            yield Record(key, claims=tuple(claims[start : start + PAGE_ROWS]))
        runs = [Run(log, *span) for log, spans in sorted(self.cancelled.items()) for span in spans]
        for start in range(0, len(runs), PAGE_ROWS):
            yield Record(key, cancelled=tuple(runs[start : start + PAGE_ROWS]))
