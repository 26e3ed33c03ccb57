"""Transactions, groups and compaction keep their promises under faults."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.verdicts.history import Outcome
from chaos.scenarios import transactional
from chaos.soak import describe

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.release
@pytest.mark.parametrize("seed", [77, 79, 108])
def test_promises_are_kept(seed: int) -> None:
    """With seed 77, a worker thaws after its group has given its partitions to others. With seed
    108, a shard has two links and must not always ask the wrong one for producer ids."""
    simulation = Simulation(seed, transactional(seed))
    report = simulation.run()
    assert report.verdict is Verdict.OK, describe(report)


def test_a_run_without_faults_exercises_every_checked_operation() -> None:
    """The run has commits, aborts, polls, takeovers, repeated requests and compacted segments to
    check."""
    load = {"repeated": 0.1, "repeated_us": 5_000_000, "balance_bytes": 1_000}
    simulation = Simulation(7, transactional(7, {}, **load))
    report = simulation.run()
    assert report.verdict is Verdict.OK, describe(report)
    run = simulation.transactions
    assert run is not None
    record = run.record
    outcomes = {transaction.outcome for transaction in record.transactions}
    assert {Outcome.OK, Outcome.REFUSED} <= outcomes
    assert sum(len(rows) for rows in record.inputs.values()) > 20
    assert any(transaction.polls for transaction in record.transactions)
    assert len(record.takeovers) > 3
    assert run.repeated_requests > 0
    for node in simulation.nodes:
        logs = [
            partition.log
            for log_id, partition in node.partitions()
            if log_id in simulation.watch.compacted
        ]
        assert any(segment.header.compactions for log in logs for segment in log.segments)


@pytest.mark.release
def test_the_order_of_sets_changes_no_run() -> None:
    code = (
        "from chaos.scenarios import Simulation, transactional\n"
        "load = dict(repeated=0.1, repeated_us=5_000_000, balance_bytes=1_000)\n"
        "print(Simulation(7, transactional(7, {}, **load)).run().trace)"
    )
    traces = {
        subprocess.check_output(
            [sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": n}
        )
        for n in ("1", "7")
    }
    assert len(traces) == 1


@pytest.mark.release
def test_a_seed_always_gives_the_same_run() -> None:
    traces = {Simulation(14, transactional(14)).run().trace for _ in range(2)}
    assert len(traces) == 1
