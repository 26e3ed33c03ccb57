"""Moves a producer's unstored records to their new partitions when their topic has grown.

Keys are hashed by the old number of partitions until every batch that was hashed by it is either
stored, or known not to be. Then the rest is hashed again in one step, so no later record of a key
can overtake an earlier one.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.publish.outcome import BatchLocation
from aegis_cluster.errors import AegisError, OutcomeUnknown
from aegis_cluster.wire.batch import decode_batch

if TYPE_CHECKING:
    from aegis_cluster.client.publish.outcome import BatchOutcome
    from aegis_cluster.client.publish.partition_queue import PendingBatch
    from aegis_cluster.client.publish.sender import Sender
    from aegis_cluster.wire.descriptions import TopicInfo

    Slot = tuple[BatchOutcome, int]
    """A batch, and the index of a record in it."""
    PutAgain = Callable[[TopicInfo, list[Any], float], list[Slot]]


class KeyLayouts:
    """By topic, the description by which one producer hashes keys.

    put_again: adds rows to batches by their keys, with their deadline.
    """

    def __init__(self, sender: Sender, put_again: PutAgain) -> None:
        self._sender = sender
        self._put_again = put_again
        self._in_use: dict[str, TopicInfo] = {}
        sender.rehash = self._rehash_refused

    def of(self, info: TopicInfo) -> TopicInfo:
        """Return the description to hash by. It holds until the event loop runs again."""
        known = self._sender.cluster.metadata.topics.get(info.name, info)
        used = self._in_use.get(info.name)
        if used is known and used is info:
            return info
        if used is None or used.identity != info.identity:
            used = info
        newest = max(
            (each for each in (known, info, used) if each.identity == info.identity),
            key=lambda each: len(each.partitions),
        )
        if len(newest.partitions) == len(used.partitions):
            self._in_use[info.name] = newest
        elif not self._change_over(newest):
            self._in_use[info.name] = used
        return self._in_use[info.name]

    def forget(self, topic: str) -> None:
        self._in_use.pop(topic, None)

    def _rehash_refused(self, topic: str) -> None:
        if (info := self._sender.cluster.metadata.topics.get(topic)) is not None:
            self._change_over(info)

    def _change_over(self, info: TopicInfo) -> bool:
        """Hash by this description from now on, unless the fate of an older batch is open."""
        count = len(info.partitions)
        targets = [
            target
            for target in self._sender.busy.values()
            if target.info.identity == info.identity and target.has_hashed_by_fewer(count)
        ]
        if not info.growth.boundaries:  # it grew before `finalize`, and takes any batch
            targets = []
        if not all(target.queue.is_at_rest for target in targets):
            return False
        self._in_use[info.name] = info
        batches: list[PendingBatch] = []
        for target in targets:
            target.close_batch()
            batches += target.queue.take_hashed_by_fewer(count)
        for batch in batches:
            self._move(batch, info)
        if targets:  # or the sender would spin until the metadata shows the growth
            self._sender.wake()
        return True

    def _move(self, batch: PendingBatch, info: TopicInfo) -> None:
        try:
            records = decode_batch(batch.data or batch.builder.pack())
        except AegisError as error:
            batch.done(error)
            return
        slots = self._put_again(info, [tuple(record[1:]) for record in records], batch.deadline)
        # Only the old batch counts a failure as unseen, since its callers wait for that one.
        counts = Counter(outcome for outcome, _ in slots)
        waiters = {outcome: outcome.waiter(count) for outcome, count in counts.items()}
        ended = asyncio.gather(*waiters.values(), return_exceptions=True)
        assert batch.moved is not None
        finish = batch.moved()
        ended.add_done_callback(lambda _: finish(_combined(slots, waiters)))


def _combined(
    slots: list[Slot], waiters: dict[BatchOutcome, asyncio.Future[BatchLocation]]
) -> BatchLocation | BaseException:
    """Return the outcome of a batch from those of its records."""
    errors = [error for waiter in waiters.values() if (error := waiter.exception()) is not None]
    if not errors:
        places = tuple(waiters[outcome].result().of_record(index) for outcome, index in slots)
        first = places[0]
        return BatchLocation(first.partition, first.base_offset, len(slots), first.time_ms, places)
    stored = sum(waiters[outcome].exception() is None for outcome, _ in slots)
    if not stored and not any(isinstance(error, OutcomeUnknown) for error in errors):
        return errors[0]
    why = f"The topic has grown, and some messages of this batch may not be stored. {errors[0]}"
    return OutcomeUnknown(why)
