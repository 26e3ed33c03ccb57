"""One run: a cluster of the old release, clients of both releases, and one restart after another.

The idea: it uses an operator's commands, and makes the same checks before the next restart.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.errors import UnsupportedVersion
from aegis_cluster.node.directory.identity import read_identity
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk
from chaos.rolling.checks import GAP_MAX_S, Rolled, judge_all
from chaos.rolling.client_load import Stage
from chaos.rolling.cluster import RollingCluster, started
from chaos.rolling.handshake import answer_to, greeting_of
from chaos.rolling.programs import TODAY, CommandFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from chaos.processes.checks import Judgement
    from chaos.rolling.programs import Program
    from chaos.rolling.schedule import Turn


@dataclass(frozen=True, slots=True)
class Run:
    """Carries out a schedule in a new directory. notify: called with a line about each step.

    gap_max_s: the time limit for a write, even during restarts. keys: all links are encrypted.
    """

    seed: int
    turns: Sequence[Turn]
    old: Program
    directory: Path
    notify: Callable[[str], None]
    pause_s: float = 0.1
    gap_max_s: float = GAP_MAX_S
    keys: bool = False

    def run(self) -> tuple[Rolled, list[Judgement]]:
        """Run everything; return what was seen and the results of the checks."""
        self.directory.mkdir(parents=True)
        programs = {"client-a": self.old, "client-b": TODAY}
        with started(self.directory, self.old, self.keys) as cluster:
            stage = Stage(cluster, self.seed, self.notify)
            with stage.loaded(programs, self.pause_s, self.gap_max_s):
                _Operator(self, cluster, stage).upgrade()
        return judge_all(self.directory)


class _Operator:
    """Restarts the nodes of a run."""

    def __init__(self, run: Run, cluster: RollingCluster, stage: Stage) -> None:
        self._run, self._cluster, self._stage = run, cluster, stage

    def upgrade(self) -> None:
        """Take all turns, and finalize the cluster if all nodes run today's program then."""
        for turn in self._run.turns:
            self._take(turn)
        if all(runs == TODAY.version for runs in self._cluster.versions().values()):
            self._finalize()

    def _take(self, turn: Turn) -> None:
        """Restart one node, and wait until the next one may be restarted."""
        program = TODAY if turn.is_new else self._run.old
        time.sleep(turn.pause_s)
        end = "killed" if turn.killed else "stopped"
        what = f"{turn.node} {end}, started with {program.version}"
        self._stage.begin(what)
        if turn.killed:
            self._cluster.kill(turn.node)
        missing = []
        try:
            self._cluster.restart(turn.node, program)
        except CommandFailed as error:
            missing = [str(error)]
        runs = self._cluster.versions().get(turn.node)
        if missing or not program.is_reported_as(runs):
            self._stage.not_healed(f"{what}, runs {runs}: {', '.join(missing)}")

    def _finalize(self) -> None:
        """Finalize the cluster, and check that it refuses nodes with the old program from then
        on."""
        self._stage.begin("the cluster is finalized")
        TODAY.aegis(self._run.directory, "cluster", "finalize")
        self._greet()
        name = self._run.turns[-1].node
        self._stage.begin(f"{name} is started with {self._run.old.version}, which must be refused")
        try:
            self._cluster.restart(name, self._run.old)
        except CommandFailed as refusal:
            self._stage.notify(str(refusal).strip().splitlines()[-1])
        else:
            self._stage.not_healed(
                f"{name} runs {self._run.old.version} in a cluster that is finalized"
            )
        self._stage.begin(f"{name} is started with {TODAY.version} again")
        self._cluster.restart(name, TODAY)

    def _greet(self) -> None:
        """Greet as nodes of two incompatible releases, the previous one and a later one, and check
        that both are refused."""
        first, other, *_ = self._cluster.nodes.values()
        identity = read_identity(ReadOnlyDisk(), str(first.config.data))
        assert identity is not None
        previous = versions.FIRST, versions.PREVIOUS, self._run.old.version
        for oldest, newest, program in (previous, (98, 99, "9.9.0")):
            fields = greeting_of(identity.cluster_id, other.config.node_id, oldest, newest, program)
            answer = answer_to(first, fields, by=other.name)
            if isinstance(answer, UnsupportedVersion):
                self._stage.notify(f"{program} is told: {answer}")
            else:
                self._stage.not_healed(f"a node of {program} is not refused: {answer}")
