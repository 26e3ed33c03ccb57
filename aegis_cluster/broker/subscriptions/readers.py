"""Assigns the partitions of a subscription to the consumers that prefetch them.

The coordinator never reads the topic. Instead, each partition's reader sends *reports*, which
announce the offsets that have messages. A Kafka gateway sends the same as an *offer* with its poll.
Reports wait here while the coordinator has no capacity for more messages.

The choice is by rendezvous hashing (`rendezvous_score` is the score) among the active consumers, so
a change of one only moves its own partitions. A poll and its reply name them only when they have
changed; otherwise a digest stands for them.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.subscriptions.queues import rendezvous_score
from aegis_cluster.errors import NotReady

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.errors import AegisError
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import Offer, PollSubscription, ReportMessages


class WaitingReport(NamedTuple):
    """A consumer's report.

    until_ms: when it is answered even if there is no capacity for its messages.
    """

    exchange: Exchange
    request: ReportMessages
    keys: Sequence[int | None] | None
    partition: int
    until_ms: int
    lookup: Lookup | None = None
    """The stored states of the tasks that the report names."""


def _digest(partitions: tuple[int, ...]) -> int:
    """A number above 0 that fits an integer field of the protocol."""
    return int.from_bytes(hashlib.blake2b(repr(partitions).encode(), digest_size=7).digest()) + 1


_NONE: Final[tuple[tuple[int, ...], int]] = ((), _digest(()))


class PartitionReaders:
    """The readers of one subscription."""

    def __init__(self) -> None:
        self._chosen_for: tuple[tuple[str, ...], Mapping[LogId, int]] = ((), {})
        self._names: dict[int, str] = {}
        self._partitions: dict[str, tuple[tuple[int, ...], int]] = {}
        """The partitions of each consumer, with their digest."""
        self._reports: dict[str, WaitingReport] = {}
        """The waiting reports by consumer, the oldest first."""

    def choose(self, names: tuple[str, ...], logs: Mapping[LogId, int]) -> None:
        """Give each partition to one of these consumers.

        logs: with their partition numbers.
        """
        is_same = self._chosen_for == (names, logs)  # quick for the same object
        self._chosen_for = names, logs
        if is_same:
            return
        self._names = {}
        by_name: dict[str, list[int]] = {name: [] for name in names}
        if names:
            for number in sorted(logs.values()):
                name = self._names[number] = max(
                    names, key=lambda name: rendezvous_score(name, number)
                )
                by_name[name].append(number)
        self._partitions = {
            name: (tuple(numbers), _digest(tuple(numbers))) for name, numbers in by_name.items()
        }

    def reader_of(self, partition: int) -> str | None:
        return self._names.get(partition)

    def partitions_of(self, name: str) -> tuple[int, ...]:
        return self._partitions.get(name, _NONE)[0]

    def digest_of(self, name: str) -> int:
        return self._partitions.get(name, _NONE)[1]

    def is_known_by(self, poll: PollSubscription) -> bool:
        """Whether the consumer that has sent this poll knows its partitions."""
        partitions, digest = self._partitions.get(poll.consumer, _NONE)
        return poll.digest == digest if poll.digest else poll.reading == partitions

    def keep(self, report: WaitingReport) -> None:
        """Let a report wait for capacity, in the place of an earlier one of its consumer."""
        earlier = self._reports.pop(report.request.consumer, None)
        if earlier is not None:
            earlier.exchange.refuse(NotReady("A newer report has taken this one's place."))
        self._reports[report.request.consumer] = report

    def next_report(self, now_ms: int, *, has_capacity: bool) -> WaitingReport | None:
        """Remove the oldest report if there is capacity for it, or its time is over."""
        report = next(iter(self._reports.values()), None)
        if report is None or not (has_capacity or report.until_ms <= now_ms):
            return None
        return self._reports.pop(report.request.consumer)

    @property
    def due_ms(self) -> float:
        """The time at which the oldest report stops waiting."""
        return next((report.until_ms for report in self._reports.values()), math.inf)

    def refuse_all(self, error: AegisError) -> None:
        reports = self._reports
        self._reports = {}
        for report in reports.values():
            report.exchange.refuse(error)


class Batches:
    """The batches of several messages that gateways have read ahead, until their delivery."""

    def __init__(self) -> None:
        self._spans: dict[LogId, deque[tuple[int, int]]] = {}

    def add(self, offer: Offer) -> None:
        self._spans.setdefault(offer.log, deque()).extend(offer.batches)

    def forget_below(self, log: LogId, offset: int) -> int:
        """Return how many offsets from this one on belong to the batch of the one before."""
        spans = self._spans.get(log)
        while spans and spans[0][1] <= offset:
            spans.popleft()
        return spans[0][1] - offset if spans and spans[0][0] < offset else 0
