"""Simulated clusters keep their promises, and a seed always gives the same run."""

from __future__ import annotations

import random
import subprocess
import sys

import pytest

from aegis_cluster.testing.plan import Plan, draw_plan
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import Simulation, run_seed
from aegis_cluster.testing.simulator import network
from aegis_cluster.testing.simulator.scheduler import MS, SECOND, Runaway, Scheduler
from chaos.soak import ROOT, describe

SEEDS = 200
CHUNK = 20

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(300)]


@pytest.mark.release
@pytest.mark.simulation
@pytest.mark.parametrize("start", range(0, SEEDS, CHUNK))
def test_promises_are_kept(start: int) -> None:
    for seed in range(start, start + CHUNK):
        report = run_seed(seed)
        assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.release
@pytest.mark.simulation
def test_a_replica_has_time_for_a_long_backlog_in_small_appends() -> None:
    report = run_seed(449)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.release
def test_a_replica_catches_up_in_time_over_many_gaps() -> None:
    report = run_seed(950_035)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.slow
def test_a_seed_always_gives_the_same_run() -> None:
    first, second = run_seed(5), run_seed(5)
    assert first.trace == second.trace
    assert first.counts == second.counts
    assert run_seed(6).trace != first.trace


EVERYTHING = Plan(
    nodes=4,
    shards=2,
    partitions=2,
    safety_us=2 * SECOND,
    faults={"wipe": 2, "move": 2, "reshard": 1, "kill_shard": 1, "power": 1},
    fault_every_us=150 * MS,
    lease_us=300 * MS,
    events=True,
    passing=True,
)


@pytest.mark.release
@pytest.mark.simulation
def test_string_hashing_does_not_change_a_run() -> None:
    code = (
        "import logging; logging.disable(50)\n"
        "from aegis_cluster.testing.simulation import run_seed\n"
        "from chaos.scenarios import transactional\n"
        "from tests.testing.test_simulation import EVERYTHING\n"
        "print([run_seed(1).trace, run_seed(2).trace, run_seed(30, EVERYTHING).trace])\n"
        "print(run_seed(3, transactional(3)).trace)"
    )
    traces = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={"PYTHONHASHSEED": number, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            check=True,
        ).stdout
        for number in ("0", "1")
    }
    assert len(traces) == 1


def test_seeds_differ_in_configuration() -> None:
    """Some seeds have no faults, a single node, several shards or leases."""
    plans = [draw_plan(random.Random(seed)) for seed in range(300)]
    assert {plan.nodes for plan in plans} == {1, 3, 4, 5}
    assert {plan.shards for plan in plans} == {1, 2, 3}
    assert any(not plan.faults for plan in plans)
    assert any(plan.lease_us for plan in plans)
    assert {"wipe", "move", "reshard", "rot", "sync_error", "cut_one_way"} <= {
        kind for plan in plans for kind in plan.faults
    }


@pytest.mark.slow
def test_a_cluster_with_two_of_three_disks_wiped_stops_and_keeps_the_remaining_data() -> None:
    """The remaining node serves nothing, reports the reason and keeps its data. When the others get
    their old directories back, all acknowledged records are there."""
    sim = Simulation(3, Plan(producers=1, write_every_us=200 * MS))
    sim.bootstrap()
    sim.begin_load()
    sim.scheduler.run(sim.scheduler.now_us + SECOND)
    wiped = [(node, node.member, node.wipe()) for node in sim.nodes[:2]]
    left = sim.nodes[2]
    kept = {path: data for path, data in left.disk.files().items() if path.endswith(".log")}
    sim.scheduler.run(sim.scheduler.now_us + 6 * SECOND)

    assert all(not p.is_ready_leader for node in sim.nodes for _, p in node.partitions())
    said = [problem["why"] for shard in left.running() for problem in shard.damaged]
    assert said
    assert all("Give those nodes their old data directories back" in why for why in said)
    now = left.disk.files()
    assert all(now[path].startswith(data.rstrip(b"\0")) for path, data in kept.items())

    for node, member, disk in wiped:
        node.give_back(disk, member)
    sim.heal()
    sim.close()
    assert sim.report.verdict is Verdict.OK, sim.report.problems
    assert not sim.watch.violations


# A run that grows without bound


@pytest.mark.slow
def test_a_message_storm_fails_as_a_runaway(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "MESSAGES_PER_SECOND_MAX", 20)
    report = run_seed(1)
    assert report.verdict is Verdict.RUNAWAY
    assert "messages in a second" in report.problems[0]
    assert "SEED 1: RUNAWAY" in describe(report)


@pytest.mark.slow
def test_executed_and_waiting_events_are_bounded() -> None:
    scheduler = Scheduler()

    def again() -> None:
        scheduler.after(1, again)

    again()
    with pytest.raises(Runaway, match="events in a second"):
        scheduler.run(SECOND)

    scheduler = Scheduler()

    def more() -> None:
        for _ in range(3):
            scheduler.after(SECOND, more)

    more()
    with pytest.raises(Runaway, match="events wait"):
        scheduler.run(60 * SECOND)
