"""Collects and caches the cluster's status, once for all open dashboards.

While none is open, it collects only the samples for the plots' history.

The idea: whether nodes answer is cheap to learn, so it is asked often (the pulse). The state of all
partitions is not, so it takes a small part of the time, and a larger one for a moment after a
change. Nothing waits for a node that is known to be down.

It reads with the gateway's key, so a handler has to leave out what its user may not see.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.message import now_ms
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.http.cache import Cached
from aegis_cluster.http.metrics.connectors import Connectors
from aegis_cluster.http.ui.history import History
from aegis_cluster.monitoring.consumer_collector import ConsumerCollector, ConsumerList
from aegis_cluster.monitoring.groups import GROUPS_AT_ONCE, GroupCollector, Groups
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import NodeInfo

T = TypeVar("T")

PULSE_S: Final = 0.35
FRESH_S: Final = 1.0
SHARE: Final = 0.05
HURRIED_SHARE: Final = 0.25
HURRY_S: Final = 10.0
"""For this long after a change, collecting may take `HURRIED_SHARE` of the time, not `SHARE`."""
ANSWER_S: Final = 1.0
"""A shard that takes longer to say that it lives counts as down."""
SNAPSHOT_S: Final = 3.0
GLANCE_S: Final = 0.3
"""The wait for fresh figures, after which the earlier ones are used."""


class ClusterMonitor:
    """The figures of a cluster."""

    def __init__(self, session: Session) -> None:
        self.engine = StreamingEngine(config=session.settings)
        self.engine.session = session
        self.history = History()
        self.connectors = Connectors()
        self.node_liveness = Cached(self._ping_nodes, fresh_s=PULSE_S)
        """The reports of all shards about the log of the metadata."""
        self.groups = Cached(self._ask_groups, fresh_s=FRESH_S, share=SHARE)
        self.queues = Cached(self._ask_queues, fresh_s=FRESH_S, share=SHARE)
        self._slow_snapshots = Cached(self._take_snapshot, fresh_s=FRESH_S, share=SHARE)
        self._fast_snapshots = Cached(self._take_snapshot, fresh_s=PULSE_S, share=HURRIED_SHARE)
        self._shared: dict[object, Cached[Any]] = {}
        self._collector = GroupCollector(session)
        self._consumer_collector = ConsumerCollector(session, self._collector)
        self.consumers = Cached(self._collect_consumers, fresh_s=FRESH_S, share=HURRIED_SHARE)
        self._tasks = Tasks()
        # The number of dead letters of each queue.
        self.letter_counts = self._consumer_collector.letter_counts
        self._dialled: set[str] = set()
        self._silent: set[str] = set()
        self._state: object = None
        self._hurry_until = 0.0
        self._snapshot: StatusSnapshot | None = None
        self._groups_snapshot: StatusSnapshot
        """The status snapshot that belongs to `_groups`."""
        self._groups = Groups({}, "The groups have not answered yet.")

    async def shared(self, find: Callable[[ClusterMonitor], Awaitable[T]]) -> T:
        """A recent result of this function."""
        return await self.cache_of(find).get()

    def cache_of(self, find: Callable[[ClusterMonitor], Awaitable[T]]) -> Cached[T]:
        if find not in self._shared:
            self._shared[find] = Cached(lambda: find(self), fresh_s=FRESH_S, share=SHARE)
        return self._shared[find]

    # ---- nodes

    async def _ping_nodes(self) -> StatusSnapshot:
        cluster = self.engine.cluster
        if not cluster.metadata.is_complete:
            await cluster.catch_up(None, self.engine.deadline(None))
        control = cluster.metadata.routes.control
        nodes = cluster.metadata.nodes.values()
        await map_concurrently(
            self._dial, [control(node, n) for node in nodes for n in range(node.shards)]
        )
        pulse = await take_status_snapshot(
            cluster, cluster.deadline_in(ANSWER_S), (), lambda _, at: not cluster.link(at).is_ready
        )
        shards = (
            (node, *shard) for node, shards in pulse.nodes.items() for shard in enumerate(shards)
        )
        self._silent = {control(node, number) for node, number, status in shards if status is None}
        newest = pulse.identity.get("metadata_index", 0)
        if not 0 < newest <= cluster.metadata.current_at:
            await asyncio.wait([self._tasks.once("metadata", self._catch_up)], timeout=GLANCE_S)
        state = cluster.metadata.index, frozenset(self._silent)
        if self._state not in (None, state):
            self._hurry_until = cluster.now() + HURRY_S
        self._state = state
        return pulse

    async def _catch_up(self) -> None:
        with suppress(AegisError):  # the nodes that are known can still be asked
            await self.engine.cluster.catch_up(None, self.engine.deadline(SNAPSHOT_S))

    async def _dial(self, endpoint: str) -> None:
        if endpoint not in self._dialled:
            with suppress(AegisError):
                await self.engine.cluster.link(endpoint).ready(self.engine.deadline(ANSWER_S / 2))
            self._dialled.add(endpoint)

    def _is_down(self, _: NodeInfo, endpoint: str) -> bool:
        return endpoint in self._silent or not self.engine.cluster.link(endpoint).is_ready

    # ---- partitions

    async def snapshot(self) -> StatusSnapshot:
        """All topics. Raises `Unavailable` if no node has ever answered."""
        await self.node_liveness.get()
        is_hurried = self.engine.cluster.now() < self._hurry_until
        return await (self._fast_snapshots if is_hurried else self._slow_snapshots).get()

    async def snapshot_soon(self) -> StatusSnapshot:
        """A status snapshot, or the one before if that takes long."""
        if self._snapshot is None:
            return await self.snapshot()
        with suppress(TimeoutError):
            async with asyncio.timeout(GLANCE_S):
                return await self.snapshot()
        return self._snapshot

    async def snapshot_of(self, topics: Sequence[str]) -> StatusSnapshot:
        """Some topics, at this moment."""
        await self.node_liveness.get()
        cluster = self.engine.cluster
        with suppress(AegisError):
            await cluster.catch_up(topics, cluster.deadline_in(GLANCE_S))
        await cluster.look_up(topics, self.engine.deadline(None))
        return await take_status_snapshot(
            cluster, cluster.deadline_in(SNAPSHOT_S), topics, self._is_down
        )

    async def _take_snapshot(self) -> StatusSnapshot:
        cluster = self.engine.cluster
        self._snapshot = await take_status_snapshot(
            cluster, cluster.deadline_in(SNAPSHOT_S), None, self._is_down
        )
        self.history.note(self._snapshot, now_ms())
        return self._snapshot

    # ---- groups

    async def _ask_groups(self) -> Groups:
        snapshot = await self.snapshot()
        self._groups = await self._collector.groups_at(snapshot)
        self._groups_snapshot = snapshot
        self.history.note_groups(self._groups)
        return self._groups

    async def groups_soon(self) -> Groups:
        """The groups, or those of a moment ago while a coordinator is slow."""
        with suppress(TimeoutError):
            async with asyncio.timeout(GLANCE_S):
                return await self.groups.get()
        return self._groups

    async def _collect_consumers(self) -> ConsumerList:
        groups = await self.groups.get()
        return await self._consumer_collector.at(self._groups_snapshot, groups)

    # ---- the history

    async def _ask_queues(self) -> None:
        cluster = self.engine.cluster
        bounds = (await self.snapshot()).bounds
        deadline = cluster.deadline_in(SNAPSHOT_S)

        async def length(key: tuple[str, str]) -> int | None:
            ends = list(filter(None, bounds.get(key[0], ())))
            if ends and ends == bounds[key[0]] and cluster.now() < deadline:
                with suppress(AegisError):
                    state = await ask_coordinator(cluster, DescribeSubscription(*key), deadline)
                    return sum(
                        row.lag(at.end) for row, at in zip(state.progress, ends, strict=False)
                    )
            return None

        try:
            listed = await self.engine.list_subscriptions(timeout=SNAPSHOT_S)
        except AegisError:
            self.history.note_queues(None)
        else:
            keys = [(row.topic, row.name) for row in listed]
            lengths = await map_concurrently(length, keys, GROUPS_AT_ONCE)
            self.history.note_queues(dict(zip(keys, lengths, strict=True)))

    def start_recording(self) -> None:
        """Fill the history, so that the plots have a past when a page opens."""
        self._tasks.start(self._record())

    async def _record(self) -> None:
        while True:
            with suppress(AegisError):  # the history then has a gap
                await self.groups.get()
                await self.queues.get()
            await asyncio.sleep(self.history.pause_ms / 1000)

    async def close(self) -> None:
        await self._tasks.close()
        caches: list[Cached[Any]] = [
            self.groups,
            self.queues,
            self._slow_snapshots,
            self._fast_snapshots,
            self.node_liveness,
        ]
        for recent in (*self._shared.values(), self.consumers, *caches):
            await recent.close()
        await self._consumer_collector.close()
        await self._tasks.close()
