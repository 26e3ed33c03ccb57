"""Random steps run on a shard's store and on a simple model of it, which are compared.

For each log the model has the current frames, the older versions of the log that a crash may
restore because no later truncation is durable yet, and the hard states. After every crash the store
must have one of these versions, cut at or above the durable index.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.errors import StorageFailed
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.store import ShardStore
from aegis_cluster.storage.types import LOG_BEGIN, NO_HARD_STATE, HardState, LogPoint
from aegis_cluster.testing.simulator.disk import SimulatedCrash, SimulatedDisk
from aegis_cluster.wire.frame import FrameKind, check_frame, decode_header
from tests.storage.support import (
    NODE,
    SMALL,
    VOTERS,
    after,
    batch,
    create_log,
    data_frame,
    install,
    new_disk,
    plain_frame,
    read_all,
    save_snapshot,
)

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

    from aegis_cluster.storage.journal.tickets import GroupCommit, JournalCheckpoint
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.recovery.shard import RecoveredLog
    from aegis_cluster.storage.types import StoreLimits

STEPS = (
    ["append"] * 8
    + ["truncate", "hard_state", "hard_state", "commit", "create", "reads", "drop"]
    + ["begin"] * 5
    + ["sync"] * 4
    + ["end"] * 4
    + ["checkpoint"] * 4
    + ["snapshot", "install", "remove", "fail"]
)


@dataclass(slots=True)
class Version:
    """One version of a log: its start and the frames after it."""

    begin: LogPoint = LOG_BEGIN
    frames: list[bytes] = field(default_factory=list)

    @property
    def last(self) -> int:
        return self.begin.index + len(self.frames)

    def point(self, index: int) -> LogPoint:
        point = self.begin
        for frame in self.frames[: index - self.begin.index]:
            point = after(point, frame)
        return point

    def upto(self, index: int) -> Version:
        return Version(self.begin, self.frames[: index - self.begin.index])

    def holds(self, first: int, frames: list[bytes]) -> bool:
        start = first - self.begin.index - 1
        return 0 <= start <= len(self.frames) and self.frames[start : start + len(frames)] == frames


@dataclass(slots=True)
class ModelLog:
    """One log of the model."""

    now: Version = field(default_factory=Version)
    older: list[tuple[int, Version]] = field(default_factory=list)
    """(staging number, version): versions that a later truncation or install has replaced."""
    durable: int = 0
    commit: int = 0
    hard_state: HardState = NO_HARD_STATE
    hard_states: list[tuple[int, HardState]] = field(default_factory=lambda: [(0, NO_HARD_STATE)])
    """(staging number, state): the last durable one, then every later one."""


class Machine:
    """Runs random steps on a store and the model, and compares them after each crash."""

    def __init__(
        self,
        rng: random.Random,
        *,
        store_class: type[ShardStore] = ShardStore,
        limits: StoreLimits = SMALL,
        steps: Sequence[str] = STEPS,
    ) -> None:
        self.rng = rng
        self.limits = limits
        self.steps = steps
        self.store_class = store_class
        self.disk: SimulatedDisk = new_disk(shards=1)
        self.shards = 1
        self.logs: dict[LogId, ModelLog] = {}
        self.next_log_id = 0
        self.staging = 0
        self.rounds: list[tuple[GroupCommit, int, frozenset[LogId]]] = []
        """(round, staging number at its begin, logs with work left for later rounds)."""
        self.checkpoint: JournalCheckpoint | None = None
        self.now_ms = 0
        self.creating: LogId | None = None
        self.removing: LogId | None = None
        self.installing: LogId | None = None
        self.open()

    # Start and crash

    def open(self) -> None:
        """Recover, and try again if a planted crash interrupts it."""
        for attempt in range(4):
            try:
                if attempt < 3 and self.rng.random() < 0.3:
                    self.crash_after(self.rng.randrange(1, 60))
                self.recover()
                break
            except SimulatedCrash:
                self.power()
        self.disk.before = None

    def recover(self) -> None:
        prepare_node_dir(self.disk, NODE, self.shards, limits=self.limits)
        self.stores: list[ShardStore] = []
        found: dict[LogId, RecoveredLog] = {}
        for shard in range(self.shards):
            store = self.store_class(
                self.disk, NODE, shard, clock_ms=lambda: self.now_ms, limits=self.limits
            )
            found.update({recovered.entry.log_id: recovered for recovered in store.recover()})
            self.stores.append(store)
        self.disk.before = None
        self.compare(found)

    def crash_after(self, operations: int) -> None:
        """End the process at the disk's n-th operation from now."""
        left = [operations]

        def count(operation: str, path: str) -> None:
            left[0] -= 1
            if left[0] <= 0:
                raise SimulatedCrash

        self.disk.before = count

    def power(self) -> None:
        """Restart the whole machine, or only the process."""
        if self.rng.random() < 0.7:
            self.disk.crash(self.rng)
        else:
            self.disk.restart()

    def die(self) -> None:
        """Crash, then recover, sometimes with another number of shards."""
        self.power()
        self.rounds.clear()
        self.checkpoint = None
        if self.rng.random() < 0.2:
            self.shards = self.rng.choice((1, 2, 3))
        self.open()

    # Comparing

    def compare(self, found: dict[LogId, RecoveredLog]) -> None:
        """Check that the model allows the recovered state, and continue the model from there."""
        if self.creating is not None and self.creating not in found:
            self.logs.pop(self.creating, None)
        if self.removing is not None and self.removing not in found:
            self.logs.pop(self.removing, None)
        self.creating = self.removing = None
        assert found.keys() == self.logs.keys()
        for log_id, recovered in found.items():
            self.compare_log(self.logs[log_id], recovered)
        self.installing = None

    def check_log(self, model: ModelLog, recovered: RecoveredLog) -> Version:
        """Check that the model allows a recovered log, and return the version that it is."""
        log = recovered.log
        assert recovered.log.damage is None, recovered.log.damage
        frames = read_all(log)
        self.check_chain(recovered.entry.log_id, log.begin, frames)
        versions = [version for _, version in model.older] + [model.now]
        fitting = [version for version in versions if version.holds(log.first_index, frames)]
        assert fitting, (
            f"log {recovered.entry.log_id}: invented {log.first_index}..{log.last_index}"
        )
        assert log.last_index >= model.durable, f"log {recovered.entry.log_id} lost durable frames"
        durable = frames[: max(0, model.durable - log.begin.index)]
        newest = versions[-2] if recovered.entry.log_id == self.installing else model.now
        assert not durable or newest.holds(log.first_index, durable), "replaced frames are back"
        assert log.durable_index == log.last_index
        self.compare_hard_state(model, recovered)
        assert log.commit_index <= log.last_index
        return fitting[-1].upto(log.last_index)

    def compare_log(self, model: ModelLog, recovered: RecoveredLog) -> None:
        log = recovered.log
        model.now, model.older = self.check_log(model, recovered), []
        model.durable = log.last_index
        model.commit = max(min(model.commit, log.last_index), log.begin.index)
        model.hard_state = recovered.hard_state
        model.hard_states = [(0, recovered.hard_state)]

    def compare_hard_state(self, model: ModelLog, recovered: RecoveredLog) -> None:
        raised = recovered.hard_state == (recovered.log.last_term, None)
        known = [state for _, state in model.hard_states]
        assert raised or recovered.hard_state in known, (
            "the hard state is unknown or older than the durable one"
        )
        assert recovered.hard_state.term >= known[0].term

    def check_chain(self, log_id: LogId, begin: LogPoint, frames: list[bytes]) -> None:
        point = begin
        for frame in frames:
            header = check_frame(log_id, frame, previous_chain=point.chain)
            assert header.index == point.index + 1
            point = after(point, frame)

    # Steps

    def store_of(self, log_id: LogId) -> ShardStore:
        return self.stores[log_id % self.shards]

    def step(self) -> None:
        """One random step; a planted crash or failure may end it."""
        name = self.rng.choice(self.steps)
        try:
            getattr(self, f"step_{name}")()
        except SimulatedCrash:
            self.die()
        except StorageFailed:
            self.after_failure()

    def after_failure(self) -> None:
        """Check that a failed store refuses all further work, then crash."""
        assert any(store.health.failure for store in self.stores), "no store reports the failure"
        for store in self.stores:
            if store.health.failure:
                for call in (store.rounds.begin, store.checkpoints.begin):
                    try:
                        call()
                    except StorageFailed:
                        continue
                    raise AssertionError("a failed store went on")
        self.die()

    def any_log(self) -> LogId | None:
        return self.rng.choice(sorted(self.logs)) if self.logs else None

    def step_create(self) -> None:
        if len(self.logs) >= 5:
            return
        log_id = LogId(self.next_log_id)
        self.next_log_id += 1
        self.creating = log_id
        self.logs[log_id] = ModelLog()
        create_log(self.store_of(log_id), log_id, f"topic-{log_id}", 0, VOTERS)
        self.creating = None

    def step_remove(self) -> None:
        log_id = self.any_log()
        if log_id is None or self.rng.random() < 0.7:
            return
        self.removing = log_id
        self.store_of(log_id).remove_log(log_id)
        del self.logs[log_id]
        self.removing = None

    def step_append(self) -> None:
        log_id = self.any_log()
        if log_id is None:
            return
        model = self.logs[log_id]
        point = model.now.point(model.now.last)
        term = max(point.term, model.hard_state.term, 1)
        frames = []
        for _ in range(self.rng.choice((1, 1, 2, 5))):
            frames.append(self.random_frame(log_id, point, term))
            point = after(point, frames[-1])
        model.now.frames += frames
        self.store_of(log_id).append(log_id, frames)

    def random_frame(self, log_id: LogId, point: LogPoint, term: int) -> bytes:
        kind = self.rng.choice((FrameKind.DATA,) * 6 + (FrameKind.NOOP, FrameKind.LOG_START))
        if kind is not FrameKind.DATA:
            return plain_frame(log_id, point, kind, term=term)
        payload = batch(
            records=self.rng.choice((1, 3)),
            size=self.rng.choice((0, 30, 300, 900)),
            time=self.rng.randrange(1_000, 1_010),
        )
        return data_frame(log_id, point, term=term, payload=payload)

    def step_truncate(self) -> None:
        log_id = self.any_log()
        if log_id is None:
            return
        model = self.logs[log_id]
        first = max(model.commit, model.now.begin.index, self.log_begin(log_id)) + 1
        if first > model.now.last:
            return
        from_index = self.rng.randrange(first, model.now.last + 1)
        self.replace(model, model.now.upto(from_index - 1))
        model.durable = min(model.durable, from_index - 1)
        self.raise_term(log_id)
        self.store_of(log_id).truncate(log_id, LogIndex(from_index))

    def log_begin(self, log_id: LogId) -> int:
        return self.store_of(log_id).logs.get(log_id).log.begin.index

    def replace(self, model: ModelLog, version: Version) -> None:
        self.staging += 1
        model.older.append((self.staging, model.now))
        model.now = version

    def raise_term(self, log_id: LogId) -> None:
        """Raise the term, because Raft replaces frames only with those of a later term."""
        model = self.logs[log_id]
        last = model.older[-1][1]
        term = max(model.hard_state.term, last.point(last.last).term) + 1
        self.hand_in(log_id, HardState(Term(term), None))

    def step_hard_state(self) -> None:
        log_id = self.any_log()
        if log_id is None:
            return
        now = self.logs[log_id].hard_state
        vote = self.rng.choice((None, *VOTERS, Member(NodeId(3), "three")))
        self.hand_in(log_id, HardState(Term(now.term + 1), vote))

    def hand_in(self, log_id: LogId, state: HardState) -> None:
        model = self.logs[log_id]
        self.staging += 1
        model.hard_state = state
        model.hard_states.append((self.staging, state))
        self.store_of(log_id).set_hard_state(log_id, state)

    def step_commit(self) -> None:
        log_id = self.any_log()
        if log_id is None:
            return
        model = self.logs[log_id]
        if model.durable > model.commit:
            model.commit = self.rng.randrange(model.commit, model.durable) + 1
            self.store_of(log_id).note_commit(log_id, LogIndex(model.commit))

    def step_drop(self) -> None:
        log_id = self.any_log()
        if log_id is not None and self.rng.random() < 0.5:
            index = LogIndex(self.logs[log_id].commit)
            self.store_of(log_id).drop_before(log_id, index)

    def step_snapshot(self) -> None:
        log_id = self.any_log()
        if log_id is None:
            return
        commit = self.logs[log_id].commit
        if commit >= max(1, self.log_begin(log_id)):
            store = self.store_of(log_id)
            save_snapshot(store, log_id, LogIndex(commit), {"upto": commit})
            loaded = store.snapshots.load(log_id)
            assert loaded is not None
            assert (loaded.at, loaded.body) == (commit, {"upto": commit})

    def step_install(self) -> None:
        log_id = self.any_log()
        if log_id is None or self.rng.random() < 0.5:
            return
        model = self.logs[log_id]
        index = model.commit + self.rng.randrange(1, 30)
        chain = bytes([self.rng.randrange(256) for _ in range(8)])
        term = Term(max(model.hard_state.term, model.now.point(model.now.last).term, 1))
        begin = LogPoint(LogIndex(index), term, chain, RecordOffset(index * 3))
        self.replace(model, Version(begin))
        model.durable = min(model.durable, index)
        self.raise_term(log_id)
        self.installing = log_id
        install(self.store_of(log_id), log_id, begin, "fold")
        self.installing = None
        model.older.clear()
        model.durable = model.commit = index

    def step_begin(self) -> None:
        store = self.rng.choice(self.stores)
        current = store.rounds.begin()
        if current is not None:
            self.rounds.append((current, self.staging, frozenset(store.logs.staged)))

    def step_sync(self) -> None:
        waiting = [round_ for round_ in self.rounds if not round_[0].started]
        if waiting:
            current = self.rng.choice(waiting)[0]
            self.store_with(current).rounds.sync(current)

    def store_with(self, current: GroupCommit) -> ShardStore:
        return next(store for store in self.stores if current in store.rounds.open)

    def step_end(self) -> None:
        if self.rng.random() < 0.5:
            self.step_sync()
        for store in self.stores:
            proved: set[int] = set()
            for current in list(store.rounds.open):
                if current.synced:
                    proved.update(range(current.number - current.covers, current.number + 1))
            ready = None
            for current in list(store.rounds.open):
                if current.number not in proved:
                    break
                ready = current
            if ready is not None and ready.synced:
                self.end(store, ready)

    def end(self, store: ShardStore, current: GroupCommit) -> None:
        mine = [round_ for round_ in self.rounds if round_[0] in store.rounds.open]
        ended = [round_ for round_ in mine if round_[0].number <= current.number]
        durable = store.rounds.end(current)
        self.rounds = [round_ for round_ in self.rounds if round_ not in ended]
        for log_id, index in durable.items():
            model = self.logs[log_id]
            assert index <= model.now.last, "the durable index is beyond the end of the log"
            model.durable = max(model.durable, index)
        for finished, staging, left in ended:
            self.note_ended(finished, staging, left)

    def note_ended(self, ended: GroupCommit, staging: int, left: frozenset[LogId]) -> None:
        """Drop the versions and hard states from before this round; no crash can restore them."""
        for log_id in set(ended.ends) - left:
            model = self.logs[log_id]
            model.older = [version for version in model.older if version[0] > staging]
        for log_id in {*ended.hard_states, *ended.ends}:  # no frame is durable before its term
            known = self.logs[log_id].hard_states
            covered = [place for place, (at, _) in enumerate(known) if at <= staging]
            del known[: covered[-1]]

    def step_checkpoint(self) -> None:
        store = self.rng.choice(self.stores)
        self.now_ms += 400
        if self.checkpoint is None:
            if store.checkpoints.is_due(self.now_ms):
                self.checkpoint = store.checkpoints.begin()
                self.checkpoint_store = store
        elif not self.checkpoint.synced:
            self.checkpoint_store.checkpoints.sync(self.checkpoint)
        else:
            self.checkpoint_store.checkpoints.end(self.checkpoint)
            self.checkpoint = None

    def step_fail(self) -> None:
        """Sometimes make the next write or sync fail."""
        if self.rng.random() < 0.2:
            self.disk.fail_next(self.rng.choice(("write", "sync", "sync", "sync_dir")))

    def step_reads(self) -> None:
        """Compare reads and look-ups of every log with the model."""
        for log_id, model in sorted(self.logs.items()):
            self.check_reads(log_id, model.now)

    def check_reads(self, log_id: LogId, version: Version) -> None:
        log = self.store_of(log_id).logs.get(log_id).log
        assert log.last_index == version.last
        frames = version.frames[log.begin.index - version.begin.index :]
        if not frames:
            return
        first = self.rng.randrange(log.first_index, log.last_index + 1)
        last = self.rng.randrange(first, log.last_index + 1)
        found = log.read(LogIndex(first), LogIndex(last), self.rng.choice((1, 700, 5_000)))
        start = first - log.first_index
        assert found.data == b"".join(frames[start : start + found.last - first + 1])
        assert found.first == first <= found.last <= last
        self.check_lookups(log, version, first)

    def check_lookups(self, log: PartitionLog, version: Version, index: int) -> None:
        want = version.point(index)
        assert log.point_at(LogIndex(index)) == want
        assert log.term_at(LogIndex(index)) == want.term
        offset = self.rng.randrange(log.begin.offset, version.point(version.last).offset + 2)
        at = log.index_of_offset(RecordOffset(offset))
        holds = version.point(at).offset if at <= version.last else offset + 1
        assert holds > offset >= version.point(at - 1).offset or offset >= log.end_offset
        assert decode_header(version.frames[index - version.begin.index - 1]).index == index
