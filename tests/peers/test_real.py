"""Every system is measured once, with its real servers. The size of the figures is not checked."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.bench.figures import FSYNC, MEMORY
from peers import rows, turn
from peers.compare import SYSTEMS, available, compare, lines_of
from peers.install import PLACE


@pytest.mark.versions
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "durability"),
    [
        ("keys", FSYNC),
        ("gateway", MEMORY),
        ("kafka", MEMORY),
        ("kafka-tls", FSYNC),
        ("nats", FSYNC),
    ],
)
def test_a_system_is_measured_with_its_real_servers(tmp_path, monkeypatch, name, durability):
    module = SYSTEMS[name].module
    if module in ("kafka", "nats") and not list(PLACE.glob(f"{module}*")):
        pytest.skip(f"it needs {module}")
    told = []
    _, modules = available((name,), told.append)
    monkeypatch.setattr(modules[name], "LOADED_S", 0, raising=False)
    monkeypatch.setattr(rows, "is_rising", lambda speeds: not speeds)
    turns = [turn.Turn(str(tmp_path), durability, 0.5, 1)]
    work = compare([name], turns, told.append, lambda _, one: turn.take(modules[name], one, print))
    assert measured(work) == {row.name for row in rows.ROWS}, told


@pytest.mark.versions
@pytest.mark.timeout(900)
def test_a_system_is_measured_in_a_process_of_its_own(tmp_path):
    told = []
    work = compare(["ours"], [turn.Turn(str(tmp_path), FSYNC, 0.5, 1)], told.append)
    assert measured(work) == {row.name for row in rows.ROWS}, told


def measured(work):
    return {line.row.name for line in lines_of(asyncio.run(work)) if line.values}
