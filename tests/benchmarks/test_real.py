"""Rows are measured once, with their real servers. The size of the figures is not checked."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from chaos.rolling.programs import TODAY
from tools.benchmarks.install import PLACE
from tools.benchmarks.rows import MAIN, ROWS


@pytest.mark.versions
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(
    ("rows", "durability"), [([*MAIN, "failover"], "fsync"), (["batches"], "memory")]
)
def test_rows_are_measured_with_their_real_servers(tmp_path, rows, durability):
    if not list(PLACE.glob("debezium*")):
        pytest.skip("it needs the peers: python -m tools.benchmarks --install")
    options = ["--quick", "--seconds=0.1", "--repeats=1", f"--durability={durability}"]
    command = [sys.executable, "-m", "tools.benchmarks", *rows, *options]
    subprocess.run(command, cwd=tmp_path, env=TODAY.environment, check=True)
    (output,) = tmp_path.iterdir()
    measured = json.loads((output / "peers.json").read_bytes())[durability]
    assert {name: {*row["turns"]} for name, row in measured.items()} == {
        name: {side for side in ROWS[name].sides if "compiled" not in side} for name in rows
    }
