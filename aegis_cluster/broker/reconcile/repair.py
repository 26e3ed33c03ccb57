"""Rebuilds a damaged replica from its leader.

The idea: a replica that has lost acknowledged data must not acknowledge anything, so it can't get
the data by ordinary appends. Its shard copies the data instead. It fetches the start of the log and
the state from the leader (`snapshot_transfer`), and then every committed frame after that. The
target is the length of the leader's log when the state was captured. Once the replica has that much
on disk, it is reopened as a healthy one.

    ASK ──start, state──▶ COPY ──has the target on disk──▶ FINISH ──snapshot stored──▶ reopened
     ▲                      │
     └── leader lost, frames do not fit ──┘

A new member of a compacted partition gets its log in the same way. If the leader compacts frames
beyond the state that was fetched, the state is fetched again, and the copy goes on.

Why the target is enough: the leader only captures its state after a majority without this replica
has confirmed that it leads (read index), and after it has committed a no-op of its own term. So its
log has everything that was ever committed with an acknowledgement from here, even if our own term
was lost with the disk. The leader's log also has everything that this replica acknowledged in the
leader's own term. Our vote in that term may be lost too, so it is given to the leader. Nobody else
can win that term any more (Raft §5.2).

The rule it protects: until the end, the snapshot on disk is marked as *rebuilding*, so the replica
still does not vote after a restart.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.reconcile.members import is_elsewhere
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.broker.replica.integrity import COPYING_AS_NEW_MEMBER
from aegis_cluster.broker.replica.replicas import REBUILD_INTERRUPTED, REPLICA_REMOVED
from aegis_cluster.errors import AegisError, Corruption
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex, Member, NodeId
from aegis_cluster.limits import CATCH_UP_BYTES_MAX, RAFT_APPEND_BYTES_MAX
from aegis_cluster.storage.types import HardState
from aegis_cluster.wire.frame import FrameKind, decode_header, iter_frames
from aegis_cluster.wire.gap import check_received
from aegis_cluster.wire.messages.peers import CopiedLog, CopyLog
from aegis_cluster.wire.protocol import Reply, WireBuffer, buffer_at

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.move_throttle import MoveThrottle
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.broker.replica.snapshots import ReceivedSnapshot
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.storage.types import ReadResult

    _OnCopied = Callable[[Reply | AegisError], None]

EVERY_MS: Final = 200
CHECK_EVERY_MS: Final = 1_000
"""The interval of checks for replicas that were intact at the last one."""
HAND_OVER_MS: Final = 2_000
"""A damaged leader gives up leadership if its successor gets no new entry for this time."""
COPY_TIMEOUT_MS: Final = 5_000
REQUESTS_MAX = CATCH_UP_BYTES_MAX // RAFT_APPEND_BYTES_MAX
"""A shard's pending requests for frames. With more, they would time out and begin again."""

log = logging.getLogger(__name__)


# The leader's part


def copy_log(
    env: Environment, clients: Clients, pace: MoveThrottle, exchange: Exchange, request: CopyLog
) -> None:
    clients.check_capacity(exchange.client)
    partition = env.leader(request.log)
    first = LogIndex(request.first)
    last = partition.applied
    hello = exchange.client.hello
    asker = None if hello is None else Member(NodeId(hello.node), hello.incarnation)
    is_paced = first <= last and asker is not None and partition.sending.is_paced(asker, first)
    if is_paced and asker is not None:
        partition.copying[asker] = first
    chunk = pace.take() if is_paced else RAFT_APPEND_BYTES_MAX
    if first > last or not chunk:
        exchange.reply(CopiedLog(last=last), [b""])
        return

    def done(result: ReadResult | None) -> None:
        if is_paced:
            pace.used(chunk, 0 if result is None else len(result.data))
        if result is not None:
            exchange.reply(CopiedLog(last=last), [result.data])

    partition.integrity.read_in_thread(partial(partition.log.read_range, first, last, chunk), done)


# The damaged replica's part


class Stage(Enum):
    ASK = "ask"
    COPY = "copy"
    ASK_AGAIN = "ask again"
    FINISH = "finish"


@dataclass(slots=True)
class Repair:
    """One replica that is being rebuilt."""

    stage: Stage = Stage.ASK
    busy: bool = False
    """Whether a request is pending or the helper thread is writing."""
    copied: ReceivedSnapshot | None = None
    target: LogIndex = NO_INDEX
    """The last index of the leader's log when the state was captured."""
    vote_round: int | None = None
    """The group commit that makes our vote for the leader durable."""


