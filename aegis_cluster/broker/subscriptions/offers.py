"""Serves the polls of Kafka gateways for share groups, on the partitions that their node leads.

Such a poll names its logs, offers (announces) the runs of consecutive offsets that it has
prefetched there, and is answered at once. So a gateway never has messages for which no client
waits.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.queues import RunQueue
from aegis_cluster.errors import ConfigError, NotReady
from aegis_cluster.limits import SUBSCRIPTION_IN_FLIGHT_MAX
from aegis_cluster.wire.messages.subscriptions import (
    Offer,
    PollReply,
    PollSubscription,
    QueueSettings,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.commands import DeliveredRange
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.broker.subscriptions.live import LiveSubscription
    from aegis_cluster.broker.subscriptions.readers import Batches
    from aegis_cluster.ids import LogId


def answer_poll(
    live: LiveSubscription, exchange: Exchange, poll: PollSubscription, offered: Sequence[Offer]
) -> None:
    """Answer the poll of a gateway. Raises `ConfigError`, `NotReady`."""
    dispatcher = live.dispatcher
    logs = {offer.log for offer in offered}
    queue = run_queue_of(dispatcher)
    if not logs <= live.logs.keys():
        raise NotReady(f"This node does not know all partitions of {poll.topic} (yet).")
    consumer = live.heard(poll, exchange.client.key)
    if poll.number != consumer.poll.number or consumer.last is None:
        consumer.poll = poll
        consumer.last = None
        _take_offers(live, offered, queue.logs_with_new())
        handed = live.repeated(poll)
        if not handed and (
            runs := take(dispatcher, live.batches, logs, poll.want, whole=poll.whole)
        ):
            live.hand_out(poll, runs)
            handed = dispatcher.hold_all(consumer.name, runs, live.now_ms)
        stocked = queue.logs_with_new()
        # For each log: the next offset to offer, and whether more messages are wanted.
        scans = tuple(
            (dispatcher.scan.next_offset(row.log), row.log not in stocked) for row in offered
        )
        rules = QueueSettings(*live.state.rules)
        consumer.last = PollReply(
            reading=(),
            runs=tuple(handed),
            dead_letters=(),
            delivery_epoch="",
            rules=rules,
            scans=scans,
        )
    live.answer(exchange, consumer.last, is_proposer=False)
    live.serve()


def _take_offers(live: LiveSubscription, offered: Sequence[Offer], stocked: set[LogId]) -> None:
    """Take in what a gateway has read ahead.

    stocked: the logs that need no more messages.
    """
    for offer in offered:
        log = offer.log
        first = offer.first
        end = offer.end
        if end <= first or log in stocked or first != live.dispatcher.scan.next_offset(log):
            continue
        if offer.may_abort and not all(c.is_gateway for c in live.consumers.values()):
            continue  # native consumers get only what is committed, and report that
        live.batches.forget_below(log, first)
        live.batches.add(offer)
        gaps = live.dispatcher.scan.reported(log, first, end, offer.runs, None)
        live.skip(gaps, are_lost=offer.lost)


def take(
    dispatcher: Dispatcher, batches: Batches, logs: Collection[LogId], count: int, *, whole: bool
) -> list[DeliveredRange]:
    """Take messages of these logs.

    whole: also take the rest of the last one's batch.
    """
    if dispatcher.state.rules.paused:
        return []
    queue = run_queue_of(dispatcher)
    capacity = min(dispatcher.capacity, SUBSCRIPTION_IN_FLIGHT_MAX)
    count = min(count, capacity)
    again = queue.again_in(logs, count)
    last = next((at for at, message in enumerate(again) if dispatcher.is_last_try(*message)), None)
    if last is not None:  # it goes alone, so that no other message can make it fail
        return queue.take_again(again[: last or 1])
    new = queue.take_new(logs, count - len(again))
    rests = [batches.forget_below(run.log, run.end) for run in new]
    if whole and rests and rests[-1]:
        new += queue.take_new([new[-1].log], min(rests[-1], capacity - count))
    return queue.take_again(again) + new


def run_queue_of(dispatcher: Dispatcher) -> RunQueue:
    """Return the queue of runs. Raises `ConfigError` if the order of delivery depends on keys."""
    queue = dispatcher.queue
    if not isinstance(queue, RunQueue):
        raise ConfigError(
            f"Subscription {dispatcher.state.key} is ordered, pinned, limited or has tasks, which"
            " Kafka's share groups cannot serve. Use another name for the group."
        )
    return queue
