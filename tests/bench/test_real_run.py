"""A very short benchmark with real nodes checks its counts and writes its files."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import psutil
import pytest

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_short_run_measures_and_checks_what_it_wrote(tmp_path: Path) -> None:
    arguments = ["--seconds", "0.5", "--repeats", "1", "--durability", "fsync", "--json"]
    for name in ("publish_many", "large", "latency"):
        arguments += ["--only", name]
    done = subprocess.run(
        [sys.executable, "-m", "aegis_cluster.cli", "bench", *arguments],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    by_scenario = {(figure["scenario"], figure["unit"]): figure for figure in found["figures"]}
    assert by_scenario["publish_many", "records/s"]["median"] > 0
    assert by_scenario["latency", "p50 ms"]["median"] > 0
    large = by_scenario["large", "MB/s"]
    disk = large["extra"]["disk/3 in turns, fsync"]
    assert large["share_of_limit"] == pytest.approx(large["median"] / disk)
    assert all(limit["value"] > 0 for limit in found["limits"])
    assert (tmp_path / "bench-results" / "bench.json").exists()
    assert [path.name for path in tmp_path.iterdir()] == ["bench-results"], (
        "the nodes' directories are removed"
    )


@pytest.mark.release
def test_sigterm_ends_the_nodes_of_the_benchmark(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "aegis_cluster.cli", "bench", "--only", "publish_many"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        deadline = time.monotonic() + 60
        while len(started := psutil.Process(process.pid).children(recursive=True)) < 9:
            assert time.monotonic() < deadline, "three nodes, their shards and views must start"
        process.terminate()
        said = process.communicate(timeout=60)[1]
    assert "Traceback" not in said
    gone, alive = psutil.wait_procs(started, timeout=30)
    assert len(gone) >= 6
    assert not alive
    assert list(tmp_path.iterdir()) == []
