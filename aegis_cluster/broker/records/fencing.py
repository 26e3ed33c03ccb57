"""The part of a partition's leader in the growth of its topic.

The rule it protects: no batch that was hashed by the old number of partitions is appended at or
after the boundary.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.broker.network.exchange import ResultCollector
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.peers import Fenced

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.peers import FencePartitions


def fence_partitions(env: Environment, exchange: Exchange, request: FencePartitions) -> None:
    """Fence logs that this shard leads. Each result follows its commit."""
    call = ResultCollector(len(request.logs), lambda rows: exchange.reply(Results(results=rows)))

    def settle(slot: int, partition: Partition) -> None:
        fenced = Fenced(code=0, log_start=partition.log_start_offset, end=partition.high_watermark)
        call.settle(slot, list(fenced))

    for slot, log_id in enumerate(request.logs):
        try:
            partition = env.leader(log_id)
            partition.admission.check()
            done, failed = partial(settle, slot, partition), partial(call.refuse, slot)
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
