"""One run: three nodes become five and three again, twice, with a backup in the middle.

The idea: it uses an operator's commands, and the clients keep the addresses of the first three
nodes, of which none is left in the end. The backup is restored, and the same work goes on there.
"""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from chaos.processes.recording import TOPIC, now_us
from chaos.processes.run import HEAL_S, write_verdicts
from chaos.resizing import checks
from chaos.resizing.checks import Restored
from chaos.resizing.feed import DATABASE, SourceDatabase
from chaos.rolling.checks import GAP_MAX_S, judge_all, read
from chaos.rolling.client_load import Stage
from chaos.rolling.cluster import started
from chaos.rolling.programs import TODAY

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from chaos.processes.checks import Judgement
    from chaos.rolling.checks import Rolled
    from chaos.rolling.cluster import RollingCluster

ADDED: Final = 2
"""The number of nodes that come, and then go, in each half of a run."""
BACKUPS: Final = "backups"
WAIT: Final = ("--wait", "--timeout", "5m")


@dataclass(frozen=True, slots=True)
class Run:
    """Carries out a run in a new directory. notify: called with a line about each step.

    gap_max_s: the time limit for a write. sizes: those of the clusters made from the backup.
    is_short: only one node is replaced, before the backup.
    """

    seed: int
    directory: Path
    notify: Callable[[str], None]
    pause_s: float = 0.1
    gap_max_s: float = GAP_MAX_S
    keys: bool = True
    sizes: Sequence[int] = (1, 3)
    is_short: bool = False

    def run(self) -> tuple[Rolled, list[Judgement]]:
        """Run everything; return what was seen and the results of the checks."""
        self.directory.mkdir(parents=True)
        with started(self.directory, TODAY, self.keys, later=2 * ADDED) as cluster:
            taken_us = self._resize(cluster)
        original, judgements = judge_all(self.directory)
        for size in self.sizes:
            restored = Restored(original, self._restore(size), *taken_us)
            judgements += checks.judge(restored, f"restored on {size}")
        write_verdicts(self.directory, judgements)
        return original, judgements

    def _resize(self, cluster: RollingCluster) -> tuple[int, int]:
        """Returns the times at which the backup began and ended."""
        stage, shop = Stage(cluster, self.seed, self.notify), SourceDatabase(self.directory)
        rng = random.Random(self.seed)
        first = rng.sample(list(cluster.nodes), len(cluster.nodes))
        count = 1 if self.is_short else ADDED
        with stage.loaded({"client-a": TODAY, "client-b": TODAY}, self.pause_s, self.gap_max_s):
            with shop.captured(cluster.bootstrap):
                self._grow(cluster, stage, count)
                self._shrink(cluster, stage, first[:count])
            taken_us = self._back_up(cluster, stage, shop)
            if not self.is_short:
                with shop.captured(cluster.bootstrap):
                    self._grow(cluster, stage, ADDED)
                    newer = rng.choice([name for name in cluster.nodes if name not in first])
                    self._shrink(cluster, stage, [first[-1], newer])
            if left := cluster.nodes.keys() & set(first[:1] if self.is_short else first):
                stage.not_healed(f"of the first nodes, {', '.join(sorted(left))} is left")
            self._check_end(cluster, stage, shop)
        return taken_us

    def _grow(self, cluster: RollingCluster, stage: Stage, count: int) -> None:
        for _ in range(count):
            stage.begin(f"a node is added to {', '.join(cluster.nodes)}")
            cluster.aegis("node", "add", *WAIT)

    def _shrink(self, cluster: RollingCluster, stage: Stage, names: Sequence[str]) -> None:
        for name in names:
            stage.begin(f"{name} is decommissioned")
            cluster.aegis("node", "decommission", name, *WAIT)

    def _back_up(
        self, cluster: RollingCluster, stage: Stage, shop: SourceDatabase
    ) -> tuple[int, int]:
        """No connector runs, so the copy of the database has all changes after the feed's end."""
        stage.begin("a backup is taken")
        shop.sell()
        began_us = now_us()
        cluster.aegis("backup", "create", BACKUPS)
        ended_us = now_us()
        cluster.aegis("backup", "verify", BACKUPS)
        shop.sell()
        shop.copy_to(self.directory / f"copy-of-{DATABASE}")
        return began_us, ended_us

    def _restore(self, size: int) -> Rolled:
        """Make a cluster of this size from the backup, and let new clients work on it."""
        self.notify(f"the backup is restored on a cluster of {size}")
        directory = self.directory / f"restored-on-{size}"
        directory.mkdir()
        with started(directory, TODAY, self.keys, size, backup=self.directory / BACKUPS) as cluster:
            shutil.copy(self.directory / f"copy-of-{DATABASE}", directory / DATABASE)
            stage = Stage(cluster, self.seed, self.notify)
            with stage.loaded({"client-c": TODAY}, self.pause_s, self.gap_max_s):
                self._check_end(cluster, stage, SourceDatabase(directory))
        return read(directory)

    def _check_end(self, cluster: RollingCluster, stage: Stage, shop: SourceDatabase) -> None:
        for problem in cluster.wait_whole(TOPIC, seconds=HEAL_S, notify=stage.notify):
            stage.not_healed(problem)
        try:
            numbers, last = shop.numbers_in_feed(cluster.bootstrap)
        except (AegisError, TimeoutError) as error:
            stage.not_healed(f"the feed does not go on: {error!r}")
        else:
            stage.notes.note("feed", numbers=numbers, last=last)
