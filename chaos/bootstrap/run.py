"""One seed: empty nodes form a cluster under faults, and then their disks go back in time.

First the nodes start in any order, while several `aegis cluster init` run and die. Disks are lost,
mostly right after a step of the bootstrap, and nodes and commands stand still. Then, under load, a
disk gets an older copy back, also while the only other replica with the newest records is down.

The rules it protects: the disks never hold two clusters, none is founded unasked, and no
acknowledged write is lost.
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from aegis_cluster.client.admin.status import client_for, cluster_status
from aegis_cluster.client.connection.cluster import addresses_of
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_VOTERS
from aegis_cluster.node.bootstrap.initializing import initialize
from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.node import bootstrap_of
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.testing.simulator.watch import ReplicaWatch
from chaos.bootstrap.node import FormingNode

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from aegis_cluster.node.bootstrap.empty_node import ClusterEntry
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import DiskCopy, SimulatedNode
    from aegis_cluster.testing.simulator.program import Program

FAULTS: Final = {"kill": 3, "power": 2, "cut_node": 1, "reset": 1, "kill_shard": 1, "wipe": 1}
FAULTS_US: Final = 4 * SECOND
"""How long the bootstrap is disturbed."""
STEP_US: Final = 30 * SECOND
SEEN_US: Final = 3 * SECOND
"""Within this time, linked nodes store that they have seen more of a disk."""
ROLLBACKS: Final = 2


class Stuck(Exception):
    """A step has not ended in time."""


class Forming(Simulation):
    """One run.

    rollbacks: how often a disk goes back.
    nodes: their number; by default, the seed chooses.
    """

    node_kind = FormingNode

    def __init__(self, seed: int, rollbacks: int = ROLLBACKS, nodes: int = 0) -> None:
        self._chance = rng = random.Random(f"founding {seed}")
        plan = Plan(
            nodes=nodes or rng.choice((3, 3, 3, 5)),
            shards=rng.choice((1, 1, 2)),
            partitions=2,
            producers=1,
            write_every_us=200 * MS,
            faults=dict(FAULTS),
            fault_every_us=800 * MS,
        )
        super().__init__(seed, plan)
        self._forming = cast("list[FormingNode]", self.nodes)
        for node in self._forming:
            node.programs = self.programs
            node.on_entry, node.on_roll_call = self._entered, self._step_taken
        self._rollbacks = rollbacks
        self._has_faults = True
        self._inits: dict[Program, asyncio.Task[None]] = {}
        self._was_asked = False
        self._first: ClusterEntry | None = None
        """The entry of the node that has founded the newest cluster."""
        self._copies: dict[int, list[DiskCopy]] = {node.number: [] for node in self.nodes}

    def _run(self) -> None:
        try:
            self._found_under_faults()
            self._finish_bootstrap()
            if not self._rollbacks:
                return
            self.bootstrap()
            self.begin_load()
            for _ in range(self._rollbacks):
                self.adversary.begin()
                self._pass(self._chance.randrange(2 * SECOND))
                self.adversary.heal()
                self._roll_back()
        except Stuck as stuck:
            self._stuck(str(stuck))
        else:
            self.heal()

    def _pass(self, time_us: int) -> None:
        self.scheduler.run(self.scheduler.now_us + time_us, self._is_broken)

    def _until(self, what: str, done: Callable[[], bool]) -> None:
        if not self._wait(self.scheduler.now_us + STEP_US, done):
            raise Stuck(what)

    def _note(self, act: str) -> None:
        self.adversary.acts.append(f"{self.scheduler.now_us} {act}")

    # ---- the bootstrap

    def _found_under_faults(self) -> None:
        rng, after = self._chance, self.scheduler.after
        for node in self.nodes:
            node.restart_after_us = lambda: rng.choice((MS, MS, 50 * MS, 600 * MS))
            after(rng.randrange(FAULTS_US // 4), node.start)
        for _ in range(rng.randint(1, 5)):
            after(rng.randrange(FAULTS_US // 2), self._init)
        for _ in range(rng.randint(0, 3)):
            after(rng.randrange(FAULTS_US), self._strike, rng.choice(self.nodes))
        self._pass(FAULTS_US)
        self._has_faults = False

    def _init(self) -> None:
        async def command() -> None:
            bootstrap = bootstrap_of([self._chance.choice(self.nodes)])
            with suppress(AegisError):
                async with client_for(bootstrap, 5) as (client, deadline):
                    await initialize(client, addresses_of(bootstrap), deadline, lambda _: None)

        program = self.programs.new("init")
        self._inits[program] = program.start(command())
        self._was_asked = True

    def _step_taken(self, node: FormingNode, chance: float = 0.06) -> None:
        rng = self._chance
        while self._has_faults and rng.random() < chance:
            victim = rng.choice((node, rng.choice(self.nodes)))
            self.scheduler.after(rng.choice((0, 200, 5 * MS, 200 * MS)), self._strike, victim)

    def _strike(self, node: FormingNode) -> None:
        if not self._has_faults:
            return
        rng = self._chance
        fault = rng.choice(("wipe", "wipe", "kill", "power", "pause", "command"))
        self._note(f"{fault} at node {node.number}")
        if fault == "wipe":
            node.wipe()
        elif fault == "kill":
            node.kill()
        elif fault == "power":
            node.lose_power()
        elif fault == "pause":
            node.pause()
            self.scheduler.after(rng.randrange(SECOND), node.resume)
        elif self._inits:
            program = rng.choice(list(self._inits))
            program.pause()
            self.scheduler.after(rng.randrange(SECOND), rng.choice((program.resume, program.kill)))

    def _entered(self, node: FormingNode, entry: ClusterEntry) -> None:
        self._note(f"node {node.number} enters cluster {entry.cluster_id}")
        if len(ids := self._cluster_ids()) > 1:
            self.watch.violations.append(f"there is a second cluster: {' and '.join(sorted(ids))}")
        elif self._first is None or self._first.cluster_id != entry.cluster_id:
            self._first = entry
            violations = self.watch.violations
            self.watch = ReplicaWatch(lambda: self.scheduler.now_us // MS)
            self.watch.violations = violations
            if not self._was_asked:
                violations.append(f"cluster {entry.cluster_id} was founded unasked")
        self._copies[node.number] = [node.copy_disk()]
        self._step_taken(node, chance=0.3)

    def _cluster_ids(self) -> set[str]:
        return {identity.cluster_id for node in self._forming if (identity := node.identity)}

    def _finish_bootstrap(self) -> None:
        """Do as the manual says. A cluster that has lost most initial members at once is begun
        anew."""
        self._pass(SECOND)
        for node in self.nodes:
            node.start()
        if not self._cluster_ids():
            self._init()
            self._until("the last init does not end", list(self._inits.values())[-1].done)
        if self._wait(self.scheduler.now_us + STEP_US // 3, self._is_formed):
            return
        if self._cluster_ids() and not self._has_lost_most_voters():
            raise Stuck("the nodes do not form their cluster")
        for program in self._inits:
            program.kill()
        self._pass(SECOND)
        self._was_asked = False
        self._note("all disks are emptied")
        for node in self.nodes:
            node.wipe()
        self._pass(2 * SECOND)
        self._init()
        self._until("empty nodes do not form a cluster", self._is_formed)

    def _has_lost_most_voters(self) -> bool:
        assert self._first is not None
        present = {identity.member for node in self._forming if (identity := node.identity)}
        voters = [initial_member.member for initial_member in self._first.nodes[:METADATA_VOTERS]]
        return sum(voter not in present for voter in voters) > 1

    def _is_formed(self) -> bool:
        controller = self.operations.controller()
        if controller is None or any(node.empty_node or not node.up for node in self._forming):
            return False
        registered = {info.member for info in controller.table.hosting_nodes()}
        return registered == {node.member for node in self.nodes} and self.operations.is_whole()

    # ---- disks that go back

    def _roll_back(self) -> None:
        rng = self._chance
        self._until_ready()
        replicas = self.operations.members(rng.choice(self.topic.log_ids))
        holders = [self.nodes[partition.replica.me.node - 1] for partition in replicas]
        victim, ahead, behind = rng.sample(holders, 3)
        copies = self._copies[victim.number]
        copies.append(victim.copy_disk())
        if rng.random() < 0.5:
            victim.kill("it runs again after the copy")
        self._pass(SEEN_US)
        self._restore(victim, copies, away=[] if rng.random() < 0.25 else [behind, ahead])

    def _restore(
        self, victim: SimulatedNode, copies: list[DiskCopy], away: list[SimulatedNode]
    ) -> None:
        """Start a node from one of these copies.

        away: nodes that are down meanwhile. The first leaves earlier, and returns earlier.
        """
        rng = self._chance
        behind = away[0] if away else None
        for node in away:
            node.held_down = True
            node.lose_power("it is away while a disk goes back")
            self._pass(2 * SECOND if node is behind else 0)
        self._note(f"the disk of node {victim.number} goes back")
        victim.restore(rng.choice(copies))
        self.watch.forget(victim)
        for node in (victim, *away):
            self._bring_back(node)
            self._pass(3 * SECOND if node is behind else rng.randrange(200 * MS))
        self._until_ready()

    def _bring_back(self, node: SimulatedNode) -> None:
        node.held_down = False
        node.start()

    def _until_ready(self) -> None:
        """Wait as an operator does, and check that the verdict is true."""

        async def is_ready() -> bool:
            with suppress(AegisError):
                return not (await cluster_status(bootstrap_of(self.nodes), 3))["not_ready"]
            return False

        deadline_us = self.scheduler.now_us + STEP_US
        while self.scheduler.now_us < deadline_us and not self._is_broken():
            task = self.programs.new("status").start(is_ready())
            if self._wait(deadline_us, task.done) and task.result():
                if lacking := self._without_vote():
                    self.watch.violations.append(f"status says ready, and {lacking}")
                self._until("the members do not settle", self._is_formed)
                return
            self._pass(300 * MS)
        raise Stuck("the cluster does not become ready")

    def _without_vote(self) -> str:
        for log_id in self.topic.log_ids:
            leader = self.operations.leader(log_id)
            present = {node.member for node in self.nodes}
            if leader is not None and len(present.intersection(leader.replica.voters)) < 3:
                return f"log {log_id} has fewer than three voters whose disks exist"
        return ""


def run_seed(seed: int, rollbacks: int = ROLLBACKS) -> Report:
    """Run one seed to its end."""
    return Forming(seed, rollbacks).run()
