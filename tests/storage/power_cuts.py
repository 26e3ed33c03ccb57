"""The machine of random steps, with a power cut on a copy of its disk after every round.

A seed draws the store's limits, the sizes of appends and the pace of checkpoints, and the machine
counts the paths on which its rounds write.
"""

from __future__ import annotations

import errno
import pickle
from collections import Counter
from dataclasses import replace
from random import Random
from typing import NamedTuple

from aegis_cluster.limits import KIB
from aegis_cluster.storage.log.partition_log import FramesOp
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from tests.storage.machine import STEPS, Machine
from tests.storage.support import SMALL, after, batch, data_frame, open_store

PATHS = (
    "small, and only in the journal",
    "small, and written behind at once",
    "through the journal",
    "through the journal, since others are larger",
    "through the journal, since the log was cut",
    "through the journal, which grows",
    "held until a cut is durable",
    "direct",
    "direct, since the journal is full",
    "direct, since the journal cannot grow",
    "direct, without a round in the journal",
    "direct, with a hard state",
    "direct, into a new segment",
    "direct, after frames that are only in the journal",
    "direct, beside other direct logs",
    "direct, while a checkpoint has its files",
    "direct, while a checkpoint has its directory",
    "a part fits",
    "only the hard state fits",
    "nothing fits",
    "synced by a later round",
)


class Work(NamedTuple):
    """What a log has before a round begins."""

    size: int
    is_cut: bool
    is_behind: bool
    segments: int


class LosesAll(Random):
    """Lets a crash keep nothing that was not synced."""

    def choice(self, moods):
        assert "none" in moods
        return "none"


def copy_of(disk):
    copy = SimulatedDisk()
    content = pickle.dumps((disk._root, disk._pending_names))  # far quicker than `deepcopy`
    copy._root, copy._pending_names = pickle.loads(content)
    return copy


def drawn_limits(rng):
    return replace(
        SMALL,
        segment_bytes=rng.choice((2, 8, 64)) * KIB,
        journal_bytes=rng.choice((8, 8, 16, 32)) * KIB,
        reserve_bytes=rng.choice((1, 16, 16)) * KIB,
        direct_log_bytes=rng.choice((1, 2, 6)) * KIB,
        direct_logs=rng.choice((0, 1, 2, 2)),
        behind_bytes=rng.choice((1, 8)) * KIB,
        behind_logs=rng.choice((1, 4)),
    )


def drawn_steps(rng):
    """Each seed leaves out some kinds of steps, so that the others come to their extremes."""
    rare = {"truncate", "install", "remove", "fail", "reads", "snapshot", "roll", "write_behind"}
    left_out = {name for name in sorted(rare) if rng.random() < 0.5} | {"checkpoint"}
    steps = [name for name in (*STEPS, "roll", "write_behind") if name not in left_out]
    for name, weights in {
        "checkpoint": (1, 4, 12),
        "round": (2, 12),
        "burst": (1, 8),
        "truncate": (0, 0, 4),
        "die": (0, 1),
    }.items():
        steps += [name] * rng.choice(weights)
    return steps


