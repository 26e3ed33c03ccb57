"""Checks each simulated replica after every iteration (turn) of its process's loop.

 A node with `keeps_settled`
is one whose synced data the faults may corrupt, so some checks skip it.

The idea: it checks Raft's guarantees (figure 3 of the paper) over all replicas at once. A term has
one leader; an applied index has the same bytes everywhere and always; each later leader has it.

The rule it protects: it only reads, through the same logs that serve clients.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, cast

import msgspec

from aegis_cluster.broker.replica.integrity import COPYING_AS_NEW_MEMBER
from aegis_cluster.broker.replica.remote_log import REMOTE, RemoteLog
from aegis_cluster.broker.replica.replicas import REBUILD_INTERRUPTED, REPLICA_REMOVED
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.storage.log.landmarks import read_log_start
from aegis_cluster.testing.simulator.members import Members
from aegis_cluster.testing.simulator.tables import aborted_in, table_of
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from aegis_cluster.broker.events.table import EventStateMachine
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.broker.replica.state_machine import StateMachine
    from aegis_cluster.broker.shard import Shard
    from aegis_cluster.ids import Member
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.process import SimulatedProcess
    from aegis_cluster.wire.frame import FrameHeader

READ_BYTES = 1 << 20


class _Log:
    """The frames that one log has committed, and the position of each."""

    def __init__(self) -> None:
        self.retention_ms: int | None = None
        self.data = bytearray()
        self.starts: list[int] = [0, 0]
        """The position of frame i at index i; the last item is the end."""
        self.terms: list[int] = [0]
        self.links: list[tuple[int, bytes]] = [(0, b"")]
        """The (term, chain) of frame i at index i, which compaction does not change."""
        self.leaders: dict[int, int] = {}
        self.campaigns: set[int] = set()
        """The terms in which a replica voted for itself; only for lookups, since the order of a set
        is random."""
        self.log_start = 0
        """The highest log start that a committed LOG_START frame has set."""
        self.born_ms: dict[tuple[int, int], int] = {}
        """(index, term) -> the real time at which the leader created the frame, for uncommitted
        frames of logs whose records expire."""
        self.young: deque[tuple[int, int]] = deque()
        """(last offset, creation time) of the frames that hold records and are not deleted."""
        self.time_ms = 0
        """The time of the newest frame."""
        self.broken: list[str] = []
        """Errors that the frames themselves show."""
        self.members = Members()

    @property
    def last(self) -> int:
        return len(self.terms) - 1

    def note_link(self, header: FrameHeader, frames: bytes, position: int) -> None:
        """Note the parts of the next frame that compaction does not change."""
        self.terms.append(header.term)
        self.links.append((header.term, header.chain))
        if header.kind is FrameKind.MEMBERSHIP:
            self.members.changed(header.index, frame_payload(frames, header, position))

    def slice(self, first: int, last: int) -> bytes:
        return bytes(self.data[self.starts[first] : self.starts[last + 1]])

    def extend(self, frames: bytes) -> None:
        for position, header in iter_frames(frames):
            self.starts.append(self.starts[-1] + header.size)
            self.note_link(header, frames, position)
            if header.time_ms < self.time_ms:
                self.broken.append(f"index {header.index} is older than the one before it")
            self.time_ms = max(self.time_ms, header.time_ms)
            born_ms = self.born_ms.pop((header.index, header.term), None)
            if header.kind is FrameKind.DATA and born_ms is not None:
                batch = batch_header(frame_payload(frames, header, position))
                last = batch.base_offset + batch.last_offset_delta
                self.young.append((last, born_ms))
            elif header.kind is FrameKind.LOG_START:
                frame = frames[position : position + header.size]
                self.log_start = max(self.log_start, read_log_start(frame))
                self._check_age(born_ms)
        self.data += frames

    def _check_age(self, now_ms: int | None) -> None:
        """Check that no deleted record was younger than its retention time, whatever the nodes'
        clocks say."""
        while self.young and self.young[0][0] < self.log_start:
            offset, born_ms = self.young.popleft()
            if now_ms is None or self.retention_ms is None:
                continue  # the leader died before the time was noted
            if now_ms - born_ms < self.retention_ms:
                self.broken.append(f"offset {offset} went after {now_ms - born_ms} ms")


class ReplicaWatch:
    """Checks replicas, and adds a sentence to `violations` for each broken guarantee.

    real_ms: a clock that is never wrong.
    """

    def __init__(self, real_ms: Callable[[], int]) -> None:
        self.violations: list[str] = []
        self.compacted: set[LogId] = set()
        """The logs whose frames may have lost records; only for lookups."""
        self.tables: set[LogId] = set()
        """The logs that keep the last value of each key for ever; only for lookups."""
        self.deleted: set[LogId] = set()
        """The deleted logs, which are not checked. A node that starts with older metadata may
        create an empty replica of one, until it learns of the deletion again. Only for lookups."""
        self.elections = 0
        self._real_ms = real_ms
        self._logs: defaultdict[LogId, _Log] = defaultdict(_Log)
        self._promises: dict[tuple[Member, LogId], tuple[int, int, object]] = {}
        """(member, log) -> the process's boot number at the last check, the term and the vote."""
        self._kept: dict[tuple[Member, LogId], tuple[int, int]] = {}
        """(member, log) -> the process's boot number at the last check, the last index that was
        applied and durable."""
        self._states: dict[tuple[int, int], dict[LogId, tuple[object, ...]]] = {}
        """(node, boot number) -> the state of each log at the last check."""
        self._applied: dict[tuple[int, int, LogId], tuple[Partition, int | None]] = {}
        self._commits: dict[tuple[Member, LogId, int], int] = {}
        """(member, log, term that it leads) -> the commit index at the last check."""

    def expire(self, log_ids: Iterable[LogId], retention_ms: int | None) -> None:
        """Set the retention time of these logs; None, the default, for no limit."""
        for log_id in log_ids:
            self._logs[log_id].retention_ms = retention_ms

    def committed_members(self, log_id: LogId) -> tuple[Member, ...]:
        """The members of a log; none while they are its initial members."""
        return self._logs[log_id].members.newest

    def forget(self, node: SimulatedNode) -> None:
        """Forget a node's durable terms, votes and entries, because its disk was rolled back."""
        for known in (self._promises, self._kept):
            for key in [key for key in known if key[0].node == node.number]:
                del known[key]

    def check_turn(self, node: SimulatedNode, process: SimulatedProcess) -> None:
        """Check everything that the last turn of a process may have changed."""
        # Meanwhile, disk operations are not counted and do not fail.
        node.disk.inspected = True
        try:
            self._check_process(node, process)
        finally:
            node.disk.inspected = False

    def _check_process(self, node: SimulatedNode, process: SimulatedProcess) -> None:
        if process.shard is None:
            return
        states = self._states.setdefault((node.number, process.boot), {})
        for log_id, partition in process.shard.manager.partitions.items():
            state = _state_of(partition)
            if states.get(log_id) == state or log_id in self.deleted:
                continue
            states[log_id] = state
            self._check_damage(node, log_id, partition)
            self._check_promise(node, process.boot, log_id, partition)
            self._check_kept(node, process.boot, log_id, partition)
            self._check_term(node, log_id, partition)
            if partition.leads:
                self._note_creation_times(log_id, partition)
                self._check_leader(node, log_id, partition)
                self._check_rules_of_leading(node, log_id, partition)
            self._note_kind(process.shard, log_id)
            key = (node.number, process.boot, log_id)
            # A rebuilt replica is opened again, and applies its log from the beginning.
            opened, before = self._applied.get(key, (partition, None))
            before = before if opened is partition else None
            if before != partition.applied:
                self._check_applied(node, log_id, partition, before)
                self._check_log_start(node, log_id, partition)
                for what in self._logs[log_id].broken:
                    self._violated(log_id, what)
                self._logs[log_id].broken.clear()
                self._applied[key] = (partition, partition.applied)
            self._check_members(node, log_id, partition)

    def _check_members(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        """Check that all replicas count the same voters, since majorities might not overlap
        otherwise."""
        known = self._logs[log_id]
        if partition.replica.damaged or partition.applied > known.last:
            return
        for what in known.members.wrong(partition):
            self._violated(log_id, f"node {node.number} {what}")

    def _note_kind(self, shard: Shard, log_id: LogId) -> None:
        located = shard.table.partition_of(log_id)
        if located and (located[0].settings.compacts or located[0].settings.holds_events):
            self.compacted.add(log_id)
            if located[0].settings.compacts and not located[0].settings.deletes:
                self.tables.add(log_id)

    def _note_creation_times(self, log_id: LogId, partition: Partition) -> None:
        """Note the creation time of the frames that this leader has created in its last turn."""
        known = self._logs[log_id]
        log = partition.replica.log
        term = partition.replica.term
        index = log.last_index
        if known.retention_ms is None:
            return
        while index > known.last and (index, term) not in known.born_ms:
            if index < log.first_index or log.term_at(index) != term:
                return
            known.born_ms[index, term] = self._real_ms()
            index = LogIndex(index - 1)

    def _check_damage(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        """Check that a replica is rebuilt only if its disk has damaged something."""
        # These reasons need no disk fault: the replica was moved away, its rebuild was interrupted,
        # or it joins a compacted partition.
        is_damaged = partition.integrity.damage not in (
            None,
            REPLICA_REMOVED,
            REBUILD_INTERRUPTED,
            COPYING_AS_NEW_MEMBER,
        )
        if is_damaged and not node.has_cause_for(str(partition.integrity.damage)):
            self._violated(
                log_id, f"node {node.number} has no damage, and says: {partition.integrity.damage}"
            )

    def _check_promise(
        self, node: SimulatedNode, now: int, log_id: LogId, partition: Partition
    ) -> None:
        """Check that a restart keeps the durable term and vote (Raft §5.2)."""
        replica = partition.replica
        key = (node.member, log_id)
        boot, term, vote = self._promises.get(key, (now, 0, None))
        if boot != now and not node.keeps_settled:
            if replica.term < term:
                self._violated(log_id, f"node {node.number} forgot its term {term}")
            elif replica.term == term and vote not in (None, replica.vote):
                self._violated(log_id, f"node {node.number} forgot its vote in term {term}")
        if replica.is_hard_state_durable:
            self._promises[key] = (now, replica.term, replica.vote)

    def _check_kept(
        self, node: SimulatedNode, now: int, log_id: LogId, partition: Partition
    ) -> None:
        """Check that a restart keeps all applied, durable entries, unless the replica reports
        damage."""
        replica = partition.replica
        key = (node.member, log_id)
        boot, kept = self._kept.get(key, (now, 0))
        last = replica.log.last_index
        if boot != now and not replica.damaged and last < kept:
            self._violated(log_id, f"node {node.number} had {kept} durable, and now ends at {last}")
        self._kept[key] = (now, min(partition.applied, replica.durable_index))

    def _check_term(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        """Check that only campaigns raise the term; pre-votes do not (Raft thesis §9.6)."""
        replica = partition.replica
        campaigns = self._logs[log_id].campaigns
        if replica.term in campaigns or replica.term == 0:
            return
        if replica.vote == replica.me:
            campaigns.add(replica.term)
        elif not node.keeps_settled:
            campaigns.add(replica.term)  # report it only once
            self._violated(log_id, f"node {node.number} has term {replica.term}, nobody's campaign")

    def _check_rules_of_leading(
        self, node: SimulatedNode, log_id: LogId, partition: Partition
    ) -> None:
        """Check that a leader commits entries and changes members only after an entry of its own
        term is committed (Raft §5.4.2, and the bug in single-server changes found in 2015)."""
        replica = partition.replica
        log = partition.replica.log
        leadership = (node.member, log_id, replica.term)
        before = self._commits.setdefault(leadership, replica.commit_index)
        commit = replica.commit_index
        change = replica.membership_index
        own_is_committed = commit >= log.first_index and log.term_at(commit) == replica.term
        if commit > before and not own_is_committed:
            self._violated(log_id, f"node {node.number} committed {commit} of an older term")
        if change > commit and log.term_at(change) == replica.term and not own_is_committed:
            self._violated(log_id, f"node {node.number} changes members before its no-op")
        self._commits[leadership] = commit

    def _check_log_start(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        """Check that no log starts later than a leader has decided."""
        if partition.replica.damaged:
            return
        start = partition.log_start_offset
        decided = self._logs[log_id].log_start
        if start > decided and not partition.is_internal:
            self._violated(log_id, f"node {node.number} begins at offset {start}, not {decided}")

    def _check_leader(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        known = self._logs[log_id]
        term = partition.replica.term
        leader = known.leaders.get(term)
        if leader is None:
            known.leaders[term] = node.number
            self.elections += 1
            self._check_completeness(node, log_id, partition)
        elif leader != node.number:
            self._violated(log_id, f"nodes {leader} and {node.number} both lead term {term}")

    def _check_completeness(self, node: SimulatedNode, log_id: LogId, partition: Partition) -> None:
        """Check that a leader has every entry that was committed in an earlier term (Raft §5.4)."""
        known = self._logs[log_id]
        log = partition.replica.log
        last = known.last
        if not last or known.terms[last] >= partition.replica.term:
            return
        if log.last_index < last:
            self._violated(log_id, f"node {node.number} leads and lacks the committed index {last}")
        elif last >= log.first_index and log.term_at(LogIndex(last)) != known.terms[last]:
            self._violated(log_id, f"node {node.number} leads with another index {last}")

    def _check_applied(
        self, node: SimulatedNode, log_id: LogId, partition: Partition, before: int | None
    ) -> None:
        known = self._logs[log_id]
        first = max(1 + (before or 0), partition.log.first_index)
        if before is not None and partition.applied < before:
            self._violated(log_id, f"node {node.number} took back what it had applied")
        for index, frames in _read(partition, first, partition.applied):
            self._compare(node, log_id, known, index, frames)

    def _compare(
        self, node: SimulatedNode, log_id: LogId, known: _Log, first: int, frames: bytes
    ) -> None:
        """Compare applied frames with those that others have applied at the same indexes."""
        if first > known.last + 1:
            return  # these frames follow a snapshot; the end of the run compares the whole log
        if first > known.last:
            known.extend(frames)
            return
        if log_id in self.compacted:
            self._compare_links(node, log_id, known, frames)
            return
        both = known.slice(first, known.last)
        if not (frames.startswith(both) or both.startswith(frames)):
            if node.keeps_settled and _differs_only_by_corruption(frames, both):
                return  # its disk has damaged them since then
            self._violated(log_id, f"node {node.number} applied other bytes from index {first} on")
        elif len(frames) > len(both):
            known.extend(frames[len(both) :])

    def _compare_links(
        self, node: SimulatedNode, log_id: LogId, known: _Log, frames: bytes
    ) -> None:
        """Compare the chain links of frames, which stay the same when compaction removes
        records."""
        for position, header in iter_frames(frames):
            if header.index > known.last:
                known.extend(frames[position : position + header.size])
            elif known.links[header.index] != (header.term, header.chain):
                self._violated(log_id, f"node {node.number} applied another index {header.index}")

    def check_tables(self, nodes: Iterable[SimulatedNode], log_id: LogId) -> list[str]:
        """Check that compaction has left the last value of each key on every replica, and no
        other."""
        known = self._logs[log_id]
        wrong = []
        committed = [bytes(known.data)]
        if log_id in self.tables:
            for node in nodes:
                partition = node.partition(log_id)
                if partition is None or not partition.integrity.is_usable or node.keeps_settled:
                    continue  # a disk that damages data may hide the end of a log
                if partition.applied != known.last or partition.log_start_offset:
                    continue
                end = partition.last_stable_offset
                stored = [
                    data for _, data in _read(partition, partition.log.first_index, known.last)
                ]
                have = table_of(stored, partition.state.producers.aborted_ranges, end)
                want = table_of(committed, aborted_in(committed), end)
                if differences := sorted(map(str, have.items() ^ want.items())):
                    wrong.append(f"compaction: node {node.number} is wrong about {differences[0]}")
        return wrong

    def _violated(self, log_id: LogId, what: str) -> None:
        self.violations.append(f"state machine safety: log {log_id}: {what}")

    def applied(self, log_id: LogId) -> int:
        """The last index that any replica is known to have applied."""
        return self._logs[log_id].last


def _state_of(partition: Partition) -> tuple[object, ...]:
    """Everything that is checked. In most turns, it stays the same for most logs."""
    replica = partition.replica
    return (
        replica.term,
        replica.vote,
        replica.is_hard_state_durable,
        replica.role,
        replica.log.last_index,
        replica.durable_index,
        replica.commit_index,
        replica.membership_index,
        replica.damaged,
        partition.integrity.damage,
        partition.applied,
    )


def _differs_only_by_corruption(frames: bytes, known: bytes) -> bool:
    """Whether frames differ only by damage. A frame's own checksum does not cover the link of the
    chain."""
    pairs = zip(iter_frames(frames), iter_frames(known), strict=False)
    return all(frame.crc == other.crc for (_, frame), (_, other) in pairs)


def _read(partition: Partition, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    """The frames of a log in chunks; it stops where the log cannot be read."""
    while first <= last:
        try:
            frames = partition.log.read(LogIndex(first), LogIndex(last), READ_BYTES)
        except AegisError:
            return
        yield frames.first, frames.data
        first = frames.last + 1


def whole_logs(
    nodes: Iterable[SimulatedNode], log_id: LogId, *, compacted: bool = False
) -> dict[str, list[tuple[int, int, bytes]]]:
    """(index, term, frame) of all entries of every replica, uncommitted ones included. For
    compacted logs, the link of the chain replaces the frame."""
    logs: dict[str, list[tuple[int, int, bytes]]] = {}
    for node in nodes:
        partition = node.partition(log_id)
        if partition is None or partition.replica.damaged:
            continue
        frames: list[tuple[int, int, bytes]] = []
        log = partition.log
        for _, data in _read(partition, log.first_index, log.last_index):
            for position, header in iter_frames(data):
                frame = data[position : position + header.size]
                if compacted:
                    frame = header.chain
                frames.append((header.index, header.term, frame))
        logs[f"node {node.number}"] = frames
    return logs


def applied_state(partition: Partition) -> tuple[object, ...]:
    """The state that a replica has built from its log: the producers (id, epoch, and first, last
    and offset of each batch), open transactions, aborted ranges, the streams of events, the
    position of a CDC source, and the state of an internal topic.
    """
    producers = partition.state.producers
    table = [
        (producer, state.epoch, [(b.first, b.last, b.offset) for b in state.batches])
        for producer, state in producers.known()
    ]
    auxiliary_states = {
        name: content
        for name, machine in partition.state.auxiliary_machines.items()
        if (content := _content(name, machine))  # one that an earlier release lacks must be empty
    }
    state_machine = partition.state.state_machine
    slices = [] if state_machine is None else list(state_machine.slices())
    # As snapshots have them: a list in one release may be a tuple in the other.
    states = msgspec.msgpack.encode((auxiliary_states, slices), order="deterministic")
    # Below the local start, objects have the aborted ranges, and replicas drop them at any time.
    remote = partition.state.auxiliary_machines.get(REMOTE)
    local_start = remote.local_start if isinstance(remote, RemoteLog) else 0
    aborted = [each for each in producers.aborted_ranges if each[2] >= local_start]
    return table, producers.open_transactions, aborted, states


def content_of(state: PartitionState) -> bytes:
    """Return a whole state in a form that is equal if the states are."""
    parts = [list(state.producers.slices()), list(state.producers.aborted_slices())]
    parts += [_content(name, state_machine) for name, state_machine in state.state_machines.items()]
    return msgspec.msgpack.encode(parts)


def _content(name: str, state_machine: StateMachine) -> list[Any]:
    """Return the snapshot chunks (slices) of a state machine. Those of event streams depend on when
    a replica has written its sorted files, so they are joined as a loader would.
    """
    if name != "events":
        return list(state_machine.slices())
    by_name: dict[tuple[str, str], Any] = {}
    in_order = []
    for kind, rows in state_machine.slices():
        if kind in ("streams", "settings"):
            by_name.update(((kind, row[0]), row) for row in rows)
        else:
            in_order += [(kind, row) for row in rows]
    return [
        sorted(by_name.items()),
        in_order,
        cast("EventStateMachine", state_machine).hidden_events,
    ]


def check_states(nodes: Iterable[SimulatedNode], log_id: LogId) -> list[str]:
    """Check that replicas with the same applied index have built the same state, with or without
    snapshots."""
    known: dict[int, tuple[int, object]] = {}
    problems: list[str] = []
    for node in nodes:
        partition = node.partition(log_id)
        if partition is None or partition.replica.damaged:
            continue
        state = applied_state(partition)
        other, theirs = known.setdefault(partition.applied, (node.number, state))
        if theirs != state:
            problems.append(
                f"state machine safety: log {log_id}: nodes {other} and {node.number} folded"
                f" different states from the same log"
            )
    return problems
