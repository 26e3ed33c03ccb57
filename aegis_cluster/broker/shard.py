"""One shard: it owns replicas, answers requests and sends messages.

The idea: every input is a method call, and every output goes through the shard's `Transport` or is
fetched by its driver (`manager.begin_round`). A shard has no socket, thread or clock. So the same
class runs in a process with ZeroMQ (`loop.py`) and, many at a time, in a simulation.

In each turn the driver passes in the inputs, calls `turn(now)`, and then `manager.begin_round`
unless a round (group commit) is being synced. Requests go to `client_api` and `peer_api`, and the
state of connections to `links`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker import relay
from aegis_cluster.broker.acl.authorization import Authorization
from aegis_cluster.broker.acl.closing import Closing
from aegis_cluster.broker.acl.requests import AclRequests
from aegis_cluster.broker.api import supervisor as supervisor_requests
from aegis_cluster.broker.api.gateway_watch import GatewayWatch
from aegis_cluster.broker.api.listeners import ClientListeners, PeerListener
from aegis_cluster.broker.api.status import StatusRequests
from aegis_cluster.broker.audit import Audit
from aegis_cluster.broker.delayed.arrivals import ReceivedBatchIndexes
from aegis_cluster.broker.delayed.clock import DelayStateMachine
from aegis_cluster.broker.delayed.requests import DelayRequests
from aegis_cluster.broker.disk_rollback import RollbackDetector
from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.events.maintenance import TableMaintenance
from aegis_cluster.broker.events.requests import EventRequests
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.feeds.requests import FeedRequests
from aegis_cluster.broker.feeds.table import FeedTable
from aegis_cluster.broker.groups.requests import GroupRequests
from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.maintenance.aging import IdleEviction
from aegis_cluster.broker.maintenance.backups import Backups
from aegis_cluster.broker.maintenance.cache_budget import CacheBudget
from aegis_cluster.broker.maintenance.compaction import Compaction
from aegis_cluster.broker.maintenance.disks import Disks
from aegis_cluster.broker.maintenance.erasure import Erasures
from aegis_cluster.broker.maintenance.leadership import Leadership
from aegis_cluster.broker.maintenance.liveness import Liveness
from aegis_cluster.broker.maintenance.moved_tombstones import MovedTombstoneExpiry
from aegis_cluster.broker.maintenance.producer_expiry import ProducerExpiry
from aegis_cluster.broker.maintenance.replay_budget import ReplayBudget
from aegis_cluster.broker.maintenance.retention import Retention
from aegis_cluster.broker.maintenance.scrub import Scrub
from aegis_cluster.broker.maintenance.settling import CompactionAgreement
from aegis_cluster.broker.maintenance.store_mark import StoreMarking
from aegis_cluster.broker.metadata import initial_members
from aegis_cluster.broker.metadata.addresses import AddressKeeper
from aegis_cluster.broker.metadata.controller import Controller
from aegis_cluster.broker.metadata.finalizing import UpgradeFinalizer
from aegis_cluster.broker.metadata.joining import JoinRequests
from aegis_cluster.broker.metadata.known import Metadata
from aegis_cluster.broker.metadata.partitioners import PartitionerRequests
from aegis_cluster.broker.metadata.removal import NodeRemovalWatch
from aegis_cluster.broker.metadata.requests import MetadataRequests
from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.metadata.users import UserRequests
from aegis_cluster.broker.moves import parts as moves
from aegis_cluster.broker.network.clients import Clients
from aegis_cluster.broker.network.links import Links
from aegis_cluster.broker.network.violations import ViolationLog
from aegis_cluster.broker.parts import HandlerRegistry
from aegis_cluster.broker.quotas.delays import QuotaThrottle
from aegis_cluster.broker.quotas.requests import QuotaRequests
from aegis_cluster.broker.raft_messages import RaftMessages
from aegis_cluster.broker.reconcile import members
from aegis_cluster.broker.reconcile.repair import Repairs
from aegis_cluster.broker.reconcile.replicas import ReplicaReconciler
from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies, SnapshotServer
from aegis_cluster.broker.records import admin, importing, restoring
from aegis_cluster.broker.records.elections import WritesAwaitingLeader
from aegis_cluster.broker.records.fetch import Fetches
from aegis_cluster.broker.records.offsets import Offsets
from aegis_cluster.broker.records.produce import Produce
from aegis_cluster.broker.records.producer_ids import ProducerIds
from aegis_cluster.broker.recovery.hanging import HangingTransactions
from aegis_cluster.broker.recovery.inventory import InventoryRequests
from aegis_cluster.broker.recovery.requests import RecoveryRequests
from aegis_cluster.broker.recovery.takeovers import Takeovers
from aegis_cluster.broker.replica.campaigns import Campaigns
from aegis_cluster.broker.replica.producer_memory import ProducerMemory
from aegis_cluster.broker.replica.replicas import ReplicaManager
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.broker.subscriptions.tasks.requests import TaskRequests
from aegis_cluster.broker.subscriptions.workflows.requests import WorkflowRequests
from aegis_cluster.broker.tiering.cleanup import DeletedLogs
from aegis_cluster.broker.tiering.reads import RemoteReads
from aegis_cluster.broker.tiering.store import RemoteStore
from aegis_cluster.broker.tiering.writers import RemoteWriters
from aegis_cluster.broker.transactions.admission import TransactionVerifier
from aegis_cluster.broker.transactions.requests import TransactionRequests
from aegis_cluster.broker.transactions.table import TransactionStateMachine
from aegis_cluster.errors import AegisError, StorageFailed
from aegis_cluster.ids import (
    DELAYED_TOPIC,
    GROUPS_TOPIC,
    METADATA_LOG,
    METADATA_TOPIC,
    METADATA_VOTERS,
    SUBSCRIPTIONS_TOPIC,
    TRANSACTIONS_TOPIC,
    LogId,
    Member,
    TopicPartition,
)
from aegis_cluster.limits import IDLE_TICK_MS, RAFT_TICK_MS
from aegis_cluster.storage.files.scratch import ScratchFile

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel
    from aegis_cluster.broker.network.transport import Listener, PeerKey, Transport
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.state_machine import StateMachine
    from aegis_cluster.broker.tiering.store import RemoteAccess
    from aegis_cluster.cluster.address_book import AddressBook
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.raft.messages import InstallSnapshot
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.wire.protocol import WireBuffer

IDLE_MS: Final = 5_000
"""A shard is idle if no replica needs ticks, and no record was committed or read for this time."""

log = logging.getLogger(__name__)


STATE_MACHINES: Final[Mapping[str, Callable[[], StateMachine]]] = {
    METADATA_TOPIC: MetadataStateMachine,
    GROUPS_TOPIC: GroupStateMachine,
    SUBSCRIPTIONS_TOPIC: SubscriptionStateMachine,
    TRANSACTIONS_TOPIC: TransactionStateMachine,
}
"""The state machine of each internal topic."""


def state_of(name: TopicPartition) -> PartitionState:
    """Return the empty state of a new partition.

    A shard may open a partition before it knows the metadata, and so the kind of its topic.
    Therefore every user partition can hold event streams, the position of a change feed, and the
    arrivals of delayed messages. These `noted` state machines read only the metadata of entries.
    They cost nothing while they are empty.
    """
    if name.topic == SUBSCRIPTIONS_TOPIC:
        return PartitionState(
            STATE_MACHINES[name.topic](), noted={"arrivals": ReceivedBatchIndexes()}
        )
    if name.topic in STATE_MACHINES:
        return PartitionState(STATE_MACHINES[name.topic]())
    if name.topic == DELAYED_TOPIC:
        return PartitionState(
            noted={"later": DelayStateMachine(), "arrivals": ReceivedBatchIndexes()}
        )
    noted = {"events": EventStateMachine(), "feed": FeedTable(), "arrivals": ReceivedBatchIndexes()}
    return PartitionState(noted=noted)


class Shard:
    """Wires the parts of one shard together and passes every input to the part that handles it.

    note_release: stores the release that the cluster has irreversibly upgraded to.
    store_book: stores the addresses of the nodes.
    remote: the cluster's remote storage, if the node has that setting.
    """

    def __init__(
        self,
        *,
        context: ShardContext,
        store: ShardStore,
        transport: Transport,
        rng: random.Random,
        clock: MachineClock,
        now_ms: int,
        supervisor: SupervisorChannel | None = None,
        note_release: Callable[[int], None] = lambda _: None,
        store_book: Callable[[AddressBook], None] = lambda _: None,
        remote: RemoteAccess | None = None,
    ) -> None:
        self.context = context
        self.store = store
        self.supervisor = supervisor
        self._ticked_ms = self._tick_due_ms = now_ms
        self._refusals: dict[PeerKey, str] = {}
        """The last logged refusal of each link, so that repeats are not logged."""
        self.links = Links(
            me=context.hello,
            transport=transport,
            on_up=self._link_up,
            on_lost=lambda key, member: self.liveness.link_lost(key, member),
            on_refused=self._link_refused,
            on_large=lambda: self.liveness.become_busy(),
            memory_share=context.memory_share,
            marks_of=lambda key: self.rollback_detector.show(key.node, key.shard),
            on_marks=lambda key, marks: self.rollback_detector.check(key.node, marks),
        )
        partitions: dict[LogId, Partition] = {}
        self.env = env = Environment(
            context=context,
            store=store,
            transport=transport,
            links=self.links,
            partitions=partitions,
            registry=HandlerRegistry(now_ms),
            find_table=lambda: self.metadata.table(),
            handle_locally=lambda *call: self.peer_api.handle_locally(*call),
            now_ms=now_ms,
        )
        self.violations = ViolationLog(log, lambda: env.now_ms)
        campaigns = Campaigns(context.me.node)
        self.raft = RaftMessages(
            env,
            campaigns,
            self.violations,
            self._join_metadata,
            lambda client: self.liveness.heard(client),
        )
        scratch = ScratchFile(context.scratch_directory, lambda: store.space.is_full)
        self.producer_memory = ProducerMemory(scratch, now_ms, context.memory_share)
        self.manager = ReplicaManager(
            me=context.me,
            store=store,
            partitions=partitions,
            campaigns=campaigns,
            rng=rng,
            clock=clock,
            state_of=self._state_of,
            send=self.raft.send,
            run_in_thread=transport.run_in_thread,
            on_advance=self._advanced,
            on_opened=self._opened,
            offered=self._offered,
            want_state=lambda partition, leader: self.snapshot_copies.want_state(partition, leader),
            before_loading=lambda partition: self.event_tables.attach(partition),
            in_memory=context.in_memory,
            memory_share=context.memory_share,
            election_ticks=context.timeouts.election_ms // RAFT_TICK_MS,
        )
        env.registry.register(tick=self._tick)
        self.replay = ReplayBudget(env)
        self.clients = clients = Clients(transport, context.memory_share)
        self.delays = QuotaThrottle(env, clients)
        self.client_api = ClientListeners(env, self.violations, clients, self.delays)
        self.rollback_detector = RollbackDetector(env)
        self.peer_api = PeerListener(
            env, self.violations, lambda: self.finalizing.release, self.rollback_detector
        )

        # Each of these registers its requests, jobs and report with `env.registry`.
        self.membership = members.MemberReconciler(env)
        self.snapshot_server = SnapshotServer(env, clients)
        self.snapshot_copies = copies = SnapshotCopies(env, self.manager)
        self.backend = ReplicaReconciler(env, self.manager, copies)
        self.repairs = Repairs(env, self.manager, copies, clients)
        self.metadata = metadata = Metadata(env, copies, self.metadata_changed)
        env.find_table = metadata.table  # each request asks several times
        Authorization(env, metadata, clients)
        self.removal = NodeRemovalWatch(env, metadata)
        self.addresses = AddressKeeper(env, metadata, store_book)
        self.controller = controller = Controller(env)
        self.finalizing = finalizing = UpgradeFinalizer(env, controller, note_release)
        self.producer_ids = ProducerIds(env)
        self.admission = TransactionVerifier(env)
        self.elections = WritesAwaitingLeader(env)
        remote_store = RemoteStore(env, remote)
        self.remote_reads = remote_reads = RemoteReads(env, remote_store)
        self.fetches = Fetches(env, clients, self.delays, rng, remote_reads)
        self.offsets = Offsets(env, remote_reads)
        self.subscriptions = SubscriptionRequests(env)
        self.later = DelayRequests(env, clock, self.subscriptions)
        self.tasks = TaskRequests(env, self.subscriptions, self.later.outbox_sender)
        WorkflowRequests(env, self.subscriptions, self.tasks)
        Produce(env, clients, self.admission.admit, self.elections, self.later.take)
        admin.register(env)
        restoring.register(env, clients)
        importing.register(env, clients)
        PartitionerRequests(env, controller)
        self.topics = MetadataRequests(
            env, metadata, controller, finalizing, self.fetches, self.backend.waiting
        )
        JoinRequests(env, controller)
        initial_members.register(env)
        UserRequests(env, metadata, controller)
        AclRequests(env, metadata, controller)
        QuotaRequests(env, metadata, controller)
        Audit(env, controller)
        Closing(env, controller)
        self.groups = GroupRequests(env)
        self.transactions = TransactionRequests(env, self.producer_ids)
        FeedRequests(env, clients)
        self.events = EventRequests(env, clients, self.admission.admit)
        self.event_tables = TableMaintenance(env)
        self.backups = Backups(env, self.manager, clients, controller, remote_reads)
        InventoryRequests(
            env, remote_store, lambda: metadata.is_fresh and not self.backend.waiting()
        )
        RecoveryRequests(env, controller, self.manager, copies)
        Takeovers(env, metadata, copies, remote_store)  # recoveries from a lost majority
        HangingTransactions(env)  # ends the transactions that such recoveries leave open
        self.retention = Retention(env, remote_reads)
        remote_writers = None
        if remote is not None:
            remote_writers = RemoteWriters(env, remote_store, rng)
            DeletedLogs(env, remote_store)
            StoreMarking(env, remote_store, controller)
        CacheBudget(env, self.producer_memory, self.event_tables.budget)
        IdleEviction(env, (clients, self.peer_api))
        self.scrub = Scrub(env)
        self.compaction = Compaction(env, self.events.removed)
        self.settling = CompactionAgreement(env, self.compaction)
        MovedTombstoneExpiry(env, self.compaction)
        Erasures(env, self.compaction, remote_writers)
        ProducerExpiry(env)
        self.disks = Disks(env)  # the last to report, so that a full disk is the first problem
        self.liveness = Liveness(env, self.raft, self.disks)
        self.manager.changes.on_unheard = self.liveness.note_unheard_majority
        gateway = GatewayWatch(env, self.liveness)
        relay.register(env)
        self.leadership = Leadership(env, self.disks, self.liveness)
        moves.register(env, controller, self.leadership, self.manager.pace)
        StatusRequests(
            env, finalizing, self.violations, self.scrub, self.compaction, self.manager, gateway
        )
        supervisor_requests.register(env, supervisor)
        self._start()

    # ---- startup

    def _start(self) -> None:
        """Open the replicas on disk, and join the cluster or bootstrap it."""
        self.manager.recover()
        known = self.env.partitions.get(METADATA_LOG)
        if known is not None:
            self.metadata.opened(known)
        voters = self.context.initial_members[:METADATA_VOTERS]
        if known is None and self.context.me in voters and self.context.shard == 0:
            self.manager.create(METADATA_LOG, TopicPartition(METADATA_TOPIC, 0), voters)
        self.metadata.tick()
        self.addresses.start()
        self.groups.metadata_changed()

    def _state_of(self, name: TopicPartition) -> PartitionState:
        state = state_of(name)
        state.producers.memory = self.producer_memory
        return state

    def _join_metadata(self, leader: Member) -> Partition | None:
        """Create a replica of `__cluster/0`, because its leader has added this node as a learner.

        The new replica starts as a non-member. It learns from the log when it became a member.
        """
        if (
            self.context.shard != 0
            or self.context.me in self.context.initial_members[:METADATA_VOTERS]
        ):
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
        """The problems of this shard, such as damaged replicas and full disks."""
        return self.env.registry.report()

    # ---- inputs

    def client_gone(self, listener: Listener, origin: bytes, was_silent: bool = False) -> None:
        """Handle the end of a client's connection.

        was_silent: the client had sent nothing for a long time, so its process may still be alive.
        """
        for client_gone in self.env.registry.on_client_gone:
            client_gone((listener, origin), was_silent=was_silent)

    def link_message(self, key: PeerKey, message: Sequence[WireBuffer]) -> None:
        try:
            self.links.received(key, message)
        except StorageFailed:
            raise  # our own storage failed, not the peer
        except AegisError as error:
            self.violations.say("Node %s sent something other than a reply: %s", key.node, error)

    def turn(self, now_ms: int) -> None:
        """Advance the clock, run what is due, and send the queued messages."""
        self.env.now_ms = now_ms
        if now_ms >= self._ticked_ms + RAFT_TICK_MS and now_ms >= self._next_tick_ms():
            # One tick is enough after any pause. The inbox was read first, and time that this
            # process spent suspended says nothing about other nodes.
            self.liveness.note_tick(now_ms - max(self._tick_due_ms, self._next_tick_ms()))
            self._ticked_ms = now_ms
            self.env.registry.tick(now_ms, self.env.active_ms)
            self._tick_due_ms = self._next_tick_ms()
        # Everything that can commit comes before the readers, so that they see it in this turn.
        if self.backend.to_remove:
            self.backend.turn()
        self.manager.turn(now_ms)
        if self.elections.waiting and self.elections.turn():  # its writes are proposed now
            self.manager.turn(now_ms)
        snapshots = self.manager.snapshots
        if snapshots.making is not None or snapshots.wanted:
            snapshots.turn(now_ms)
        if self.offsets.look_ups:
            self.offsets.turn()
        if self.fetches.woken:
            self.fetches.turn()
        if self.fetches.due_ms is not None and now_ms >= self.fetches.due_ms:
            self.fetches.expire()
        if self.links.has_queued:
            self.links.flush()

    def prepare_stop(self, *, maintains: bool) -> bool:
        """Do a step of `HandlerRegistry.prepare_stop`, between two turns. Returns whether more
        follows."""
        self.store.rounds.write_behind()  # the parts look at segments
        has_more = self.env.registry.prepare_stop(maintains=maintains)
        self.turn(self.env.now_ms)
        return has_more or self.manager.snapshots.is_busy

    def _tick(self) -> None:
        # Whether this node is the only one with packet loss.
        self.manager.campaigns.is_lossy = self.liveness.is_lossy_alone
        self.manager.tick(self.liveness.needs_longer_timeouts)
        self.links.expire(self.env.now_ms)
        self.violations.tick()
        self.producer_memory.tick(self.env.now_ms)

    def _next_tick_ms(self) -> int:
        is_idle = self.env.now_ms - self.env.active_ms >= IDLE_MS and self.manager.is_quiet
        return self._ticked_ms + (IDLE_TICK_MS if is_idle else RAFT_TICK_MS)

    @property
    def has_more_to_do(self) -> bool:
        """Whether the next turn should start at once, because this one left work for later."""
        if self.offsets.look_ups or self.fetches.woken or self.backend.to_remove:
            return True
        snapshots = self.manager.snapshots
        return snapshots.making is not None and snapshots.has_more_to_do

    @property
    def next_turn_ms(self) -> int:
        """The latest time for the next turn if no input arrives."""
        turn_ms = self._next_tick_ms()
        for due_ms in (self.manager.hurry.due_ms, self.fetches.due_ms):
            if due_ms is not None and due_ms < turn_ms:
                turn_ms = due_ms
        return turn_ms

    # ---- callbacks from the parts

    def metadata_changed(self) -> None:
        """Handle a change of the committed metadata, or that this shard has caught up with it."""
        self.raft.metadata_changed()
        self.backend.reconcile(is_fresh=self.metadata.is_fresh)
        for metadata_changed in self.env.registry.on_metadata:
            metadata_changed()

    def _advanced(self, partition: Partition) -> None:
        self.env.active_ms = self.env.now_ms
        self.replay.changed[partition.log_id] = partition
        self.fetches.wake(partition.log_id)
        self.events.advanced(partition)
        if partition.integrity.is_closed:
            self.event_tables.removed(partition)
        if partition.log_id == METADATA_LOG:
            self.metadata_changed()

    def _opened(self, partition: Partition) -> None:
        """Handle a replica that was opened, possibly again after a repair."""
        if partition.log_id == METADATA_LOG:
            self.metadata.opened(partition)
        self.retention.prepare(partition)
        self._advanced(partition)

    def _offered(self, partition: Partition, leader: Member, offer: InstallSnapshot) -> bool:
        has_current_term = offer.term >= partition.replica.term
        if has_current_term and members.has_left(self.env, partition, offer.membership):
            self.snapshot_copies.drop_log(partition, offer.membership)
        elif partition.is_snapshot_useful(offer):
            self.snapshot_copies.offered(partition, leader, offer)
        else:
            return False
        return True

    def _link_up(self, key: PeerKey, member: Member) -> None:
        self.liveness.link_up(key, member)
        self.addresses.link_up(key)
        self.rollback_detector.link_up(key)

    def _link_refused(self, key: PeerKey, error: AegisError) -> None:
        self.removal.refused(error)
        if self._refusals.get(key) != str(error):
            self._refusals[key] = str(error)
            log.warning("Node %s, shard %s refuses us: %s", key.node, key.shard, error)
