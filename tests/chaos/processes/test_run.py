"""Three real nodes keep every promise under faults, and a run finds a planted mistake."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from chaos.keys import about_keys
from chaos.processes.checks import Judgement, Verdict
from chaos.processes.recording import load
from chaos.processes.run import Run, describe
from chaos.processes.schedule import (
    CLIENTS,
    COORDINATOR,
    FROM_CLIENTS,
    LEADER,
    NODES,
    TRANSACTIONS,
    Fault,
    Plan,
    Step,
)
from tests.planted import assert_found, replacing

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]

ALL_WAYS = tuple((a, b) for a in NODES for b in NODES if a != b)
TO_CLIENTS = tuple((node, client) for node in NODES for client in CLIENTS)


def around(node: str) -> tuple[tuple[str, str], ...]:
    """Return the links between one node and the others. Clients still reach every node."""
    return tuple(pair for pair in ALL_WAYS if node in pair)


def run(
    directory: Path, workload: str, *steps: Step, keys: bool, mistake: str = ""
) -> tuple[list[Judgement], str]:
    """Return the results of the checks, and the report."""
    reported: list[str] = []
    plan = Plan(5, workload, 1, 3, pause_s=0.02, steps=(Step(1.0, ()), *steps), keys=keys)
    found = Run(plan, directory / "run", reported.append, mistake).run()
    report = "\n".join(reported)
    print(report)  # noqa: T201 - shown when the test fails
    mechanism = "CURVE" if keys else "NULL"
    assert re.search(rf"connections {about_keys(keys)}: {{'{mechanism}': \d+}}", report)
    return found, report


@pytest.mark.release
def test_a_queue_keeps_every_promise_under_mixed_faults(tmp_path: Path) -> None:
    found, _ = run(
        tmp_path,
        "queue",
        Step(1.5, (Fault("kill", (LEADER,)), Fault("delay", pairs=FROM_CLIENTS, amount=20))),
        Step(2.0, (Fault("cut", pairs=around("node-1")), Fault("slow_disk", NODES, amount=20))),
        Step(0.5, (Fault("pause", (LEADER,)), Fault("kill_client", CLIENTS[:1]))),
        Step(1.0, ()),
        Step(0.5, (Fault("reset", pairs=(*TO_CLIENTS, *FROM_CLIENTS)), Fault("kill", NODES))),
        Step(
            1.5, (Fault("cut", pairs=FROM_CLIENTS[:2]), Fault("loss", pairs=ALL_WAYS, amount=0.05))
        ),
        Step(0.5, (Fault("stop", NODES[1:2]),)),
        keys=True,
    )
    assert [judgement for judgement in found if judgement.verdict is not Verdict.VALID] == [], (
        describe(found)
    )


@pytest.mark.release
def test_transactions_keep_every_promise(tmp_path: Path) -> None:
    repeat = Fault("repeat", pairs=FROM_CLIENTS, amount=0.2)
    found, report = run(
        tmp_path,
        TRANSACTIONS,
        Step(2.0, (repeat, Fault("kill", (COORDINATOR,), number=1))),
        Step(2.0, (repeat, Fault("pause", (COORDINATOR,)), Fault("pause_client", CLIENTS[:1]))),
        Step(1.0, (repeat, Fault("kill", (LEADER,)), Fault("kill_client", CLIENTS[1:]))),
        keys=True,
    )
    assert [judgement for judgement in found if judgement.verdict is not Verdict.VALID] == [], (
        describe(found)
    )
    assert load(tmp_path / "run").transactions.final
    assert re.search(r" [1-9]\d* requests were repeated", report)


@pytest.mark.release
def test_a_planted_mistake_is_found(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The leader acknowledges writes before their commit, so it loses them when it is cut off."""
    steps = [Step(2.0, (Fault("cut", pairs=around(node)),)) for node in NODES]
    nodes = SimpleNamespace(mistake="")

    def loses_writes() -> bool:
        directory = tmp_path_factory.mktemp("run")
        found, _ = run(directory, "unique-ids", *steps, keys=False, mistake=nodes.mistake)
        invalid = {judgement.check for judgement in found if judgement.verdict is Verdict.INVALID}
        assert "crash" not in invalid, describe(found)
        return "lost_write" in invalid

    mistake = replacing(nodes, "mistake", "tests.chaos.mistakes:acknowledged_before_the_commit")
    assert_found(mistake, loses_writes)
