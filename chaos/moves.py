"""Simulated runs in which nodes are drained, rebalanced and decommissioned while everything fails.

The idea: besides the faults of a plan, a node is killed just when a step is taken: the controller
when it has appended a command, a leader or its new member when the members have changed. Commands
are killed, too. Once an act is acknowledged, nobody asks for it again, and a removed node is
destroyed at once.

The rule it protects: every acknowledged act ends, and no node is removed while a log needs it.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.admin import moves
from aegis_cluster.client.admin.status import client_for
from aegis_cluster.cluster import moves as decisions
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_LOG, NodeId
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.node import bootstrap_of
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.wire.messages.moves import Assignment, ChangeNode, Reassign, Rebalance
from chaos.scenarios import scenario

if TYPE_CHECKING:
    from aegis_cluster.broker.shard import Shard
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.testing.load.clients import LoadTopic
    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.process import SimulatedProcess
    from aegis_cluster.wire.messages.base import Request

FAULTS: Final = {"kill": 2, "power": 1, "cut_node": 1, "cut_leader": 1, "pause": 1}
KILLED_STEPS: Final = 0.08
"""The share of steps at which a node is killed."""
DONE_US: Final = 45 * SECOND


def plan_of(seed: int) -> Plan:
    rng = random.Random(f"plan of moves {seed}")
    plan = scenario(seed, FAULTS, nodes=5)
    plan.partitions, plan.producers, plan.write_every_us = rng.choice((2, 4)), 1, 100 * MS
    plan.safety_us, plan.fault_every_us, plan.down_after_heal = 8 * SECOND, 1_500 * MS, 0
    return plan


class Moving(Simulation):
    """Two of five nodes leave. In one run of four, one of them is dead by then."""

    def __init__(self, seed: int, plan: Plan | None = None) -> None:
        super().__init__(seed, plan or plan_of(seed))
        self._chance = rng = random.Random(f"moves {seed}")
        *self._leaving, self._drained = rng.sample(self.nodes, 3)
        self._is_one_dead = rng.random() < 0.25
        self._replicas = 3 if self._is_one_dead else rng.choice((1, 2, 3, 3))
        self._steps: dict[tuple[int, int], object] = {}
        self._removed: set[NodeId] = set()
        self._operator: asyncio.Task[None] | None = None

    def run(self) -> Report:
        with patched([(decisions, "RECEIVED_AT_ONCE", self._chance.choice((1, 50)))]):
            return super().run()

    def _make_topic(self, topic: LoadTopic, **wanted: Any) -> None:
        super()._make_topic(topic, replication_factor=self._replicas, **wanted)

    def begin_load(self) -> None:
        super().begin_load()
        self._operator = self.programs.new("operator").start(self._operate())

    # ---- the operator

    async def _operate(self) -> None:
        rng, (first, second) = self._chance, self._leaving
        await asyncio.sleep(rng.random())
        if self._is_one_dead:
            first.destroy("it is lost")
        elif rng.random() < 0.5:
            nodes = [node.member.node for node in rng.sample(self.nodes, self._replicas)]
            await self._order(Reassign([Assignment(self.topic.name, 0, nodes)]))
        await self._order(ChangeNode(first.name, "decommission", rate=rng.choice((0, 20_000))))
        if rng.random() < 0.5:
            await self._order(Rebalance())
        if rng.random() < 0.5:
            await self._order(ChangeNode(second.name, "decommission"))
            await asyncio.sleep(rng.random())
            with suppress(AegisError):  # it may be too late
                await self._ask(ChangeNode(second.name, "recommission"))
            await asyncio.sleep(rng.random())
        await self._order(ChangeNode(second.name, "decommission"))
        await self._order(ChangeNode(self._drained.name, "drain"))

    async def _order(self, request: Request[Any]) -> None:
        """Run a command until it succeeds. Half of the tries are cut short."""
        while True:
            with suppress(AegisError, TimeoutError):
                async with asyncio.timeout(self._chance.choice((self._chance.random() / 50, None))):
                    await self._ask(request)
                    return
            await asyncio.sleep(0.1)

    async def _ask(self, request: Request[Any]) -> None:
        async with client_for(bootstrap_of(self.nodes), 10) as (cluster, deadline):
            await moves.ask(cluster, request, deadline)

    # ---- each turn of a shard

    def check_turn(self, node: SimulatedNode, process: SimulatedProcess) -> None:
        super().check_turn(node, process)
        shard = process.shard
        if shard is None:
            return
        for removed in sorted(shard.table.removed.keys() - self._removed):
            self._removed.add(removed)
            self._check_removal(removed, shard.table)
            self.scheduler.after(0, self.nodes[removed - 1].destroy, "it was removed")
        if self._writing and shard.table.is_moving:
            self._kill_at_steps(node, shard)

    def _check_removal(self, node: NodeId, table: MetadataTable) -> None:
        for log_id in (METADATA_LOG, *table.logs()):
            committed = self.watch.committed_members(log_id)
            first = (
                table.initial_members_of(log_id) if log_id else [n.member for n in self.nodes[:3]]
            )
            if any(member.node == node for member in committed or first):
                self.watch.violations.append(f"node {node} was removed, and log {log_id} has it")

    def _kill_at_steps(self, node: SimulatedNode, shard: Shard) -> None:
        rng = self._chance
        for log_id, partition in shard.manager.partitions.items():
            replica, key = partition.replica, (node.number, log_id)
            step = replica.log.last_index if log_id == METADATA_LOG else replica.membership
            is_new, self._steps[key] = self._steps.get(key, step) != step, step
            if is_new and partition.leads and rng.random() < KILLED_STEPS:
                other = self.nodes[rng.choice(replica.membership.members).node - 1]
                victim = rng.choice((node, node, other))
                end = rng.choice((victim.kill, victim.lose_power))
                self.scheduler.after(rng.choice((0, MS, 20 * MS)), end, f"at a step of {log_id}")

    # ---- the end

    def _read_back(self, deadline_us: int) -> None:
        """Wait for all acts, before the replicas are compared."""
        assert self._operator is not None, "the load has begun"
        if not self._wait(self.scheduler.now_us + DONE_US, lambda: not self._undone()):
            self._stuck(self._undone())
            return
        self._operator.result()
        super()._read_back(max(deadline_us, self.scheduler.now_us + self.plan.heal_us))

    def _undone(self) -> str:
        controller = self.operations.controller()
        if controller is None or self._operator is None or not self._operator.done():
            return "the operator's commands do not succeed"
        table = controller.table
        if table.removed.keys() != {node.member.node for node in self._leaving} or table.is_moving:
            return f"moves do not end: {table.states}, {table.moves}, {table.is_rebalancing}"
        if table.move_rate:
            return "the limit outlives the moves"
        for log_id, partition in self._drained.partitions():
            if partition.leads and not partition.integrity.is_alone:
                return f"the drained node leads log {log_id}"
        return ""