class Repairs:
    """The repairs of one shard."""

    def __init__(
        self, env: Environment, replicas: ReplicaManager, copies: SnapshotCopies, clients: Clients
    ) -> None:
        self._env = env
        self._replicas = replicas
        self._copies = copies
        self._repairs: dict[LogId, Repair] = {}
        self._waiting: deque[tuple[Repair, CopyLog, _OnCopied]] = deque()
        self._requests = 0
        self._due_ms = env.now_ms
        self._next_check_ms = env.now_ms
        self._rotation = StaggeredCheck(env.partitions)
        self._damaged: list[LogId] = []
        self._handing_over: dict[LogId, tuple[LogIndex, float]] = {}
        """For each damaged leader: the last index of its best successor, and when it must rise."""
        env.registry.register(
            peer_handlers={CopyLog: partial(copy_log, env, clients, replicas.pace)},
            tick=self.tick,
            report=self.report,
        )

    def tick(self) -> None:
        """Make damaged leaders hand over, and rebuild damaged replicas."""
        now_ms = self._env.now_ms
        partitions = self._env.partitions
        if now_ms < self._due_ms:
            return
        self._due_ms = now_ms + EVERY_MS
        self._ask_next()
        for log_id in [log_id for log_id in self._repairs if log_id in partitions]:
            if not partitions[log_id].replica.damaged:  # a recovery has replaced it
                del self._repairs[log_id]
        if now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + CHECK_EVERY_MS
            noted = self._replicas.damaged
            self._replicas.damaged = set()
            self._damaged = [
                partition.log_id
                for partition in self._rotation.due(also=[*self._damaged, *noted])
                if partition.integrity.damage is not None or partition.replica.damaged
            ]
        for log_id in self._damaged:
            partition = partitions.get(log_id)
            if partition is None:
                continue
            if partition.replica.damaged:
                self._move_on(log_id, partition)
            elif partition.integrity.damage is not None:
                self._stop_participating(partition)

    def report(self) -> list[dict[str, Any]]:
        """Return the damaged replicas, for a status answer."""
        problems = []
        for log_id, partition in sorted(self._env.partitions.items()):
            if partition.integrity.damage is None and not partition.replica.damaged:
                continue
            if is_elsewhere(self._env, log_id) or _is_planned(self._env, partition):
                continue  # no longer needed here, or not yet
            # A replica is alone if no other replica could repair it.
            if partition.integrity.is_alone:
                why = str(partition.integrity.not_serving_error())
            else:
                repair = self._repairs.get(log_id)
                why = (
                    f"{partition.integrity.damage or 'it lost what it had acknowledged'};"
                    f" {_progress(partition, repair)}"
                )
            problems.append({"group": log_id, "topic": partition.name.topic, "why": why})
        return problems

    def _stop_participating(self, partition: Partition) -> None:
        """Hand over leadership after damage was found, then mark the replica for rebuilding."""
        if partition.leads and not partition.integrity.is_alone and self._may_hand_over(partition):
            partition.step_aside(why="its replica is damaged")
            return
        self._handing_over.pop(partition.log_id, None)
        partition.step()  # writes the frames of this turn's proposals while it still leads
        partition.replica.mark_damaged()
        partition.due()

    def _may_hand_over(self, partition: Partition) -> bool:
        """Whether the successors still make progress.

        If they lack exactly the frames that can't be read here, they never catch up, and a new
        leader would not either.
        """
        held = partition.replica.successor_index
        now_ms = self._env.now_ms
        before, until_ms = self._handing_over.get(partition.log_id, (None, 0.0))
        if before is None or held > before:
            self._handing_over[partition.log_id] = (held, now_ms + HAND_OVER_MS)
            return True
        return now_ms < until_ms

    def _move_on(self, log_id: LogId, partition: Partition) -> None:
        if partition.integrity.damage == REPLICA_REMOVED and is_elsewhere(self._env, log_id):
            return  # a late message has named a leader, but nobody wants this replica back
        if partition.integrity.damage is None and partition.replica.predates_forced_recovery:
            partition.integrity.damage = (
                "it has frames that were given up when the partition was recovered"
            )
            log.warning("%s is copied anew: %s.", partition.name, partition.integrity.damage)
        elif partition.integrity.damage is None:
            partition.integrity.damage = "frames that it had acknowledged are missing"
            log.error("The replica of %s on this node lost acknowledged frames.", partition.name)
        repair = self._repairs.setdefault(log_id, Repair())
        leader = partition.replica.leader
        if repair.busy or partition.integrity.is_alone or leader is None:
            return
        if self._copies.lacks_space(log_id):
            return
        if repair.stage in (Stage.ASK, Stage.ASK_AGAIN):
            self._fetch(log_id, partition, repair, leader)
        elif partition.log.durable_index == partition.log.last_index:
            self._go_on(log_id, partition, repair)

    def _go_on(self, log_id: LogId, partition: Partition, repair: Repair) -> None:
        """Copy more frames, or finish, once everything so far is durable."""
        if partition.log.last_index >= repair.target and not partition.log.is_being_replaced:
            self._finish(log_id, partition, repair)
            return
        if self._env.store.space.is_full and not partition.is_internal:
            return  # like a healthy follower, it continues when there is space
        first = LogIndex(partition.log.last_index + 1)
        self._ask(log_id, first, lambda reply: self._copied(log_id, reply))

    def _is_current(self, log_id: LogId, repair: Repair) -> bool:
        return self._repairs.get(log_id) is repair and log_id in self._env.partitions

    def _ask(self, log_id: LogId, first: int, done: _OnCopied) -> None:
        """Ask the leader for frames, when it is this log's turn."""
        repair = self._repairs[log_id]
        repair.busy = True
        self._waiting.append((repair, CopyLog(log_id, first), done))
        self._ask_next()

    def _ask_next(self) -> None:
        env = self._env
        while self._waiting and self._requests < REQUESTS_MAX:
            repair, request, done = self._waiting.popleft()
            log_id = request.log
            is_current = self._is_current(log_id, repair)
            leader = env.partitions[log_id].replica.leader if is_current else None
            if leader is None:
                repair.busy = False
                continue
            self._requests += 1
            answered = partial(self._answered, log_id, repair, done)
            env.call(env.shard_of(leader.node, log_id), request, answered, wait_ms=COPY_TIMEOUT_MS)

    def _answered(
        self, log_id: LogId, repair: Repair, done: _OnCopied, reply: Reply | AegisError
    ) -> None:
        self._requests -= 1
        repair.busy = False
        if self._is_current(log_id, repair):
            done(reply)
        if not isinstance(reply, AegisError):  # a lost link fails each call at once
            self._ask_next()

    def _fetch(self, log_id: LogId, partition: Partition, repair: Repair, leader: Member) -> None:
        """Fetch the start of the log and the state."""
        repair.busy = True

        def done(copied: ReceivedSnapshot | AegisError) -> None:
            repair.busy = False
            if isinstance(copied, AegisError):
                log.debug("Log %s waits for its leader: %s", log_id, copied)
            elif repair.stage is Stage.ASK_AGAIN:
                repair.copied = copied
                repair.stage = Stage.COPY
                repair.target = copied.last_index
            elif self._is_current(log_id, repair):
                self._write(log_id, repair, copied)

        key = self._env.shard_of(leader.node, log_id)
        loader = partition.state.loader()
        self._copies.start(key, log_id, loader, done, confirm=True)

    def _write(self, log_id: LogId, repair: Repair, copied: ReceivedSnapshot) -> None:
        """Write the start of the log, marked as *rebuilding*."""

        def written(ticket: PendingSnapshot | None) -> None:
            repair.busy = False
            if ticket is not None and self._is_current(log_id, repair):
                self._env.store.snapshots.install(ticket, rebuild=True)
                self._started(log_id, repair, copied)

        repair.busy = True
        self._copies.write(log_id, copied, written, rebuilding=True)

    def _started(self, log_id: LogId, repair: Repair, copied: ReceivedSnapshot) -> None:
        partition = self._env.partitions[log_id]
        repair.copied = copied
        repair.target = copied.last_index
        message = "Rebuilding %s up to index %s from its leader."
        log.log(_level(self._env, partition), message, partition.name, repair.target)
        repair.stage = Stage.COPY
        self._replicas.wait_for_round(partition)

    def _copied(self, log_id: LogId, reply: Reply | AegisError) -> None:
        repair = self._repairs[log_id]
        partition = self._env.partitions[log_id]
        try:
            if isinstance(reply, AegisError):
                raise reply
            frames = _checked(partition, buffer_at(reply.parts, 0, "frames"))
        except AegisError as error:
            log.info("Rebuilding %s starts over: %s", partition.name, error)
            repair.stage = Stage.ASK
            return
        if not frames:
            return  # the remaining frames are not committed yet, or a move has to wait
        # A gap replaces compacted frames, which the fetched state must cover. `package` is the
        # snapshot's header.
        if repair.copied is None or _last_gap(frames) > repair.copied.package.state_index:
            repair.stage = Stage.ASK_AGAIN
            return
        self._env.store.append(log_id, frames)
        self._env.store.note_commit(log_id, partition.log.last_index)
        self._replicas.wait_for_round(partition)
        self._due_ms = self._env.now_ms  # ask for the next chunk at once

    def _vote(self, log_id: LogId, partition: Partition) -> None:
        """Give our vote in the current term to the leader if no vote is known."""
        partition.step()
        replica = partition.replica
        store = self._env.store
        state = store.hard_state(log_id)
        if state.vote is None and replica.leader is not None and state.term == replica.term:
            store.set_hard_state(log_id, HardState(state.term, replica.leader))

    def _finish(self, log_id: LogId, partition: Partition, repair: Repair) -> None:
        """Store that the replica is intact again, then reopen it."""
        copied = repair.copied
        if partition.has_unfinished or copied is None:
            return
        if repair.vote_round is None:
            self._vote(log_id, partition)
            repair.vote_round = self._replicas.wait_for_round(partition)
        if partition.rounds_done < repair.vote_round:
            return
        repair.stage = Stage.FINISH
        store = self._env.store
        package = copied.package
        body = package.body(rebuilding=False).to_values()
        # With the saved points of the log's clock (`marks`), the frames that the state includes
        # need not be read again. With `is_command_log`, the log needs no frames that a snapshot
        # covers.
        reads_all = package.marks is None or partition.is_command_log
        try:
            ticket = store.snapshots.begin(
                log_id, package.index if reads_all else package.state_index, body, copied.runs
            )
        except Corruption as error:
            log.info("Rebuilding %s starts over: %s", partition.name, error)
            repair.stage = Stage.ASK
            return

        def written(has_space: bool) -> None:
            repair.busy = False
            if not has_space:
                self._copies.note_no_space(log_id, copied)
            elif self._is_current(log_id, repair) and store.snapshots.put(ticket):
                repair.busy = True
                self._env.transport.run_in_thread(lambda: store.snapshots.sync(ticket), synced)

        def synced(_: None) -> None:
            store.snapshots.finish(ticket)
            if self._is_current(log_id, repair):
                del self._repairs[log_id]
                last = partition.log.last_index
                message = "%s is whole again, up to index %s."
                log.log(_level(self._env, partition), message, partition.name, last)
                self._replicas.reopen(log_id)

        repair.busy = True
        self._env.transport.run_in_thread(
            lambda: store.snapshots.write(ticket, copied.blocks), written
        )


