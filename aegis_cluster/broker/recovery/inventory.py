"""Lists this shard's replicas, so that an operator can recover from a lost majority.

The rule it protects: frames that are not known to be committed count as if they were. A lost
majority may have acknowledged them, and a recovery commits them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.replica.applier import READ_BYTES
from aegis_cluster.broker.replica.integrity import COPYING_AS_NEW_MEMBER
from aegis_cluster.broker.replica.replicas import REBUILD_INTERRUPTED, REPLICA_REMOVED
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.broker.tiering.history import SEARCHING, find_objects
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex
from aegis_cluster.storage.files.checked_file import pack_body
from aegis_cluster.storage.objects.log_objects import folder_of
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.descriptions import node_to_fields
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.messages.recovery import AskInventory, ReplicaInventory, ShardInventory

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.state_machine import StateMachine
    from aegis_cluster.broker.tiering.marked_store import MarkedStore
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.cluster.metadata_table import MetadataTable

POSITIONS_PER_LIST: Final = 10_000


@dataclass(slots=True, eq=False)
class InventoryRequests:
    """Answers the requests.

    is_ready: whether the metadata is current, and all replicas that belong here are open.
    """

    env: Environment
    store: RemoteStore
    is_ready: Callable[[], bool]

    def __post_init__(self) -> None:
        self.env.registry.register(handlers={AskInventory: self._answer})

    def _answer(self, exchange: Exchange, request: AskInventory) -> None:
        env = self.env
        if request.remote_log is not None:
            self._answer_remote_end(exchange, request.remote_log)
            return
        packed = b""
        if request.with_table:
            table = whole_table(env).copy()
            table.users = {}
            table.tokens = {}
            table.notes = {}
            packed = pack_body(list(table.slices()))
        highest: dict[LogId, int] = {}
        if request.with_positions:
            for partition in env.partitions.values():
                for log_id, offset in _positions(partition):
                    highest[log_id] = max(offset, highest.get(log_id, 0))
        rows = list(highest.items())
        size = POSITIONS_PER_LIST
        exchange.reply(
            ShardInventory(
                node=node_to_fields(env.context.node_info),
                index=env.metadata.index,
                is_ready=self.is_ready(),
                replicas=[_inventory_of(env, partition) for partition in env.partitions.values()],
                table=packed,
                positions=[rows[start : start + size] for start in range(0, len(rows), size)],
            )
        )

    def _answer_remote_end(self, exchange: Exchange, log_id: LogId) -> None:
        env = self.env
        folder = folder_of(env.context.cluster_id, log_id)

        def search(store: MarkedStore) -> int:
            return next((stored.end.offset for stored in find_objects(store, folder, log_id)), 0)

        def answer(end: int | AegisError) -> None:
            if isinstance(end, AegisError):
                exchange.refuse(end)
            else:
                node = node_to_fields(env.context.node_info)
                exchange.reply(ShardInventory(node, env.metadata.index, True, [], b"", [], end))

        if self.store.may_have_objects:
            self.store.request(SEARCHING, search, answer)
        else:
            answer(0)


def is_intact(partition: Partition) -> bool:
    """Whether a log can go on from this replica. New frames would not change a state that is ahead
    of its log."""
    is_ahead = partition.applier.loaded_index > partition.log.last_index
    return partition.integrity.is_usable and partition.integrity.damage is None and not is_ahead


def is_incomplete(partition: Partition) -> bool:
    """Whether a replica lacks its log because that has moved away, or has not fully arrived."""
    return partition.integrity.damage in (
        REPLICA_REMOVED,
        COPYING_AS_NEW_MEMBER,
        REBUILD_INTERRUPTED,
    )


def whole_table(env: Environment) -> MetadataTable:
    """Return the newest metadata that this shard can make. Raises `Corruption`."""
    partition = env.partitions.get(METADATA_LOG)
    if partition is None or not is_intact(partition):
        return env.metadata
    state_machine = _with_tail(partition)
    assert isinstance(state_machine, MetadataStateMachine)
    return state_machine.table if state_machine.table.index > env.metadata.index else env.metadata


def _inventory_of(env: Environment, partition: Partition) -> ReplicaInventory:
    replica = partition.replica
    log = partition.log
    is_vacated = is_incomplete(partition) and log.last_index < log.first_index
    return ReplicaInventory(
        *partition.name,
        partition.log_id,
        not replica.lacks_leader,
        partition.is_ready_leader,
        is_intact(partition),
        replica.term,
        replica.log.last_term,
        0 if is_vacated else replica.log.last_index,
        partition.log.end_offset,
        partition.applier.time_ms,
        list(replica.membership.voters),
        is_incomplete(partition),
        env.context.has_gone_back and replica.me not in replica.membership.members,
        replica.conflict is not None,
    )


def _positions(partition: Partition) -> Iterator[tuple[LogId, int]]:
    """Yield how far a partition's readers have come, and its groups or queues in other logs."""
    if partition.highest_requested_offset:  # only in memory, so a crash would lose it
        yield partition.log_id, partition.highest_requested_offset
    if not isinstance(partition.state.state_machine, GroupStateMachine | SubscriptionStateMachine):
        return
    state_machine = _with_tail(partition) if is_intact(partition) else partition.state.state_machine
    if isinstance(state_machine, GroupStateMachine):
        committed = (
            state_machine.table.positions(name).values() for name in state_machine.table.groups
        )
        pending = (each.positions.values() for each in state_machine.table.pending.values())
        yield from ((row.log, row.offset) for row in chain(*committed, *pending))
    elif isinstance(state_machine, SubscriptionStateMachine):
        for subscription in state_machine.table.subscriptions.values():
            yield from ((log, known.delivered_end) for log, known in subscription.progress.items())


def _with_tail(partition: Partition) -> StateMachine:
    """Return the state machine of an internal log as it is after its last frame."""
    state_machine = partition.state.state_machine
    log = partition.log
    assert state_machine is not None
    first = LogIndex(partition.applier.state_index + 1)
    if first > log.last_index or partition.is_ready_leader:
        return state_machine
    state_machine = type(state_machine)()
    state = PartitionState(state_machine)
    loader = state.loader()
    for data in partition.state.slices():
        loader.add(data)
    loader.finish()
    while first <= log.last_index:
        read = log.read(first, log.last_index, READ_BYTES)
        for position, header in iter_frames(read.data):
            if header.kind is FrameKind.DATA:
                payload = frame_payload(read.data, header, position)
                state.apply(header, batch_header(payload), payload)
        first = LogIndex(read.last + 1)
    return state_machine
