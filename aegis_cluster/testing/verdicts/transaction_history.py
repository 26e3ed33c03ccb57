"""The history of what transactional clients did and saw, which is all that the checks of
transactions use.

The idea: every value is written by only one transaction, so each value that is read identifies its
transaction. Times are microseconds. An outcome is `ok` (certainly committed), `refused` (certainly
aborted), `unknown`, or `open` if it was never determined.

The clients model a bank: they move money between accounts, some for orders that they consume.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.testing.verdicts.history import Outcome

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition


@dataclass(slots=True, eq=False)
class Append:
    """One record that a transaction has written, or tried to write.

    offset: -1 if it was not acknowledged.
    amount: the money that it moves, if any.
    order: the order that it is the result of, if any.
    """

    partition: TopicPartition
    value: bytes
    key: bytes | None = None
    offset: int = -1
    amount: int = 0
    order: bytes | None = None


class Poll(NamedTuple):
    """A partition's values as a transaction has read them, from the start to the end then."""

    partition: TopicPartition
    values: tuple[bytes, ...]


@dataclass(slots=True, eq=False)
class Transaction:
    """One transaction of one producer.

    name: its transactional id; client: the number of its process.
    """

    number: int
    name: str
    client: int
    begun_us: int
    appends: list[Append] = field(default_factory=list)
    polls: list[Poll] = field(default_factory=list)
    outcome: Outcome = Outcome.OPEN
    commit_us: int = -1
    """The time at which its commit was first requested; -1 if it was not."""
    ended_us: int = -1
    reason: str = ""


class Seen(NamedTuple):
    """One committed record, as a reader received it."""

    reader: int
    partition: TopicPartition
    offset: int
    key: bytes | None
    value: bytes


class Round(NamedTuple):
    """The next offset of a reader in each partition, at some moment."""

    reader: int
    positions: dict[TopicPartition, int]


class Position(NamedTuple):
    """The committed offset of a group, as an answer to a request or after a transaction whose
    commit was acknowledged at `at_us` (`asked_us` is -1 then).

    stable: the answer waited for open transactions that may change the offset (KIP-447). Other
        answers may miss an acknowledged commit whose marker is still on its way.
    """

    partition: TopicPartition
    offset: int
    asked_us: int
    at_us: int
    stable: bool = True


class Takeover(NamedTuple):
    """A process has taken over the transactional id, so all earlier ones are fenced."""

    name: str
    client: int
    asked_us: int
    at_us: int


Rows = list[tuple[int, bytes | None, bytes]]
"""(offset, key, value) of each record, ordered by offset."""


@dataclass(slots=True)
class TransactionHistory:
    """Everything that transactional clients did and saw, in order."""

    transactions: list[Transaction] = field(default_factory=list)
    seen: list[Seen] = field(default_factory=list)
    rounds: list[Round] = field(default_factory=list)
    positions: list[Position] = field(default_factory=list)
    takeovers: list[Takeover] = field(default_factory=list)
    inputs: dict[TopicPartition, Rows] = field(default_factory=dict)
    """All orders, read after all faults have ended."""
    final: dict[TopicPartition, Rows] = field(default_factory=dict)
    """All committed records, read after all faults have ended."""
    compacted: set[TopicPartition] = field(default_factory=set)
    """The partitions that must have only the latest record of each key; only for lookups."""
    lists: set[TopicPartition] = field(default_factory=set)
    """The partitions that transactions read as lists; only for lookups."""
    one_writer_at_a_time: bool = False
    """Whether something else, such as a group with one partition, orders all transactions."""

    def by_value(self) -> dict[bytes, tuple[Transaction, Append]]:
        """The transaction and the append of each value."""
        return {
            append.value: (transaction, append)
            for transaction in self.transactions
            for append in transaction.appends
        }

    def seen_by_reader(self) -> dict[int, set[bytes]]:
        """The values that each reader has received."""
        values: defaultdict[int, set[bytes]] = defaultdict(set)
        for seen in self.seen:
            values[seen.reader].add(seen.value)
        return values

    def last_positions(self) -> dict[int, dict[TopicPartition, int]]:
        """The last noted position of each reader in each partition."""
        positions: defaultdict[int, dict[TopicPartition, int]] = defaultdict(dict)
        for read in self.rounds:
            positions[read.reader].update(read.positions)
        return positions
