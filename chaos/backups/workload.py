"""Commands that take and remove backups all the time, and are disturbed at any of their steps.

A step is a request to a shard, or a change of the archive.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.backup import create, cut, log_copy, presence
from aegis_cluster.backup import remove as removal
from aegis_cluster.backup.cut import ask_shard
from aegis_cluster.backup.manifest import CHUNKS, MANIFESTS
from aegis_cluster.backup.reader import backup_names, read_manifest
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.broker.maintenance import backups
from aegis_cluster.errors import Refused, TopicNotFound
from aegis_cluster.testing.load import tables
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.wire.messages.backups import CutLogs, HoldLogs, ReadFrames

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.wire.protocol import Reply
    from chaos.backups.checker import BackupWatch

PRUNER: Final = "pruner"
PIN_MS: Final = 1_000
"""Shorter than some pauses, as is the time after which a command counts as dead."""


class Backups(Workload):
    """Two commands that take backups into one archive, and one that prunes it."""

    nodes: Sequence[SimulatedNode]
    watch: BackupWatch
    fail_cluster: Callable[[], None]
    """The simulation sets these."""
    fault_kinds: tuple[str, ...] = ("kill", "close", "pause", "pause")
    fault_every_us = 3 * SECOND
    passing = (Refused,)
    takers = 2
    rests_s: tuple[float, ...] = (0.05, 0.4, 2.5)
    """Between two backups of one command."""
    lates_s: tuple[float, ...] = (*[0.0] * 8, 0.03, 0.1)
    """By how much the requests of a cut are late."""
    disturbed: Mapping[object, float] = {HoldLogs: 0.04, CutLogs: 0.04}
    """The share of steps at which something fails, by kind of request, folder, or `PRUNER`."""
    disturbed_otherwise = 0.01
    cluster_share = 0.4
    """In so many of these it is the cluster, and not the command."""

    async def prepare(self, engine: StreamingEngine) -> None:
        self.archive = MemoryArchive()
        self.archive.before_change = self._before_change
        self.counts["backups"] = 0

    @property
    def knobs(self) -> Sequence[tuple[Any, str, object]]:  # type: ignore[override]
        return (
            (backups, "PIN_MS", PIN_MS),
            (backups, "FRAMES_BYTES", 1_500),
            (log_copy, "RUN_BYTES", 500),
            (cut, "RENEW_S", 0.3),
            (presence, "RENEW_S", 0.3),
            (presence, "DEAD_S", 1.0),
            (removal, "BATCH_FILES", 2),
            (cut, "ask_shard", self._ask_shard),
            (create, "ask_shard", self._ask_shard),
        )

    def begin(self) -> None:
        for number in range(self.takers):
            self.keep(f"backup-{number}", self._take_again)
        self.keep_running(PRUNER, self._prune_again)

    async def _take_again(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.choice(self.rests_s))
            await self._take(engine)

    async def _take(self, engine: StreamingEngine) -> None:
        begun_turn = self.watch.turn
        manifest = await create.create_backup(engine.cluster, self.archive, timeout_s=10)
        if manifest.name in backup_names(self.archive):
            self.watch.violations += self.watch.check(self.archive, manifest.name, begun_turn)
            self.counts["backups"] += 1

    async def _prune_again(self) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() * 2)
            await self._prune()

    async def _prune(self) -> None:
        await removal.remove(self.archive, lambda archive: removal.plan_prune(archive, keep=1))

    # ---- steps

    async def _ask_shard(self, *arguments: Any) -> Reply:
        self._step(type(arguments[2]))
        if isinstance(arguments[2], HoldLogs | CutLogs) and not self.have_faults_ended:
            await asyncio.sleep(self.rng.choice(self.lates_s))
        return await ask_shard(*arguments)

    def _before_change(self, name: str) -> None:
        self._step(self._running if self._running == PRUNER else name.partition("/")[0])
        if name.startswith(CHUNKS) and self._running == PRUNER:
            for other in backup_names(self.archive):
                if any(chunk.path == name for chunk in read_manifest(self.archive, other).chunks()):
                    self.watch.violations.append(f"backup {other} loses its file {name}")

    def _step(self, kind: object) -> None:
        if self.rng.random() < self.disturbed.get(kind, self.disturbed_otherwise):
            self._scheduler.after(self.rng.choice((0, MS // 4)), self._strike, self._running)

    @property
    def _running(self) -> str:
        """The name of the program that calls this."""
        return getattr(self._programs.surroundings.process, "name", "")

    def _strike(self, name: str) -> None:
        if not self.have_faults_ended and name in self.running_programs:
            if self.rng.random() >= self.cluster_share:
                self.disturb(name)
            else:
                self.fail_cluster()

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
        await self._take(engine)
        await self._prune()
        (name,) = backup_names(self.archive)
        if damage := verify_backups(self.archive)[name]:
            self.report_violation(f"the last backup is damaged: {damage}")
        needed = {chunk.path for chunk in read_manifest(self.archive, name).chunks()}
        for path in sorted(self.archive.files.keys() - needed - {f"{MANIFESTS}/{name}"}):
            self.report_violation(f"{path} stays for ever")
        await self.until(
            lambda: not any(shard.env.is_pinned for n in self.nodes for shard in n.running())
        )


class SlowCuts(Backups):
    """Many backups, whose holds and cuts reach the shards at very different times."""

    takers = 1
    rests_s = (0.02,)
    lates_s = (0.0, 0.0, 0.05, 0.1, 0.15, 0.5)
    fault_kinds = ()
    disturbed: Mapping[object, float] = {}
    disturbed_otherwise = 0.0


class SlowCopies(Backups):
    """Few backups, so that compaction gets far between two. Some stall after their cut."""

    takers = 1
    rests_s = (0.3, 0.7, 2.5)
    lates_s = (0.0,)
    fault_kinds = ()
    longer_us = 2 * SECOND
    disturbed: Mapping[object, float] = {}
    disturbed_otherwise = 0.0
    _pauses = False

    async def _take(self, engine: StreamingEngine) -> None:
        self._pauses, self._engine = self.rng.random() < 0.5, engine
        await super()._take(engine)

    async def _ask_shard(self, *arguments: Any) -> Reply:
        if isinstance(arguments[2], HoldLogs) and self._pauses:
            with suppress(TopicNotFound):  # no gap will cover the end of the cut, and betray it
                await self._engine.publish(tables.TOPIC, "stays", key=f"cut-{self.now_us}")
        if isinstance(arguments[2], ReadFrames) and self._pauses:
            await asyncio.sleep(1.5)
            self._pauses = False
        return await super()._ask_shard(*arguments)


class Killed(Backups):
    """Commands that are killed often."""

    rests_s = (0.05,)
    fault_kinds = ("kill",)
    disturbed_otherwise, cluster_share = 0.03, 0.0
