"""Plans that reproduce published failures; the seed decides everything else.

The idea: a scenario is a seed's plan with other faults, so the same checks apply.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.testing.plan import Plan, add_transactions, add_wrong_clocks, draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.network import NetworkFaults
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.testing.report import Report

PAUSE_KILL: Final = {"pause_kill": 1}
"""One node is paused; then another one loses its power, and only the paused one is left with it."""

PARTITION_KILL: Final = {"cut_kill": 1}
"""The same as PAUSE_KILL, with network cuts in place of pauses."""

POWER: Final = {"power": 2, "power_all": 2, "disk_crash": 1}
"""Power failures of one node, and of all at once (found in NATS 2.12.1)."""

OLD_LEADER: Final = {"cut_leader": 3, "reset": 2}
"""A leader that was replaced and does not know it yet, and clients that still use it."""

BAD_DISK: Final = {"rot": 2, "roll_back": 1, "cut_tail": 1, "kill": 1}
"""One disk damages synced data (in NATS, 49.7 % of all records were lost)."""

FAILED_SYNC: Final = {"sync_error": 2, "write_error": 1, "power": 2}
"""A failed sync, followed by a power failure that shows which data was lost (fsyncgate)."""

TORN: Final = {"power": 4, "power_all": 1}
"""The power fails while large batches are written directly to segments, so that a part is
stored."""

WIPED: Final = {"wipe": 2, "kill": 1}
"""One directory after another is lost, and its node returns as a new member."""

MOVES: Final = {"move": 3, "wipe": 1, "kill": 1, "cut_leader": 1}
"""Replicas are added, removed and moved while nodes fail (the worst failures of Redpanda)."""

FALLING_LEADERS: Final = {"cut_leader": 3, "power": 1, "step_down": 2}
"""One leader after another fails, with entries that its followers have only partly (figure 8 of the
Raft paper)."""

LEASE: Final = {"cut_leader": 1, "pause": 1}
"""A lease changes its holder during cuts and pauses, so that several clients believe that they hold
it."""

RETENTION: Final = {"cut_node": 1, "kill": 1, "step_down": 2}
"""Old records are deleted while replicas are behind the log start, and leaders change."""

CLOCKS: Final = {"wall_jump": 2, "wrong_boot": 2, "kill": 1, "step_down": 1}
"""Old records are deleted while clocks jump by days, and machines start with wrong ones. If
retention follows wall clocks, a clock that is wrong for 3 s can delete a third of all records."""

SCAVENGING: Final = {"power": 2, "kill": 2, "disk_crash": 2, "rot": 1}
"""Hidden events are deleted from disks while the power fails and one disk is damaged."""

COMPACTING: Final = {"kill": 2, "power": 2, "cut_node": 2, "step_down": 2, "disk_crash": 1}
"""Replicas fall behind and lose power while the others remove frames and join segments."""

PASSING: Final = {"power": 2, "kill": 2, "pause": 1, "step_down": 2, "cut_node": 1}
"""A topic is created and deleted again and again while its nodes fail."""

FULL_TABLES: Final = {"client_crash": 8, "kill": 1, "cut_node": 1, "step_down": 1}
"""There are so many producers that partitions forget some, on replicas with different histories."""

MEMBERS: Final = {"move": 4, "cut_leader": 4}
"""Leaders are replaced while they change the members of their logs."""

STEPPING_DOWN: Final = {"kill": 1, "step_down": 2, "cut_node": 1}
"""The jobs of helper threads are interrupted while logs are written and cut."""

QUIET: Final[dict[str, int]] = {}
"""Logs become quiet because nobody writes; then a node dies, which may be a leader."""

ALL: Final = (
    *(PAUSE_KILL, PARTITION_KILL, POWER, OLD_LEADER, BAD_DISK, FAILED_SYNC, TORN, WIPED, MOVES),
    *(FALLING_LEADERS, LEASE, RETENTION, CLOCKS, SCAVENGING, COMPACTING),
    *(PASSING, FULL_TABLES, MEMBERS, STEPPING_DOWN, QUIET),
)

SMALL_SEGMENT: Final = 8 * 1024
"""The segment size, so small that a compacted topic has closed segments within seconds."""


def scenario(seed: int, faults: Mapping[str, int], *, nodes: int | None = None) -> Plan:
    """The plan of a seed with other faults, which happen often enough to overlap."""
    plan = draw_plan(random.Random(seed))
    if nodes is not None and plan.nodes != nodes:
        plan.nodes, plan.machines = nodes, (plan.machines * nodes)[:nodes]
    plan.faults = dict(faults)
    plan.fault_every_us = 300 * MS
    plan.safety_us = 4 * SECOND
    if not faults:
        plan.pause_from_us, plan.pause_to_us = SECOND, plan.safety_us
        plan.raft = replace(plan.raft, quiet_ticks=5)
        plan.network = NetworkFaults()
        plan.down_after_heal = 1
    if faults is TORN:
        plan.partitions, plan.shards, plan.producers = 1, 1, 3
        plan.value_bytes_max, plan.records_max, plan.write_every_us = 3_000, 3, 15 * MS
        plan.safety_us, plan.fault_every_us = 3 * SECOND, 500 * MS
        plan.limits = replace(plan.limits, segment_bytes=64 * 1024, journal_bytes=64 * 1024)
        plan.network = NetworkFaults()
        for machine in plan.machines:  # so that the power fails between a write and its sync
            machine.sync_us = 20_000
        plan.heal_us = 60 * SECOND  # slow disks need more time for waiting writes
    if faults is RETENTION:
        plan.retention_ms, plan.write_every_us, plan.value_bytes_max = 1_000, 20 * MS, 400
    if faults is STEPPING_DOWN:
        plan.interrupted, plan.limits = 0.3, replace(plan.limits, tail_cache_bytes=1)
        plan.retention_ms, plan.write_every_us, plan.value_bytes_max = 1_000, 20 * MS, 400
    if faults is CLOCKS:
        add_wrong_clocks(plan, random.Random(f"clocks {seed}"))
        plan.write_every_us, plan.value_bytes_max = 20 * MS, 400
    if faults is SCAVENGING:
        plan.events = True
    if faults is COMPACTING:
        plan.workloads, plan.network, plan.fault_every_us = ("tables",), NetworkFaults(), 700 * MS
        plan.partitions, plan.producers, plan.write_every_us = 1, 1, 250 * MS
        plan.limits = replace(plan.limits, checkpoint_interval_ms=100)
        for machine in plan.machines:
            machine.sync_us, machine.sync_slow = 300, 0.0
    if faults is PASSING:
        plan.passing = True
    if faults is FULL_TABLES:
        plan.producers, plan.producers_known, plan.fault_every_us = 3, 6, 80 * MS
        plan.snapshot_frames, plan.write_every_us = 3, 20 * MS
    if faults is LEASE:
        plan.lease_us = 300 * MS
    if faults is FALLING_LEADERS:
        plan.raft = replace(plan.raft, append_bytes_max=4_000, in_flight_appends_max=2)
        plan.value_bytes_max, plan.records_max, plan.write_every_us = 2_000, 3, 20 * MS
        plan.network = NetworkFaults(latency_us=5_000, jitter_us=20_000, slow=0.1)
    plan.settle()
    return plan


def transactional(
    seed: int, faults: Mapping[str, int] | None = None, *, nodes: int | None = None, **load: Any
) -> Plan:
    """The plan of a seed with transactions. faults: replace those of the seed. load: fields of its
    `TransactionLoad`."""
    if faults is None:
        plan = draw_plan(random.Random(seed))
    else:
        plan = scenario(seed, faults, nodes=nodes)
    add_transactions(plan, random.Random(f"transactions {seed}"))
    assert plan.transactions is not None, "they were added"
    plan.transactions = replace(plan.transactions, **load)
    if faults is not None:
        plan.faults = dict(faults)
        plan.pause_from_us = plan.pause_to_us = 0
        plan.limits = replace(plan.limits, segment_bytes=SMALL_SEGMENT)
    plan.settle()
    return plan


def run_seed(seed: int) -> Report:
    """Run the scenario whose turn it is."""
    faults = ALL[seed % len(ALL)]
    return Simulation(seed, scenario(seed, faults, nodes=4 if "move" in faults else 3)).run()
