"""The soak draws every simulated workload that exists."""

import re
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.world import World
from chaos import scenarios
from chaos.workloads import WORKLOADS, Row, draw

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SOURCES = [*ROOT.glob("chaos/**/*.py"), *ROOT.glob("aegis_cluster/testing/load/*.py")]


class Begun(BaseException):
    """Ends a run before its first event."""


def package_of(path):
    return "/".join(Path(path).relative_to(ROOT).parts[:2])


def existing():
    """The classes of workloads and simulations, and the packages that simulate a world."""
    names, classes = set(), []
    for path in SOURCES:
        text, module = path.read_text(), ".".join(path.relative_to(ROOT).with_suffix("").parts)
        classes += [(module, *match) for match in re.findall(r"^class (\w+)\((\w+)", text, re.M)]
        if re.search(r"\b(simulated|World)\(", text):
            names.add(package_of(path))
    bases = {"Workload", "Simulation"}
    while more := {name for _, name, base in classes if base in bases} - bases:
        bases |= more
    return names | {f"{module}.{name}" for module, name, base in classes if base in bases}


def reached_by(rows, monkeypatch):
    names = set()

    def run(simulation):
        for part in (simulation, *simulation.workloads.values()):
            names.update(f"{kind.__module__}.{kind.__name__}" for kind in type(part).__mro__)
        simulation.close()
        raise Begun

    def make_world(*_, **__):
        files = {Path(frame.f_code.co_filename) for frame, _ in traceback.walk_stack(None)}
        names.update(map(package_of, files.intersection(SOURCES)))
        raise Begun

    monkeypatch.setattr(Simulation, "run", run)
    monkeypatch.setattr(World, "__init__", make_world)
    for row in rows:
        for seed in range(8):
            with suppress(Begun):
                row.run(seed)
    return names


def test_every_workload_has_a_row(monkeypatch):
    rows = [row for row in WORKLOADS.values() if not row.obstacle()]
    missing = existing() - reached_by(rows, monkeypatch)
    assert len(missing) == len(WORKLOADS) - len(rows), f"Add {missing} to chaos/workloads.py."


def test_a_workload_without_a_row_would_be_noticed(monkeypatch):
    missing = existing() - reached_by([WORKLOADS["backups"]], monkeypatch)
    assert {"chaos.backups.workload.Killed", "chaos.moves.Moving", "chaos/restore"} <= missing


def test_every_scenario_has_its_turn():
    plans = [v for name, v in vars(scenarios).items() if name.isupper() and isinstance(v, dict)]
    assert {*map(id, plans)} == {*map(id, scenarios.ALL)}


def test_ten_thousand_seeds_draw_every_row():
    left = {name for name, row in WORKLOADS.items() if not row.obstacle()}
    for seed in range(10_000):
        if left:
            left.discard(draw(seed))
    assert not left


def test_a_new_row_takes_its_share_and_changes_no_other_seed(monkeypatch):
    before = [draw(seed) for seed in range(400)]
    weight = sum(row.weight for row in WORKLOADS.values()) // 3
    monkeypatch.setitem(WORKLOADS, "new", Row(weight, pytest.fail))
    changed = Counter(name for seed, old in enumerate(before) if (name := draw(seed)) != old)
    assert changed == {"new": pytest.approx(100, abs=30)}