class PowerCuts(Machine):
    def __init__(self, seed):
        rng = Random(seed)
        self.paths = Counter()
        self.checkpoint_delay = rng.choice((0, 0.5, 0.9))
        """The chance that a checkpoint which has begun is still not synced after a step."""
        self.may_grow = rng.random() < 0.7
        super().__init__(rng, limits=drawn_limits(rng), steps=drawn_steps(rng))

    def run(self, steps):
        for _ in range(self.rng.randint(1, 3)):
            self.step_create()
        for _ in range(steps):
            self.step()
        self.finish()
        return self.paths

    def recover(self):
        super().recover()
        self.disk.before_growth = None if self.may_grow else self.refuse_growth
        for store in self.stores:
            store.rounds.syncs_at_once = self.rng.random() < 0.5
        self.cut_power()  # after a kill, the page cache has frames that count as durable now

    def refuse_growth(self, path):
        if "journal" in path:
            raise OSError(errno.ENOSPC, "No space left on device")

    # Checks

    def cut_power(self):
        """Lose all that is not synced, or now and then a part of it, and recover the rest."""
        for rng in [LosesAll(), self.rng][: 1 + (self.rng.random() < 0.25)]:
            disk, found = copy_of(self.disk), {}
            disk.crash(rng)
            for shard in range(self.shards):
                found |= open_store(disk, shard, limits=self.limits)[1]
            assert found.keys() == self.logs.keys()
            for log_id, recovered in found.items():
                self.check_log(self.logs[log_id], recovered)
                running = self.store_of(log_id).logs.get(log_id).log
                assert recovered.log.last_index >= running.durable_index, (
                    "it shows more than is durable"
                )
                assert recovered.log.first_index <= running.first_index, "its first frames are lost"

    def end(self, store, current):
        self.paths["synced by a later round"] += current.covers > 0
        super().end(store, current)
        self.cut_power()

    def finish(self):
        """Without further work, rounds and checkpoints make everything durable."""
        self.disk._faults.clear()
        self.checkpoint_delay = 0
        for _ in range(200):
            if not self.rounds and not any(store.logs.staged for store in self.stores):
                break
            self.step_round()
            self.step_checkpoint()
        for log_id, model in self.logs.items():
            assert model.durable == model.now.last, f"log {log_id} never becomes durable"
            assert len(model.hard_states) == 1, f"the vote of log {log_id} never becomes durable"

    # Steps

    def step_die(self):
        self.die()

    def step_burst(self):
        """Append to several logs, up to more than a journal holds."""
        for log_id, model in self.logs.items():
            point, frames = model.now.point(model.now.last), []
            term = max(point.term, model.hard_state.term, 1)
            for _ in range(self.rng.choice((0, 1, 1, 3, 9))):
                payload = batch(size=self.rng.choice((30, 900, 900)))
                frames.append(data_frame(log_id, point, term=term, payload=payload))
                point = after(point, frames[-1])
            if frames:
                model.now.frames += frames
                self.store_of(log_id).append(log_id, frames)

    def step_round(self):
        self.step_begin()
        self.step_sync()
        self.step_end()

    def step_roll(self):
        if (log_id := self.any_log()) is not None:
            self.store_of(log_id).compactions.roll(log_id)

    def step_write_behind(self):
        self.rng.choice(self.stores).rounds.write_behind()

    def step_checkpoint(self):
        syncs = self.checkpoint is not None and not self.checkpoint.synced
        if syncs and self.rng.random() < self.checkpoint_delay:
            return
        super().step_checkpoint()
        if syncs:  # the journal's older rounds no longer count
            self.cut_power()

    def step_begin(self):
        store = self.rng.choice(self.stores)
        rounds, staged = store.rounds, store.logs.staged
        work = {log_id: _work_of(rounds, stored) for log_id, stored in staged.items()}
        journal_size = rounds.journal.used + rounds.journal.free_bytes
        current = rounds.begin()
        if current is None:
            self.paths["nothing fits"] += bool(work)
            return
        self.rounds.append((current, self.staging, frozenset(staged)))
        has_grown = rounds.journal.used + rounds.journal.free_bytes > journal_size
        for log_id in work.keys() & {*current.ends, *current.hard_states}:
            stored = store.logs.get(log_id)
            if log_id in current.direct:
                paths = self.direct_paths(current, stored, work[log_id])
            else:
                paths = self.journal_paths(rounds, current, stored, work[log_id])
                paths["through the journal, which grows"] = has_grown
            self.paths.update(path for path, is_taken in paths.items() if is_taken)

    # Paths

    def direct_paths(self, current, stored, work):
        is_small = work.size < self.limits.direct_log_bytes
        begun = None if self.checkpoint is None or self.checkpoint.synced else stored.checkpointing
        return {
            "direct": not is_small,
            "direct, since the journal is full": is_small and self.may_grow,
            "direct, since the journal cannot grow": is_small and not self.may_grow,
            "direct, without a round in the journal": not current.journal_round,
            "direct, with a hard state": stored.entry.log_id in current.hard_states,
            "direct, into a new segment": len(stored.log.segments) > work.segments,
            "direct, after frames that are only in the journal": work.is_behind,
            "direct, beside other direct logs": len(current.direct) > 1,
            "direct, while a checkpoint has its files": begun and begun.files,
            "direct, while a checkpoint has its directory": begun and begun.directory,
        }

    def journal_paths(self, rounds, current, stored, work):
        log_id, is_large = stored.entry.log_id, work.size >= self.limits.direct_log_bytes
        is_behind, has_frames = log_id in rounds._behind, log_id in current.ends
        return {
            "small, and only in the journal": is_behind,
            "small, and written behind at once": (
                work.is_behind and not is_behind and not current.hard_states and not is_large
            ),
            "through the journal": has_frames and bool(current.hard_states),
            "through the journal, since others are larger": is_large and not work.is_cut,
            "through the journal, since the log was cut": is_large and work.is_cut,
            "held until a cut is durable": stored.held,
            "a part fits": stored.staged and has_frames,
            "only the hard state fits": stored.staged and not has_frames,
        }


def _work_of(rounds, stored):
    frames = [op for op in stored.staged if isinstance(op, FramesOp)]
    return Work(
        size=sum(op.size for op in frames),
        is_cut=bool(stored.cut_round) or len(frames) < len(stored.staged),
        is_behind=stored.entry.log_id in rounds._behind,
        segments=len(stored.log.segments),
    )
