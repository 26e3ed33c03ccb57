"""The newest committed metadata of this shard, and whether it is recent enough to answer from.

It comes from the shard's own replica of `__cluster/0`. If there is none, or if it is damaged or
behind, a `MetadataReader` follows that log at other nodes.

A process that has just started only knows the old state on its disk. It must not claim that a topic
does not exist until it has caught up with the controller once: a new client has no index yet that
it could ask for. From then on the metadata is *fresh* until the process ends. While connected it is
at most one heartbeat behind, and clients name the index that they need.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.reader import MetadataReader
from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.reconcile.members import is_elsewhere
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_LOG, RecordOffset
from aegis_cluster.wire.messages.base import Results, read, read_result
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.protocol import Reply

FETCH_TIMEOUT_MS: Final = 1_000
BEHIND_MS: Final = 2_000
NO_PORT: Final = 1
"""The address that clients get for a node whose address is unknown."""


class Metadata:
    """The metadata of one shard.

    on_change: called when the table has changed or has become fresh.
    """

    def __init__(
        self, env: Environment, copies: SnapshotCopies, on_change: Callable[[], None]
    ) -> None:
        self._env = env
        self._copies = copies
        self._on_change = on_change
        self._state_machine: MetadataStateMachine | None = None
        self.reader: MetadataReader | None = None
        self.is_fresh = False
        self._inherited: dict[NodeId, NodeInfo] = {}
        """The nodes as they were registered when the metadata became fresh."""
        self._heard = self._heard_ms = self._looked_at = 0
        self._is_leaving = False
        self._asking = False
        self._needed: RecordOffset | None = None
        """The controller's high watermark at some time after this process started."""
        env.registry.register(follow=self.tick)

    def opened(self, partition: Partition) -> None:
        """Use a replica of `__cluster/0` that was opened, possibly again."""
        self._state_machine = partition.state.of(MetadataStateMachine)

    def table(self) -> MetadataTable:
        """Return the newest table that this shard has."""
        state_machine = self._state_machine
        reader = self.reader
        if reader is None or (
            state_machine is not None and state_machine.table.index > reader.table.index
        ):
            assert state_machine is not None, "a shard reads the metadata or holds a replica of it"
            return state_machine.table
        return reader.table

    def nodes(self) -> list[NodeInfo]:
        """Return the nodes with the addresses for clients.

        An address that was registered before this start may be one of the original, of which this
        cluster is a copy. So the address at which this shard looks for a node counts until that
        has registered again, and one that has moved is no broker until then.
        """
        env = self._env
        nodes = []
        for node, info in sorted(self.table().nodes.items()):
            if node in env.addresses and (not self.is_fresh or self._inherited.get(node) == info):
                host, base_port = env.addresses[node] or (env.context.address.host, NO_PORT)
                is_moved = (host, base_port) != (info.host, info.base_port)
                listeners = () if is_moved and info.listeners else info.listeners
                nodes.append(replace(info, host=host, base_port=base_port, listeners=listeners))
            else:
                nodes.append(info)
        return nodes

    def tick(self) -> None:
        """Read the metadata elsewhere while the local replica is missing, damaged or behind, and
        once it is due to be removed."""
        if self._is_replica_good():
            self.reader = None
        elif self.reader is None:
            self.reader = MetadataReader(self._env, self._copies, self._on_change, self._caught_up)
            partition = self._env.partitions.get(METADATA_LOG)
            state_machine = self._state_machine
            if (
                partition is not None
                and state_machine is not None
                and not partition.replica.damaged
            ):
                self.reader.begin_at(state_machine.table.copy(), partition.high_watermark)
        if self.reader is not None:
            self.reader.tick()
        self.catch_up()

    def heard_of(self, index: int) -> None:
        """Note that another node has metadata of this index. Nobody may have informed the local
        replica that it is no member any more."""
        if (
            self._state_machine is not None
            and self._heard <= self._state_machine.table.index < index
        ):
            self._heard = index
            self._heard_ms = self._env.now_ms

    def _is_replica_good(self) -> bool:
        """Whether the local replica is intact, stays, and is not behind."""
        env = self._env
        state_machine = self._state_machine
        partition = env.partitions.get(METADATA_LOG)
        if partition is None or state_machine is None or partition.replica.damaged:
            return False
        if partition.replica.conflict is not None:
            return True  # the other history would have this node delete topics that it lacks
        if partition.leads:
            return self.reader is None or state_machine.table.index >= self.reader.table.index
        if self._looked_at != env.metadata.index:
            self._looked_at = env.metadata.index
            self._is_leaving = is_elsewhere(env, METADATA_LOG)
        is_late = (
            state_machine.table.index < self._heard and env.now_ms - self._heard_ms >= BEHIND_MS
        )
        if self._is_leaving or is_late:
            return False
        return self.reader is None or state_machine.table.index >= self.reader.table.index

    # ---- freshness

    def catch_up(self) -> None:
        """Check whether the local replica has caught up with the controller."""
        partition = self._env.partitions.get(METADATA_LOG)
        if self.is_fresh or self.reader is not None or partition is None:
            return  # the reader reports this itself
        if partition.is_ready_leader or (
            self._needed is not None and partition.high_watermark >= self._needed
        ):
            self._caught_up()
            return
        key = self._env.controller
        if self._needed is None and not self._asking and key and self._env.links.is_up(key):
            self._asking = True
            request = Fetch(0, [FetchItem(METADATA_LOG, partition.high_watermark, 0)])
            self._env.call(key, request, self._answered, wait_ms=FETCH_TIMEOUT_MS)

    def _caught_up(self) -> None:
        if not self.is_fresh:
            self._inherited = dict(self.table().nodes)
            self.is_fresh = True
            self._on_change()

    def _answered(self, reply: Reply | AegisError) -> None:
        self._asking = False
        if isinstance(reply, AegisError):
            return
        with suppress(AegisError):  # the next tick asks again
            (result,) = read(Results, reply.fields).results
            self._needed = RecordOffset(read_result(FetchResult, result).high_watermark)
