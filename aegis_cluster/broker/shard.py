"""One shard: it owns replicas, answers requests and sends messages.

The idea: every input is a method call, and every output goes through the shard's `Transport` or is
fetched by its driver (`manager.begin_round`). A shard has no socket, thread or clock. So the same
class runs in a process with ZeroMQ (`loop.py`) and, many at a time, in a simulation.

In each turn the driver passes in the inputs, calls `turn(now)`, and then `manager.begin_round`
unless a round is being synced. Requests go to `client_api` and `peer_api`, and the state of
connections to `links`.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.api.listeners import ClientListeners, PeerListener
from aegis_cluster.broker.api.status import Status
from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.events.requests import EventRequests
from aegis_cluster.broker.events.table import EventFold
from aegis_cluster.broker.feeds.requests import FeedRequests
from aegis_cluster.broker.feeds.table import FeedTable
from aegis_cluster.broker.groups.requests import GroupRequests
from aegis_cluster.broker.groups.table import GroupFold
from aegis_cluster.broker.metadata.controller import Controller
from aegis_cluster.broker.metadata.finalizing import Finalizing
from aegis_cluster.broker.metadata.fold import MetadataFold
from aegis_cluster.broker.metadata.known import Metadata
from aegis_cluster.broker.metadata.requests import MetadataRequests
from aegis_cluster.broker.metadata.users import UserRequests
from aegis_cluster.broker.network.clients import Clients
from aegis_cluster.broker.network.exchange import handlers as typed
from aegis_cluster.broker.network.links import Links
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.broker.network.violations import ViolationLog
from aegis_cluster.broker.raft_messages import RaftMessages
from aegis_cluster.broker.reconcile import members, repair, replicas
from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies, SnapshotServer
from aegis_cluster.broker.records import admin, elections
from aegis_cluster.broker.records.elections import Elections
from aegis_cluster.broker.records.fetch import Fetches
from aegis_cluster.broker.records.offsets import Offsets
from aegis_cluster.broker.records.produce import Produce
from aegis_cluster.broker.records.producer_ids import ProducerIds
from aegis_cluster.broker.replica.campaigns import Campaigns
from aegis_cluster.broker.replica.replicas import ReplicaManager
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
from aegis_cluster.broker.subscriptions.table import SubscriptionFold
from aegis_cluster.broker.transactions.admission import Admission
from aegis_cluster.broker.transactions.requests import TransactionRequests
from aegis_cluster.broker.transactions.table import TransactionFold
from aegis_cluster.broker.upkeep import compaction, disks, leadership, retention, scrub, settling
from aegis_cluster.errors import AegisError, NotReady, StorageFailed
from aegis_cluster.ids import (
    GROUPS_TOPIC,
    METADATA_LOG,
    METADATA_TOPIC,
    METADATA_VOTERS,
    SUBSCRIPTIONS_TOPIC,
    TRANSACTIONS_TOPIC,
    LogId,
    Member,
    NodeId,
    ShardId,
    TopicPartition,
)
from aegis_cluster.limits import RAFT_TICK_MS, SCRUB_EVERY_MS
from aegis_cluster.wire.messages import peers, records
from aegis_cluster.wire.protocol import Api

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence

    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.network.exchange import Exchange, Handlers
    from aegis_cluster.broker.network.supervisor_line import SupervisorLine
    from aegis_cluster.broker.network.transport import Transport
    from aegis_cluster.broker.replica.fold import Fold
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.raft.messages import InstallSnapshot
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.wire.protocol import Part

IDLE_MS: Final = 5_000
"""A shard is idle if its replicas are quiet, and no client has sent a request for this time."""
IDLE_TICK_MS: Final = 3 * RAFT_TICK_MS
"""Waking up is most of what an idle shard costs. A longer pause would look like a stall."""

log = logging.getLogger(__name__)


FOLDS: Final[Mapping[str, Callable[[], Fold]]] = {
    METADATA_TOPIC: MetadataFold,
    GROUPS_TOPIC: GroupFold,
    SUBSCRIPTIONS_TOPIC: SubscriptionFold,
    TRANSACTIONS_TOPIC: TransactionFold,
}
"""The state machine of each internal topic."""


def state_of(name: TopicPartition) -> PartitionState:
    """Return the empty state of a new partition.

    A shard may open a partition before it knows the metadata, and so the kind of its topic.
    Therefore every user partition can hold event streams and the position of a change feed. Both
    cost nothing while they are empty.
    """
    if name.topic in FOLDS:
        return PartitionState(FOLDS[name.topic]())
    return PartitionState(noted={"events": EventFold(), "feed": FeedTable()})


class Jobs:
    """Runs jobs at fixed intervals, in a fixed order. Each is given as (interval in ms, job)."""

    def __init__(self, now_ms: int, *jobs: tuple[int, Callable[[], None]]) -> None:
        self._jobs = jobs
        self._due_ms = [now_ms + every_ms for every_ms, _ in jobs]

    def run(self, now_ms: int) -> None:
        """Run the jobs that are due."""
        for place, (every_ms, job) in enumerate(self._jobs):
            if now_ms >= self._due_ms[place]:
                self._due_ms[place] = now_ms + every_ms
                job()


class Shard:
    """Wires the parts of one shard together and passes every input to the part that handles it."""

    def __init__(
        self,
        *,
        context: ShardContext,
        store: ShardStore,
        transport: Transport,
        rng: random.Random,
        clock: MachineClock,
        now_ms: int,
        supervisor: SupervisorLine | None = None,
        note_release: Callable[[int], None] = lambda _: None,
    ) -> None:
        """note_release: see `Finalizing`."""
        self.context = context
        self.store = store
        self.supervisor = supervisor
        self._ticked_ms = now_ms
        self._refusals: dict[PeerKey, str] = {}
        """The last logged refusal of each link, so that repeats are not logged."""
        self.links = Links(
            me=context.hello,
            transport=transport,
            on_up=lambda key, member: self.raft.link_up(key, member),
            on_lost=lambda key, member: self.raft.link_lost(key, member),
            on_refused=self._link_refused,
        )
        partitions: dict[LogId, Partition] = {}
        self.env = env = Environment(
            context=context,
            store=store,
            transport=transport,
            links=self.links,
            partitions=partitions,
            find_table=lambda: self.metadata.table(),
            answer_here=lambda api, fields, done: self.peer_api.answer_here(api, fields, done),
            now_ms=now_ms,
        )
        self.violations = ViolationLog(log, lambda: env.now_ms)
        campaigns = Campaigns(context.me.node)
        self.raft = RaftMessages(env, campaigns, self.violations, self._join_metadata)
        self.manager = ReplicaManager(
            me=context.me,
            store=store,
            partitions=partitions,
            campaigns=campaigns,
            rng=rng,
            clock=clock,
            state_of=state_of,
            send=self.raft.send,
            read_later=transport.read_later,
            on_advance=self._advanced,
            on_opened=self._opened,
            offered=self._offered,
            want_state=self._want_state,
            in_memory=context.in_memory,
        )
        self.clients = Clients(transport)
        self.snapshot_server = SnapshotServer(env, self.clients)
        self.snapshot_copies = SnapshotCopies(env, self.manager)
        self.repairs = repair.Repairs(env, self.manager, self.snapshot_copies)
        self.membership = members.MemberReconciler(env)
        self.backend = replicas.ReplicaReconciler(env, self.manager, self.snapshot_copies)
        self.metadata = Metadata(env, self.snapshot_copies, self.metadata_changed)
        self.controller = Controller(env)
        self.finalizing = Finalizing(env, self.controller, note_release)
        self.producer_ids = ProducerIds(env)
        self.fetches = Fetches(env, self.clients)
        self.offsets = Offsets(env)
        self.topics = MetadataRequests(
            env,
            self.metadata,
            self.controller,
            self.finalizing,
            self.fetches,
            self.backend.waiting,
        )
        self.groups = GroupRequests(env)
        self.subscriptions = SubscriptionRequests(env)
        self.transactions = TransactionRequests(env, self.producer_ids)
        self.admission = Admission(env)
        self.elections = Elections(env)
        self.events = EventRequests(env, self.clients, self.admission.admit)
        self.retention = retention.Retention(env)
        self.scrub = scrub.Scrub(env)
        self.compaction = compaction.Compaction(env, self.events.removed)
        self.settling = settling.Settling(env, self.compaction)
        self.disks = disks.Disks(env)
        self.leadership = leadership.Leadership(env, self.disks)
        self.client_api = self._client_listeners()
        self.peer_api = self._peer_listener()
        self._jobs = self._all_jobs()
        self._start()

    def _client_listeners(self) -> ClientListeners:
        env, clients = self.env, self.clients
        status = Status(
            env, self.finalizing, self.violations, self.scrub, self.compaction, lambda: self.damaged
        )
        handlers: Handlers = {
            Api.INIT_PRODUCER: self.producer_ids.handle,
            Api.STATUS: status.handle,
            Api.STEP_DOWN: self.leadership.step_down,
            Api.CLUSTER_VIEW: self._ask_supervisor,
            Api.LEASE: self._ask_supervisor,
            **typed(
                {
                    records.Produce: Produce(
                        env, clients, self.admission.admit, self.elections
                    ).handle,
                    records.Fetch: self.fetches.handle,
                    records.ListOffsets: self.offsets.handle,
                    records.DeleteRecords: partial(admin.delete_records, env),
                    records.DescribeProducers: partial(admin.describe_producers, env),
                }
            ),
            **self.topics.handlers,
            **UserRequests(self.metadata, self.controller, self.finalizing).handlers,
            **self.groups.handlers,
            **self.subscriptions.handlers,
            **self.transactions.handlers,
            **self.events.handlers,
            **FeedRequests(env, clients).handlers,
        }
        return ClientListeners(env, handlers, self.violations, clients)

    def _peer_listener(self) -> PeerListener:
        handlers: Handlers = {
            Api.RAFT: self.raft.receive,
            **typed(
                {
                    peers.CopyLog: partial(repair.copy_log, self.env, self.clients),
                    peers.CopySnapshot: self.snapshot_server.handle,
                    peers.AskCompacted: self.settling.handle,
                    peers.DiskState: self.disks.heard,
                }
            ),
            **self.topics.peer_handlers,
            **self.transactions.peer_handlers,
        }
        return PeerListener(self.env, handlers, self.violations, lambda: self.finalizing.release)

    def _all_jobs(self) -> Jobs:
        """Return the shard's jobs. Those with interval 0 run at every tick."""
        return Jobs(
            self.env.now_ms,
            (0, self.manager.tick),
            (0, lambda: self.links.expire(self.env.now_ms)),
            (0, self.fetches.tick),
            (0, self.topics.tick),
            (0, self.leadership.tick),
            (0, self._expire_questions),
            (0, self.violations.tick),
            (0, self.producer_ids.tick),
            (0, self.groups.tick),
            (0, self.events.tick),
            (0, self.subscriptions.tick),
            (0, self.transactions.tick),
            (0, self.backend.tick),
            (0, self.snapshot_server.tick),
            (0, self.snapshot_copies.tick),
            (0, self.repairs.tick),
            (0, self.metadata.tick),
            (0, self.finalizing.tick),
            (disks.LOOK_EVERY_MS, self.disks.tick),
            (leadership.LOOK_EVERY_MS, self.leadership.look),
            (members.EVERY_MS, self.membership.tick),
            (replicas.LOOK_EVERY_MS, self.backend.look_for_removed),
            (retention.EVERY_MS, self.retention.tick),
            (elections.EVERY_MS, self.elections.tick),
            (SCRUB_EVERY_MS, self.scrub.tick),
            (compaction.EVERY_MS, self.compaction.tick),
            (compaction.EVERY_MS, self.settling.tick),
        )

    # ---- startup

    def _start(self) -> None:
        """Open the replicas on disk, and join the cluster or found it."""
        self.manager.recover()
        known = self.env.partitions.get(METADATA_LOG)
        if known is not None:
            self.metadata.opened(known)
        voters = self.context.founders[:METADATA_VOTERS]
        if known is None and self.context.me in voters and self.context.shard == 0:
            self.manager.create(METADATA_LOG, TopicPartition(METADATA_TOPIC, 0), voters)
        self.metadata.tick()
        for number in range(len(self.context.peers)):
            key = PeerKey(NodeId(number + 1), ShardId(0))
            if key != self.env.here:
                self.env.ensure_link(key)
        self.groups.metadata_changed()

    def _join_metadata(self, leader: Member) -> Partition | None:
        """Create a replica of `__cluster/0`, because its leader has added this node as a learner.

        The new replica starts as a non-member. It learns from the log when it became a member.
        """
        if self.context.shard != 0 or self.context.me in self.context.founders:
            return None
        log.info("This node now holds a replica of the cluster's metadata.")
        name = TopicPartition(METADATA_TOPIC, 0)
        return self.manager.create(METADATA_LOG, name, (leader,))

    # ---- state

    @property
    def now_ms(self) -> int:
        return self.env.now_ms

    @property
    def table(self) -> MetadataTable:
        """The newest committed metadata that this shard has."""
        return self.metadata.table()

    @property
    def damaged(self) -> list[dict[str, Any]]:
        """The problems of this shard, such as damaged replicas and full disks.

        `about` names what has the problem, unless that is a replica of this shard.
        """
        return [
            *self.disks.report(),
            *self.repairs.report(),
            *self.backend.report(),
            *self.snapshot_copies.report(),
            *self.membership.report(),
        ]

    # ---- inputs

    def client_gone(self, listener: Listener, origin: bytes, was_silent: bool = False) -> None:
        """Handle the end of a client's connection.

        was_silent: the client had sent nothing for a long time, so its process may still be alive.
        """
        self.groups.client_gone((listener, origin), was_silent=was_silent)
        self.subscriptions.client_gone((listener, origin), was_silent=was_silent)

    def link_message(self, key: PeerKey, message: Sequence[Part]) -> None:
        try:
            self.links.received(key, message)
        except StorageFailed:
            raise  # our own storage failed, not the peer
        except AegisError as error:
            self.violations.say("Node %s sent something other than a reply: %s", key.node, error)

    def turn(self, now_ms: int) -> None:
        """Advance the clock, run what is due, and send the queued messages."""
        self.env.now_ms = now_ms
        if now_ms >= self._next_tick_ms:
            # One tick is enough after any pause. The inbox was read first, and time that this
            # process spent suspended says nothing about other nodes.
            self._ticked_ms = now_ms
            self._jobs.run(now_ms)
        self.backend.turn()
        self.manager.turn(now_ms)
        if self.elections.turn():
            self.manager.turn(now_ms)
        self.manager.snapshots.turn(now_ms)
        self.offsets.turn()
        self.fetches.turn()
        self.links.flush()

    @property
    def _next_tick_ms(self) -> int:
        is_idle = self.manager.is_quiet and self.now_ms - self.client_api.heard_ms >= IDLE_MS
        return self._ticked_ms + (IDLE_TICK_MS if is_idle else RAFT_TICK_MS)

    @property
    def has_more_to_do(self) -> bool:
        """Whether the next turn should start at once, because this one left work for later."""
        return (
            self.offsets.has_more_to_do
            or self.fetches.has_more_to_do
            or self.backend.has_more_to_do
        )

    @property
    def next_turn_ms(self) -> int:
        """The latest time for the next turn if no input arrives."""
        hurry_ms = self.manager.hurry.due_ms
        return self._next_tick_ms if hurry_ms is None else min(self._next_tick_ms, hurry_ms)

    # ---- callbacks from the parts

    def metadata_changed(self) -> None:
        """Handle a change of the committed metadata, or that this shard has caught up with it."""
        self.raft.metadata_changed()
        self.backend.reconcile(is_fresh=self.metadata.is_fresh)
        for key in self.links.open():
            self.env.ensure_link(key)  # its address may have changed
        self.topics.metadata_changed()
        self.groups.metadata_changed()

    def _advanced(self, partition: Partition) -> None:
        self.fetches.wake(partition.log_id)
        self.events.advanced(partition)
        if partition.log_id == METADATA_LOG:
            self.metadata_changed()

    def _opened(self, partition: Partition) -> None:
        """Handle a replica that was opened, possibly again after a repair."""
        if partition.log_id == METADATA_LOG:
            self.metadata.opened(partition)
        self.retention.prepare(partition)
        self._advanced(partition)

    def _offered(self, partition: Partition, leader: Member, offer: InstallSnapshot) -> bool:
        is_present = offer.term >= partition.replica.term
        if is_present and members.has_left(self.env, partition, offer.membership):
            self.snapshot_copies.drop_log(partition, offer.membership)
        elif partition.is_news(offer):
            self.snapshot_copies.offered(partition, leader, offer)
        else:
            return False
        return True

    def _want_state(self, partition: Partition, leader: Member) -> None:
        self.snapshot_copies.want_state(partition, leader)

    def _link_refused(self, key: PeerKey, error: AegisError) -> None:
        if self._refusals.get(key) != str(error):
            self._refusals[key] = str(error)
            log.warning("Node %s, shard %s refuses us: %s", key.node, key.shard, error)

    # ---- questions to the supervisor

    def _ask_supervisor(self, exchange: Exchange) -> None:
        """Pass a question about the cluster view or a lease to `node.view_host`."""
        if self.supervisor is None:
            raise NotReady("This node runs without a supervisor, so it has no cluster view.")
        self.supervisor.pass_on(exchange, self.now_ms)

    def _expire_questions(self) -> None:
        if self.supervisor is not None:
            self.supervisor.expire(self.now_ms)
