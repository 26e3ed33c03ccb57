"""One run: a steady load, then the restart of a node, then a decommission, all under that load."""

from __future__ import annotations

import asyncio
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.status import shard_status
from chaos.keys import link_keys
from chaos.overload.cpu_limit import limited
from chaos.overload.writers import writing
from chaos.rolling.cluster import started
from chaos.rolling.programs import TODAY

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from chaos.rolling.cluster import RollingCluster
    from chaos.rolling.programs import Program

PHASES: Final = ("steady", "restart", "decommission")
WAIT_MAX_S: Final = 600
AWAY_S: Final = 10.0
"""The time for which the restarted node misses writes."""
PARTITION_SIZE: Final = "1GB"
"""A fast machine would write 70 GB in one phase. A node misses far less while it is away."""
SMALL: Final = "small"


@dataclass
class Run:
    """Carries out a run in a new directory. share: of one core, for each shard. steady_s: the time
    of the first phase. notify: called with the figures of each phase."""

    directory: Path
    notify: Callable[[str], None]
    share: float = 0.2
    steady_s: float = 300
    message_bytes: int = 1_000
    partitions: int = 3
    keys: bool = True
    phases: tuple[str, ...] = PHASES
    program: Program = TODAY
    problems: list[str] = field(default_factory=list)

    def run(self) -> list[str]:
        """Return the problems."""
        self.directory.mkdir(parents=True)
        with started(self.directory, self.program, self.keys, later=1) as cluster:
            cluster.aegis("topic", "create", SMALL, "--partitions", "3")
            with limited(self.directory, self.share):
                for phase in self.phases:
                    getattr(self, f"_{phase}")(cluster)
        return self.problems

    @contextmanager
    def _loaded(self, cluster: RollingCluster, phase: str) -> Iterator[None]:
        """Run the writers, with a topic for this phase alone, which spares the disk."""
        options = ("--partitions", str(self.partitions), "--max-message-size", "8MB")
        cluster.aegis("topic", "create", phase, *options, "--retention-bytes", PARTITION_SIZE)
        self.problems += cluster.wait_whole(phase, seconds=WAIT_MAX_S)
        began, stop = time.monotonic(), self.directory / "stop"
        with writing(cluster.bootstrap, (phase, SMALL), self.message_bytes, stop) as results:
            yield
        large, small = results
        seconds = time.monotonic() - began
        self.notify(
            f"{phase}: {seconds:.0f} s at {large.size / seconds / 1e6:.1f} MB/s; the small writer's"
            f" p50 is {small.percentile(0.5):.2f} s, its p99 {small.percentile(0.99):.2f} s"
        )
        self.problems += [f"{phase}: {error}" for error in (*large.errors, *small.errors)]
        cluster.aegis("topic", "delete", phase, "--yes")

    def _steady(self, cluster: RollingCluster) -> None:
        with self._loaded(cluster, "steady"):
            before = _terms(cluster)
            time.sleep(self.steady_s)
            elections = sum(term - before.get(log, term) for log, term in _terms(cluster).items())
        self.notify(f"steady: {elections} elections")
        if elections:
            self.problems.append(f"steady: {elections} elections were held")

    def _restart(self, cluster: RollingCluster) -> None:
        name = list(cluster.nodes)[-1]
        with self._loaded(cluster, "restart"):
            cluster.kill(name)
            time.sleep(AWAY_S)
            began = time.monotonic()
            self.program.aegis(self.directory, "cluster", "restart", name)
            self.problems += cluster.wait_whole("restart", seconds=WAIT_MAX_S)
            self.notify(f"restart: {name} has caught up after {time.monotonic() - began:.0f} s")

    def _decommission(self, cluster: RollingCluster) -> None:
        name, wait = next(iter(cluster.nodes)), ("--wait", "--timeout", f"{WAIT_MAX_S}s")
        cluster.aegis("node", "add", *wait)
        with self._loaded(cluster, "decommission"):
            time.sleep(AWAY_S)
            began = time.monotonic()
            cluster.aegis("node", "decommission", name, *wait)
            self.notify(f"decommission: {name} has left after {time.monotonic() - began:.0f} s")


def _terms(cluster: RollingCluster) -> dict[int, int]:
    """The highest term of each log."""
    terms: dict[int, int] = {}
    for node in cluster.nodes.values():
        status = asyncio.run(shard_status(node.config.endpoint, WAIT_MAX_S, keys=link_keys()))
        for replica in status["replicas"]:
            terms[replica["group"]] = max(replica["term"], terms.get(replica["group"], 0))
    return terms
