"""Compares a backup with all that the cluster has ever committed.

The idea: a frame shows, to clients and to other logs, when a leader applies it. So a backup is of
one point if every frame in it showed before any frame that it lacks. That excludes half
transactions, offsets past an end, and all else that gets ahead of its cause.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING

from aegis_cluster.backup.reader import Backup
from aegis_cluster.broker.machine_clock import MachineClock
from aegis_cluster.broker.replica.applier import Applier
from aegis_cluster.broker.replica.log_time import LogClock
from aegis_cluster.broker.shard import state_of
from aegis_cluster.errors import Corruption
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.storage.log.landmarks import read_log_start
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.log.segment import HandleCache, LogDirectory
from aegis_cluster.storage.log.tail_cache import TailCache
from aegis_cluster.testing.plan import SMALL_STORE
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.tables import aborted_in, table_of
from aegis_cluster.testing.simulator.watch import ReplicaWatch, content_of
from aegis_cluster.wire.frame import Framed, FrameKind, iter_frames

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.backup.manifest import Manifest, SavedLog
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.ids import LogId
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.process import SimulatedProcess


class BackupWatch(ReplicaWatch):
    """Also notes in which turn of the whole cluster each frame showed."""

    def __init__(self, real_ms: Callable[[], int]) -> None:
        super().__init__(real_ms)
        self.turn = 0
        self._shown: defaultdict[LogId, list[int]] = defaultdict(lambda: [0])

    def check_turn(self, node: SimulatedNode, process: SimulatedProcess) -> None:
        super().check_turn(node, process)
        self.turn += 1
        partitions = process.shard.manager.partitions if process.shard is not None else {}
        for log_id, partition in partitions.items():
            if partition.is_ready_leader:
                shown = self._shown[log_id]
                shown += [self.turn] * (partition.applied + 1 - len(shown))

    def check(self, archive: Archive, name: str, begun_turn: int) -> list[str]:
        """Return what is wrong with a backup whose command began in that turn."""
        try:
            backup = Backup(archive, name)
            problems = list(self._check_point(backup.manifest, begun_turn))
            for log in backup.manifest.logs:
                if log.log_id not in self.deleted:
                    problems += [f"{log.name}: {what}" for what in self._check_log(backup, log)]
        except Corruption as error:
            problems = [f"cannot be restored: {error}"]
        return [f"backup {name} {what}" for what in problems]

    def _check_point(self, manifest: Manifest, begun_turn: int) -> Iterator[str]:
        def turn_of(log: SavedLog, index: int) -> float:
            shown = self._shown[log.log_id]
            return shown[index] if index < len(shown) else math.inf

        newest, has = max((turn_of(log, log.end.index), log.name) for log in manifest.logs)
        oldest, lacks = min((turn_of(log, log.end.index + 1), log.name) for log in manifest.logs)
        if oldest <= newest:
            yield f"is not of one point: {has} has turn {newest}, and {lacks} lacks turn {oldest}"
        elif oldest <= begun_turn:
            yield f"is not of one point: {lacks} lacks what showed before the command began"

    def _check_log(self, backup: Backup, log: SavedLog) -> Iterator[str]:
        known = self._logs[log.log_id]
        if log.end.index > known.last or known.links[log.end.index][1] != log.end.chain:
            yield "it ends with a frame that was never committed"
            return
        committed, saved = known.slice(1, log.end.index), b"".join(backup.frames(log))
        true_state, state = _state_index(log, committed), state_of(log.name)
        loader = state.loader()
        for data in backup.slices(log):
            loader.add(data)
        loader.finish()
        _state_index(log, saved, state, backup.package(log).state_index)
        if content_of(state) != content_of(true_state):
            yield "its state is not that of its frames"
        if log.log_id == METADATA_LOG or state.state_machine is not None:
            return
        if max(log.begin.offset, _log_start(saved)) != _log_start(committed):
            yield f"it does not start at offset {_log_start(committed)}"
        if log.log_id in self.tables:
            end = true_state.producers.last_stable_offset(log.end.offset)
            table = table_of([saved], state.producers.aborted, end)
            true_table = table_of([committed], aborted_in([committed]), end)
            for key in sorted({key or b"" for key, _ in table.items() ^ true_table.items()}):
                yield f"its table has {key!r} at {table.get(key)}, not at {true_table.get(key)}"


def _state_index(
    log: SavedLog, frames: bytes, state: PartitionState | None = None, loaded: int = 0
) -> PartitionState:
    """Apply the frames after the index `loaded`, as a replica does. Raises `Corruption`."""
    state = state or state_of(log.name)
    time = LogClock(MachineClock(read_wall_ms=lambda: 0, steady_ms=lambda: 0))
    home = LogDirectory(log.log_id, new_disk(), "/", SMALL_STORE, HandleCache(1))
    applier = Applier(PartitionLog(home, TailCache(0)), state, time, has_checkpoints=True)
    for position, header in iter_frames(frames):
        if header.index > loaded:
            applier.apply(Framed(header, frames[position : position + header.size]))
    return state


def _log_start(frames: bytes) -> int:
    starts = (
        read_log_start(frames[position : position + header.size])
        for position, header in iter_frames(frames)
        if header.kind is FrameKind.LOG_START
    )
    return max(starts, default=0)
