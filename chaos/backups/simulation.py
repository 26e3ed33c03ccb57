"""A cluster whose other clients work as in any seed, while backups are taken."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.load.workloads import WORKLOADS
from aegis_cluster.testing.plan import add_transactions
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.network import NetworkFaults
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.backups.checker import BackupWatch
from chaos.backups.workload import Backups, Killed, SlowCopies, SlowCuts
from chaos.scenarios import COMPACTING, scenario

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.testing.load.workload import Workload
    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import SimulatedNode

FAULTS: Final = {"kill": 2, "power": 1, "step_down": 3, "cut_leader": 2, "pause": 1, "move": 2}
COMPANIONS: Final = ("tables", "transactions", "events", "subscription", "processors", "capture")
"""What the other clients do. Some always write to a topic whose records expire."""


def backup_plan(seed: int) -> Plan:
    rng = random.Random(f"backups {seed}")
    companion = COMPANIONS[seed % 8 % len(COMPANIONS)]
    plan = scenario(seed, COMPACTING, nodes=rng.choice((1, 3, 3, 3, 4)))
    plan.faults, plan.fault_every_us, plan.safety_us = dict(FAULTS), 1_500 * MS, 6 * SECOND
    plan.network = NetworkFaults(latency_us=rng.choice((200, 2_000)), jitter_us=3_000)
    plan.retention_ms, plan.write_every_us, plan.value_bytes_max = 1_000, 60 * MS, 400
    plan.pause_from_us = plan.pause_to_us = plan.lease_us = plan.down_after_heal = 0
    plan.limits = replace(plan.limits, segment_bytes=4_096)
    plan.workloads = ("backups", *([companion] if companion in WORKLOADS else []))
    plan.events = plan.passing = companion == "events"
    if rng.random() < 0.25:
        plan.faults |= {"wipe": 1, "reset": 1, "hide": 1, "disk_full": 1}
    if companion == "transactions":
        add_transactions(plan, rng)
    plan.settle()
    return plan


def slow_cuts(seed: int) -> Plan:
    """Busy partitions on three nodes, whose leaders are cut off."""
    plan = backup_plan(seed * 8)
    plan.nodes, plan.machines, plan.shards = 3, (plan.machines * 3)[:3], 1
    plan.workloads, plan.faults, plan.safety_us = ("cuts",), {"cut_leader": 1}, 3 * SECOND
    plan.partitions, plan.retention_ms, plan.value_bytes_max = 3, None, 0
    return plan


def slow_copies(seed: int) -> Plan:
    """One node with a compacted topic, and no other faults."""
    plan = backup_plan(seed * 8)
    plan.nodes, plan.machines, plan.shards = 1, plan.machines[:1], 1
    plan.workloads, plan.faults = ("copies", "tables"), {}
    plan.retention_ms, plan.write_every_us = None, SECOND
    return plan


def scavenged(seed: int) -> Plan:
    """The same with an event store."""
    return replace(slow_copies(seed), workloads=("copies",), events=True)


def killed_commands(seed: int) -> Plan:
    return replace(
        slow_copies(seed), workloads=("killed",), safety_us=2 * SECOND, heal_us=5 * SECOND
    )


class BackupSimulation(Simulation):
    workload_kinds = WORKLOADS | {
        "backups": Backups,
        "cuts": SlowCuts,
        "copies": SlowCopies,
        "killed": Killed,
    }
    watch: BackupWatch

    def _draw_plan(self) -> Plan:
        draw = {6: slow_cuts, 7: slow_copies}.get(self.seed % 8, backup_plan)
        return draw(self.seed)

    def _make_nodes(self) -> list[SimulatedNode]:
        self.watch = BackupWatch(lambda: self.scheduler.now_us // MS)
        return super()._make_nodes()

    def _new_workload(self, name: str) -> Workload:
        workload = super()._new_workload(name)
        if isinstance(workload, Backups):
            workload.nodes, workload.watch = self.nodes, self.watch
            workload.fail_cluster = self.adversary.strike
        return workload


def run_seed(seed: int, plan: Callable[[int], Plan] | None = None) -> Report:
    """Run one seed to its end."""
    return BackupSimulation(seed, plan(seed) if plan else None).run()
