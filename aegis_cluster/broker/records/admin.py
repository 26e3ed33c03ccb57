"""An administrator's requests to the leader of a partition: delete records, list producers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.topic_roles import role_by_name
from aegis_cluster.errors import InvalidTopic, OffsetOutOfRange
from aegis_cluster.ids import RecordOffset
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.messages.records import (
    DeleteRecords,
    DescribeProducers,
    KnownProducer,
    KnownProducers,
    LogStart,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange


def register(env: Environment) -> None:
    delete = partial(delete_records, env)
    describe = partial(describe_producers, env)
    env.registry.register(handlers={DeleteRecords: delete, DescribeProducers: describe})


def delete_records(env: Environment, exchange: Exchange, request: DeleteRecords) -> None:
    """Move the start of a log forward, as retention does, and reply [start] once that is committed.

    Raises `InvalidTopic`, `OffsetOutOfRange`.
    """
    partition = env.leader(request.log)
    settings = env.settings_of(request.log)
    is_plain = not (partition.is_internal or settings.holds_events or settings.kind == FEED_KIND)
    if not (is_plain and settings.deletes) or role_by_name(partition.name.topic).forbids_removal:
        raise InvalidTopic(
            f"The records of {partition.name} cannot be deleted: that is only for topics of"
            " messages whose cleanup includes deleting."
        )
    end = partition.high_watermark
    start = end if request.before is None else RecordOffset(request.before)
    if start > end:
        raise OffsetOutOfRange(
            f"{partition.name} ends at offset {end}, so it cannot start at {start}.",
            have=start,
            log_start=partition.log_start_offset,
            high_watermark=end,
        )
    partition.step()  # a start that retention has just proposed is in the log after this
    start = max(
        start, partition.log_start_offset, *(offset for _, offset in partition.log.log_starts)
    )
    index = partition.set_log_start(start)

    def committed() -> None:  # readers get the new start once this replica's disk has it, too
        partition.on_local_sync(
            index, lambda: exchange.reply(LogStart(offset=start)), exchange.refuse
        )

    partition.on_commit(index, committed, exchange.refuse)
    partition.step()  # and retention sees this one, so that the start never moves back


def describe_producers(env: Environment, exchange: Exchange, request: DescribeProducers) -> None:
    """Reply [producers] once the partition has confirmed its leadership."""
    partition = env.leader(request.log)

    def answer() -> None:
        rows = []
        for producer, state in partition.state.producers.known():
            last = state.batches[-1] if state.batches else None
            sequence, time_ms = (None, None) if last is None else (last.last, last.time_ms)
            rows.append(
                KnownProducer(
                    producer=producer,
                    epoch=state.epoch,
                    last_sequence=sequence,
                    time_ms=time_ms,
                    open_since=state.open_since,
                )
            )
        exchange.reply(KnownProducers(producers=tuple(rows)))

    partition.after_read_index(answer, exchange.refuse)
