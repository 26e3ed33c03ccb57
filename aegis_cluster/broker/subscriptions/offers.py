"""Serves the polls of gateways, which read only the partitions that their node leads.

Such a poll names its logs, offers what it has read ahead there, and is answered at once. So a
gateway never has messages for which no client waits.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.queues import RunQueue
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import SUBSCRIPTION_IN_FLIGHT_MAX

if TYPE_CHECKING:
    from collections.abc import Collection

    from aegis_cluster.broker.subscriptions.commands import Handed
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import Offer


class Batches:
    """The offered batches of several messages, as far as they are not delivered."""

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


def take(
    dispatcher: Dispatcher, batches: Batches, logs: Collection[LogId], count: int, *, whole: bool
) -> list[Handed]:
    """Take messages of these logs. whole: also take the rest of the last one's batch."""
    queue, room = run_queue_of(dispatcher), min(dispatcher.room, SUBSCRIPTION_IN_FLIGHT_MAX)
    count = min(count, room)
    again = queue.again_in(logs, count)
    last = next((at for at, message in enumerate(again) if dispatcher.is_last_try(*message)), None)
    if last is not None:  # it goes alone, so that no other message can make it fail
        return queue.take_again(again[: last or 1])
    new = queue.take_new(logs, count - len(again))
    rests = [batches.forget_below(run.log, run.end) for run in new]
    if whole and rests and rests[-1]:
        new += queue.take_new([new[-1].log], min(rests[-1], room - count))
    return queue.take_again(again) + new


def run_queue_of(dispatcher: Dispatcher) -> RunQueue:
    """Raises `ConfigError` if the order of delivery depends on keys."""
    queue = dispatcher.queue
    if not isinstance(queue, RunQueue):
        raise ConfigError(
            f"Subscription {dispatcher.state.key} is ordered or pinned, which Kafka's share groups"
            " cannot be. Use another name for the group."
        )
    return queue
