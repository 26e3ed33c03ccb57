"""Every system is measured once, with its real servers. The size of the figures is not checked."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.bench.figures import FSYNC, MEMORY
from peers.compare import GATEWAY, OURS, available, compare
from peers.install import PLACE
from peers.rows import ROWS


@pytest.mark.versions
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "durability"),
    [("ours", FSYNC), ("gateway", MEMORY), ("kafka", MEMORY), ("nats", FSYNC)],
)
def test_a_system_is_measured_with_its_real_servers(tmp_path, name, durability):
    if name not in (OURS, GATEWAY) and not list(PLACE.glob(f"{name}*")):
        pytest.skip(f"{name} is not installed; `./tools/bench --peers --install` installs it")
    told = []
    _, systems = available((name,), told.append)
    lines = asyncio.run(compare(systems, tmp_path, (durability,), 0.5, 1, told.append))
    measured = {line.row.name for line in lines if line.values}
    assert measured == {row.name for row in ROWS}, told