def _checked(partition: Partition, data: WireBuffer) -> list[bytes]:
    """Return the frames in `data`, after checking that each follows the previous one."""
    chain = partition.log.last_chain  # the log's running hash
    index = partition.log.last_index
    frames = []
    for position, header in iter_frames(data):
        check_received(partition.log_id, data, position, index + 1, chain)
        index = header.index
        chain = header.chain
        frames.append(bytes(data[position : position + header.size]))
    return frames


def _last_gap(frames: list[bytes]) -> int:
    headers = map(decode_header, frames)
    return max((header.index for header in headers if header.kind is FrameKind.GAP), default=0)


def _is_planned(env: Environment, partition: Partition) -> bool:
    """Whether the replica copies its log because it is new here, and has lost nothing."""
    origin = env.metadata.moves.get(partition.log_id)
    return partition.integrity.damage in (COPYING_AS_NEW_MEMBER, REPLICA_REMOVED) or (
        partition.integrity.damage == REBUILD_INTERRUPTED
        and origin is not None
        and env.context.me not in origin
    )


def _level(env: Environment, partition: Partition) -> int:
    return logging.INFO if _is_planned(env, partition) else logging.WARNING


def _progress(partition: Partition, repair: Repair | None) -> str:
    if repair is None or repair.stage is Stage.ASK:
        return "it takes no part in votes until a leader of the partition can rebuild it"
    return f"it is being rebuilt: index {partition.log.last_index} of {repair.target}"
