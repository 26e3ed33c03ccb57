"""Chooses the queue from which a worker takes its next task, as Celery does on Redis.

The better priority goes first, in whichever queue it waits. Among equal ones, the queues take
turns, or keep the order that `queue_order_strategy` gives them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from aegis_cluster.basics.options import invalid_option

if TYPE_CHECKING:
    from collections.abc import Sequence

STRATEGIES: Final = ("round_robin", "priority", "sorted")


class MessageSource(Protocol):
    """The consumer of a durable or temporary queue. A rank is a priority, the lowest first."""

    @property
    def next_rank(self) -> int | None:
        """The rank of the next message; None if no message is fetched."""

    @property
    def unfetched_rank(self) -> int | None:
        """The best that a message can have which it has not fetched yet; None if none waits."""

    def find_out(self) -> None:
        """Have the channel woken once it has a message, or knows that none waits."""


class ConsumedQueue(NamedTuple):
    """A consumed queue.

    number: counts the consumers of a channel, in the order in which they began.
    """

    queue: str
    number: int
    source: MessageSource


def checked_strategy(given: object) -> str:
    """Check the name of a strategy. Raises `ConfigError`."""
    strategy = given or "round_robin"
    if strategy not in STRATEGIES:
        raise invalid_option("queue_order_strategy", given, ", ".join(map(repr, STRATEGIES)))
    return str(strategy)


def choose(candidates: Sequence[ConsumedQueue], strategy: str) -> int | None:
    """Return the index of the queue to take from. None: all are empty, or a better message may be
    on its way.

    candidates: the one whose turn it is comes first.
    """

    def order(candidate: ConsumedQueue, rank: int) -> tuple[int, int, str]:
        number = candidate.number if strategy == "priority" else 0
        return rank, number, candidate.queue if strategy == "sorted" else ""

    ranks = [candidate.source.next_rank for candidate in candidates]
    fetched = [
        (order(candidates[index], rank), index)
        for index, rank in enumerate(ranks)
        if rank is not None
    ]
    if not fetched:
        return None
    best, chosen = min(fetched)
    must_wait = False
    for candidate, rank in zip(candidates, ranks, strict=True):
        unfetched = candidate.source.unfetched_rank if rank is None else None
        if unfetched is not None and order(candidate, unfetched) < best:
            candidate.source.find_out()
            must_wait = True
    return None if must_wait else chosen
