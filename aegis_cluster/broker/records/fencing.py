"""The part of a partition's leader in the growth of its topic.

The rule it protects: no batch that was hashed by the old number of partitions is appended at or
after the boundary.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, UnsetType

from aegis_cluster.broker.network.exchange import ResultCollector
from aegis_cluster.broker.records.key_samples import sample_keys
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.peers import Fenced

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.peers import FencePartitions, KeySample

SAMPLED_PARTITIONS_MAX: Final = 16
"""A shard reads the keys of so many partitions with records."""


def fence_partitions(env: Environment, exchange: Exchange, request: FencePartitions) -> None:
    """Fence logs that this shard leads. Each result follows its commit."""
    call = ResultCollector(len(request.logs), lambda rows: exchange.reply(Results(results=rows)))

    sampled = 0

    def settle(slot: int, partition: Partition, sample: KeySample | UnsetType = UNSET) -> None:
        fenced = Fenced(0, partition.log_start_offset, partition.high_watermark, sample)
        call.settle(slot, list(fenced))

    def sample(slot: int, partition: Partition) -> None:
        nonlocal sampled
        topic = env.topic_of(partition.log_id)
        if topic is None or sampled >= SAMPLED_PARTITIONS_MAX:
            settle(slot, partition)
            return
        sampled += partition.local_start_offset < partition.high_watermark
        sample_keys(partition, topic, partial(settle, slot, partition), partial(call.refuse, slot))

    for slot, log_id in enumerate(request.logs):
        try:
            partition = env.leader(log_id)
            done, failed = partial(settle, slot, partition), partial(call.refuse, slot)
            if request.samples_keys:
                done = partial(sample, slot, partition)
            if request.needs_space:
                partition.admission.check()
            if request.attempt:
                payload = partition.state.fence.propose(request.attempt)
                partition.on_commit(partition.append_state_entry(payload), done, failed)
            else:
                partition.after_read_index(done, failed)
        except AegisError as error:
            call.refuse(slot, error)


def check_partition_count(partition: Partition, topic: TopicInfo | None, hashed_by: int) -> None:
    """Raise `NotReady` unless a new batch that was hashed by this count belongs here.

    The detail `partitions` says that the batch was never appended, and has to be hashed again.
    """
    if topic is None or not topic.growth.knows_outcome(partition.state.fence.newest):
        raise NotReady(
            f"{partition.name.topic} is getting more partitions. If this lasts, repeat `aegis topic"
            " alter --partitions`."
        )
    count = len(topic.partitions)
    if hashed_by >= count or not topic.growth.boundaries:
        return
    # A deposed leader may lack the batch that this one repeats.
    if partition.high_watermark < end_of(topic.growth.boundaries[-1], partition.name.partition):
        raise NotReady(f"This replica of {partition.name} is behind its topic's growth.")
    raise NotReady(f"{topic.name} has grown to {count} partitions.", partitions=count)
