"""Mistakes to plant in the client library, one at a time. The workload of a feature must find each.

Each function patches methods during one test, as in `tests.chaos.mistakes`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.partition_queue import PartitionQueue
from aegis_cluster.client.publish.posts import PostQueue, Posts
from aegis_cluster.client.read.buffer import ReadBuffer
from aegis_cluster.client.read.progress import HandledOffsets
from aegis_cluster.client.subscriptions.holdings import LockedMessages
from aegis_cluster.client.subscriptions.session import SubscriptionSession
from aegis_cluster.client.subscriptions.settling import SettleDecision, SettlementSender
from tests.chaos.client_mistakes import answers_count_after_a_seek

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable

    import pytest

    from aegis_cluster.broker.subscriptions.commands import DeliveredRange
    from aegis_cluster.broker.subscriptions.dispatcher import DeliveredRun
    from aegis_cluster.wire.descriptions import TopicInfo


def positions_cover_what_is_in_hand(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HandledOffsets, "position", property(lambda self: self.end))


# ---- persistent subscriptions


def messages_fetched_ahead_lose_their_tries(patch: pytest.MonkeyPatch) -> None:
    """Up to 1,000 messages behind one long job become dead letters without being processed."""
    right = Dispatcher.hold

    def hold(
        self: Dispatcher, consumer: str, runs: Iterable[DeliveredRange], asked: int, now_ms: int
    ) -> list[DeliveredRun]:
        return right(self, consumer, runs, 1_000_000, now_ms)

    patch.setattr(Dispatcher, "hold", hold)
    patch.setattr(LockedMessages, "is_stale", lambda self, now: False)
    patch.setattr(LockedMessages, "_ahead", lambda self, now: 1_000)


def the_rest_of_a_batch_keeps_no_lock(patch: pytest.MonkeyPatch) -> None:
    """Messages are delivered again if their batch takes longer than one lock."""
    patch.setattr(LockedMessages, "extend", lambda self, now: [])


def an_acknowledgement_returns_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    right = SettlementSender.settle

    def settle(self: SettlementSender, *what: Any, own: bool = False) -> asyncio.Future[None]:
        found = right(self, *what, own=own)
        if own:  # the consumer itself settles these messages, not its user
            return found
        done: asyncio.Future[None] = self._loop.create_future()
        done.set_result(None)
        return done

    patch.setattr(SettlementSender, "settle", settle)


def a_poll_that_is_given_up_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    """The answer to that poll may still arrive, with messages."""
    right = SubscriptionSession._poll_again

    def poll_again(self: SubscriptionSession) -> None:
        self._poller.number += 1
        right(self)

    patch.setattr(SubscriptionSession, "_poll_again", poll_again)


def a_delay_is_sent_in_seconds(patch: pytest.MonkeyPatch) -> None:
    right = SettlementSender.settle

    def settle(
        self: SettlementSender, decision: SettleDecision, *what: Any, **how: Any
    ) -> asyncio.Future[None]:
        return right(self, decision._replace(delay_ms=decision.delay_ms // 1000), *what, **how)

    patch.setattr(SettlementSender, "settle", settle)


# ---- closing of producers and engines


def what_was_sent_and_not_flushed_is_dropped(patch: pytest.MonkeyPatch) -> None:
    """After `send` and `close`, nothing is stored."""

    async def finish(self: Accumulator, until: float) -> None:
        """Return without waiting."""

    patch.setattr(Accumulator, "finish", finish)


def a_producer_that_is_closed_tells_nobody(patch: pytest.MonkeyPatch) -> None:
    """A caller that awaits the result of a dropped message waits for ever."""
    patch.setattr(PartitionQueue, "close", lambda self, why=None: None)


def what_was_posted_too_early_is_dropped(patch: pytest.MonkeyPatch) -> None:
    """Messages that were posted before their producer had an id are forgotten."""

    def batch_waiting(self: Posts, topic: str, _info: TopicInfo) -> None:
        for queue in self._aside.pop(topic, ()):
            self._free(queue)

    patch.setattr(Posts, "_batch_waiting", batch_waiting)


def a_sent_message_overtakes_posted_ones(patch: pytest.MonkeyPatch) -> None:
    """`send` adds its message to a batch at once, and posted messages follow later."""
    right = Accumulator.put

    def put(self, info, partition, rows, start, deadline, _is_posted, *rest):
        return right(self, info, partition, rows, start, deadline, True, *rest)

    patch.setattr(Accumulator, "put", put)


def posted_messages_stay_in_their_queue(patch: pytest.MonkeyPatch) -> None:
    """They are stored, and then stored again with the next ones."""
    right = Posts._batch

    def batch(self: Posts, queue: PostQueue, info: TopicInfo) -> None:
        kept = queue.items[:]
        right(self, queue, info)
        if len(kept) > 1:
            queue.items.append(kept[-1])
            right(self, queue, info)

    patch.setattr(Posts, "_batch", batch)


# ---- seeks and pauses of readers


def answers_from_before_a_seek_are_taken(patch: pytest.MonkeyPatch) -> None:
    answers_count_after_a_seek(patch)


def a_seek_keeps_what_waits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadBuffer, "drop", lambda self, place: None)


def a_pause_keeps_what_waits(patch: pytest.MonkeyPatch) -> None:
    """A pause stops fetches, but not the delivery of messages that were fetched before."""
    patch.setattr(ReadBuffer, "_hold", lambda self, place: None)


def a_position_is_one_too_far(patch: pytest.MonkeyPatch) -> None:
    """The committed position skips one message."""
    right = HandledOffsets.position
    patch.setattr(HandledOffsets, "position", property(lambda self: right.fget(self) + 1))
