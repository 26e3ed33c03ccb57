"""Validates a client's batch of delayed messages against the topic that will receive them.

The batch goes to the internal topic `__later+`. Each record is a `Schedule`: a message with its due
time, or a staged task, which is enqueued when its transaction commits.

The rule it protects: whatever is appended can be read by every replica, and delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.broker.delayed.commands import DelayAnnotation
from aegis_cluster.broker.delayed.staged import NAMED_TASK
from aegis_cluster.broker.records.produce import check_takes_messages
from aegis_cluster.errors import (
    CorruptRecord,
    DiskFull,
    InvalidBatch,
    KeyRequired,
    MessageTooLarge,
    NotReady,
    TopicNotFound,
)
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import RECORD_EXTRA_BYTES_MAX, TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.batch import check_row, decode_columns
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.delayed import Schedule


def read_batch(batch: bytes) -> tuple[str, list[Schedule]]:
    """Return the topic of a batch, and its messages. Raises `InvalidBatch`."""
    try:
        records = decode_columns(batch)
        (topic,) = set(records.keys)
        return (topic or b"").decode(), [SCHEDULE.decode(value or b"") for value in records.values]
    except (CorruptRecord, ValueError) as error:
        raise InvalidBatch(
            f"{DELAYED_TOPIC} belongs to the cluster itself. Give publish() a delay to write to it."
        ) from error


def admit(env: Environment, partition: Partition, batch: bytes) -> DelayAnnotation:
    """Return the metadata for the batch's log entry. Raises `Refused`."""
    if env.store.space.is_full:  # the reserved space is for delivering and cancelling
        raise DiskFull(
            f"The disk of the node that leads {partition.name} is full; nothing was written. It"
            " resumes automatically when there is room."
        )
    name, schedules = read_batch(batch)
    table = env.metadata
    if (
        partition_for(name.encode(), len(table.topics[DELAYED_TOPIC].partitions))
        != partition.name[1]
    ):
        raise InvalidBatch(f"The messages for {name!r:.300} do not belong into {partition.name}.")
    if max(schedule.log for schedule in schedules) >= table.next_log_id:
        raise NotReady("This node does not know the newest topics yet; ask again.")
    topic = table.topics.get(name)
    if topic is None:
        raise TopicNotFound(f"There is no topic {name!r:.300}.", topic=name)
    check_takes_messages(topic)
    for schedule in schedules:
        if schedule.staged_task:
            _check_staged(topic, schedule)
        else:
            check_schedule(topic, schedule)
    # A topic's identity is the id of its first log, which no later topic reuses.
    return DelayAnnotation(target=topic.identity, topic=name)


def _check_staged(topic: TopicInfo, schedule: Schedule) -> None:
    try:
        NAMED_TASK.decode(schedule.staged_task)
    except ValueError as error:
        raise InvalidBatch(f"A task of a transaction is malformed: {error}.") from error
    forwarded = replace(schedule, staged_task=b"")
    check_schedule(topic, forwarded)
    if len(SCHEDULE.encode(forwarded)) > TASK_VALUE_BYTES_MAX:
        raise MessageTooLarge(
            "The task is too large for a transaction: the limit is"
            f" {TASK_VALUE_BYTES_MAX:,} bytes. Pass less data, or enqueue it outside of the"
            " transaction."
        )


def check_schedule(topic: TopicInfo, schedule: Schedule) -> None:
    if schedule.staged_task:
        raise InvalidBatch("Cannot stage a task outside of a transaction.")
    if schedule.key is None and topic.settings.compacts:
        raise KeyRequired(
            f"Cannot write a message without a key to the compacted topic {topic.name}.",
            topic=topic.name,
        )
    size = len(schedule.key or b"") + len(schedule.value or b"")
    if schedule.headers:
        check_row(0, 0, schedule.headers)
        size += sum(len(name.encode()) + len(value or b"") for name, value in schedule.headers)
    at_most = topic.settings.max_message_bytes
    if size > at_most + RECORD_EXTRA_BYTES_MAX:
        raise MessageTooLarge(
            f"A message of {size} bytes is over the limit of {topic.name}: {at_most}.",
            have=size,
            at_most=at_most,
        )
