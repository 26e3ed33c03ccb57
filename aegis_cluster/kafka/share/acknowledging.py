"""Forwards a share-group member's acknowledgements to the coordinator of the group's queue.

The member's `ShareConsumer` knows which records it has acquired. Each acknowledged range of offsets
becomes a *mark* (`SettleRange`): an ack, a nack, or an extension of the lock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import AegisError, SubscriptionNotFound, TopicNotFound
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.share import queues
from aegis_cluster.kafka.share.settings import REJECTED, RENEWS

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.kafka.messages.share import AcknowledgementBatch, ShareTopic
    from aegis_cluster.kafka.share.holder import ShareConsumer
    from aegis_cluster.kafka.share.sessions import Partition, ShareSession
    from aegis_cluster.wire.messages.subscriptions import SettleRange

    Outcomes = list[tuple[str, int, int]]
    """The kind of a mark, for the offsets [first, end)."""

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
KINDS: Final = {GAP: "ack", ACCEPT: "ack", RELEASE: "nack", REJECT: "ack", RENEW: "extend"}
FAIL: Final = "fail"
"""A final `nack`: the record is set aside for an operator, or becomes a dead letter."""


def batches_of(topics: Sequence[ShareTopic]) -> dict[Partition, list[AcknowledgementBatch]]:
    batches: dict[Partition, list[AcknowledgementBatch]] = {}
    for topic in topics:
        for row in topic.partitions:
            key = topic.topic_id, row.partition_index
            batches.setdefault(key, []).extend(row.acknowledgement_batches)
    return batches


async def acknowledge(
    session: ShareSession,
    batches: Mapping[Partition, Sequence[AcknowledgementBatch]],
    *,
    renews: bool,
) -> dict[Partition, ErrorCode]:
    """Return the code of each partition.

    renews: the request may renew locks.
    """
    codes: dict[Partition, ErrorCode] = {}
    by_topic: dict[bytes, dict[int, tuple[Route, Outcomes]]] = {}
    rejects = any(REJECT in batch.acknowledge_types for some in batches.values() for batch in some)
    if renews or rejects:
        with contextlib.suppress(AegisError):  # the coordinator then takes no outcome either
            await session.current_configs()
    kinds = KINDS | {REJECT: FAIL} if session.configs.get(REJECTED) == "keep" else KINDS
    for partition, route in (await session.routes(list(batches))).items():
        outcomes = _outcomes(batches[partition], kinds, renews=renews)
        if isinstance(route, ErrorCode) or outcomes is None:
            codes[partition] = route if isinstance(route, ErrorCode) else ErrorCode.INVALID_REQUEST
        elif session.configs.get(RENEWS) == "false" and any(o[0] == "extend" for o in outcomes):
            codes[partition] = ErrorCode.INVALID_RECORD_STATE
        else:
            by_topic.setdefault(partition[0], {})[partition[1]] = route, outcomes

    async def of_topic(topic: bytes) -> None:
        rows = by_topic[topic]
        holder = session.holders.get(topic)
        failed = set(rows)
        code = ErrorCode.INVALID_RECORD_STATE
        try:
            if holder is not None:
                failed = await _settle(session, holder, rows)
        except SubscriptionNotFound, TopicNotFound:
            del session.holders[topic]
        except AegisError:
            code = ErrorCode.REQUEST_TIMED_OUT
        codes.update({(topic, at): code if at in failed else ErrorCode.NONE for at in rows})

    await map_concurrently(of_topic, by_topic)
    return {partition: codes[partition] for partition in batches}


async def _settle(
    session: ShareSession, holder: ShareConsumer, rows: Mapping[int, tuple[Route, Outcomes]]
) -> set[int]:
    """Return the partitions that name a record which the member does not hold. If that is known
    here, none of their records is settled. As in Kafka, those below the position do not count."""
    marks = {at: _marks(holder, route.log, outcomes) for at, (route, outcomes) in rows.items()}
    if None in marks.values():
        state = await queues.state_of(session.gateway, holder.queue.topic, session.group)
        if state is not None:
            # All offsets below a partition's `position` are done.
            for progress in state.progress:
                if marks.get(progress.partition, ()) is None:
                    route, outcomes = rows[progress.partition]
                    marks[progress.partition] = _marks(
                        holder, route.log, outcomes, progress.position
                    )
    refused = await holder.settle([mark for some in marks.values() for mark in some or ()])
    logs = {run.log for run in refused}
    return {at for at, some in marks.items() if some is None or rows[at][0].log in logs}


def _marks(
    holder: ShareConsumer, log: LogId, outcomes: Outcomes, position: int = 0
) -> list[SettleRange] | None:
    marks: list[SettleRange] = []
    for kind, first, end in outcomes:
        some = holder.marks(kind, log, max(first, position), end) if end > position else []
        if some is None:
            return None
        marks += map(_as_failure, some) if kind == FAIL else some
    return marks


def _as_failure(mark: SettleRange) -> SettleRange:
    return replace(mark, kind="nack", is_final=True, reason="A Kafka consumer has rejected it.")


def _outcomes(
    batches: Sequence[AcknowledgementBatch], kinds: Mapping[int, str], *, renews: bool
) -> Outcomes | None:
    """Return None if the batches overlap, or make no sense."""
    outcomes: Outcomes = []
    end = 0
    for batch in batches:
        first = batch.first_offset
        types = batch.acknowledge_types
        count = batch.last_offset + 1 - first
        if first < end or count < 1 or len(types) not in (1, count):
            return None
        if not all(GAP <= number <= (RENEW if renews else REJECT) for number in set(types)):
            return None
        for kind, same in groupby(types, kinds.__getitem__):
            end = first + (count if len(types) == 1 else len(list(same)))
            outcomes.append((kind, first, end))
            first = end
    return outcomes
