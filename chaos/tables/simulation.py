"""Runs a trial with SQLite on simulated nodes, and kills workers, the connector and nodes.

With `changes`, it also deploys new revisions, resets the application and lets the feed expire. The
kills then come during the rebuilds that follow.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from chaos.application.cluster import Cluster
from chaos.tables.trial import FEED, Trial

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

ROLES: Final = ("connector", "worker", "worker")
CHANGES: Final = ("deploy", "deploy", "reset", "expire", "expire and reset")


class _Program:
    def __init__(self, cluster: Cluster, trial: Trial, role: str) -> None:
        self._cluster, self._trial, self._role = cluster, trial, role
        self.start()

    def start(self) -> None:
        self._program = self._cluster.world.program(self._role)
        self._task = self._program.start(self._trial.serve(self._role, self._cluster.bootstrap))

    def check(self) -> None:
        if self._task.done():
            self._task.result()

    def kill(self) -> None:
        self.check()
        self._program.kill()

    def restart(self) -> None:
        self.kill()
        self.start()


def _extend_feed(cluster: Cluster, trial: Trial) -> None:
    """Write until the feed has grown, since only the expiry of unread records causes a rebuild.

    A write may be rolled back, and the connector may be waiting for its lease.
    """

    def length() -> int:
        return sum(at.high_watermark for at in cluster.run(cluster.engine.offsets(FEED)).values())

    def has_grown() -> bool:
        trial.write()
        return length() > before

    before = length()
    cluster.until("the feed has unread records", has_grown)


def _change(what: str, cluster: Cluster, trial: Trial, workers: list[_Program]) -> None:
    """Make a change while the database is written to."""
    rng, trial.workers = trial.rng, []
    if what == "deploy":
        trial.revision += 1
        for worker in workers:  # one after the other
            trial.write()
            cluster.sleep(rng.uniform(0, 0.5))
            worker.restart()
        return
    for worker in workers:
        worker.kill()
    for _ in range(3):
        trial.write()
        cluster.sleep(0.2)
    if "expire" in what:
        _extend_feed(cluster, trial)
        cluster.run(trial.expire(cluster.engine))
    if "reset" in what:
        cluster.run(trial.reset(cluster.engine))
    for worker in workers:
        worker.start()


def simulate(
    seed: int,
    directory: Path,
    *,
    partitions: int = 1,
    nodes: int = 3,
    changes: Sequence[str] = (),
    in_sql: bool = False,
) -> None:
    """Raise `AssertionError` if a result is wrong. changes: some of `CHANGES`, in any order."""
    trial = Trial(f"sqlite:{directory}/shop.db", seed, directory, partitions, in_sql=in_sql)
    cluster = Cluster()

    def differences() -> list[str]:
        for program in programs:
            program.check()
        return cluster.run(trial.differences(cluster.engine))

    with cluster.running(seed, nodes):
        cluster.run(trial.prepare(cluster.engine))
        programs, rng = [_Program(cluster, trial, role) for role in ROLES], trial.rng
        victims = rng.sample([*programs, None], len(programs) + 1)
        rounds = [(rng.choice(victims), what) for what in ("", *rng.sample(changes, len(changes)))]
        for victim, what in rounds if changes else [(victim, "") for victim in victims]:
            if what:
                _change(what, cluster, trial, programs[1:])
                cluster.until("a rebuild has begun", trial.is_rebuilding, every_s=0.005)
            moment = rng.randrange(3) if what else 8
            for count in range(12):
                trial.write()
                cluster.sleep(rng.uniform(0, 0.02 if what and count <= moment else 0.1))
                if count == moment and victim:
                    victim.restart()
                elif count == moment:
                    (node := rng.choice(cluster.nodes)).lose_power()
                    cluster.sleep(0.5)
                    node.start()
            with suppress(TimeoutError):
                cluster.until("all is equal", lambda: not differences(), every_s=1)
            assert not differences(), differences()
