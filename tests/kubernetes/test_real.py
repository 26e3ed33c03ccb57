"""The chart on a real Kubernetes, and nodes under a real limit of memory."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.needs import needs_control_groups, needs_kubernetes

ROOT = Path(__file__).parents[2]
ROLLING_PAUSE_S_MAX = 2.0

pytestmark = [needs_control_groups, pytest.mark.timeout(3_600)]


def run(module, *arguments):
    command = [sys.executable, "-m", module, *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = process.communicate()[0]
        finally:
            process.terminate()
    assert process.returncode == 0, output
    return output


def report_of(machine, *options):
    run("chaos.kubernetes", machine, *options)
    report = json.loads((machine / "report.json").read_text())
    shutil.rmtree(machine)
    return report


@needs_kubernetes
def test_the_previous_release_is_upgraded_rolled_back_and_upgraded_again(tmp_path):
    report = report_of(tmp_path / "machine", "--upgrade")
    assert report["problems"] == []
    assert set(report["pauses"]["finalize"]) == {"native", "kafka", "outside"}


@needs_kubernetes
def test_a_release_loses_nothing_through_updates_scaling_and_lost_pods(tmp_path):
    report = report_of(tmp_path / "machine")
    assert report["problems"] == []
    pauses = report["pauses"]["rolling_update"]
    assert set(pauses) == {"native", "kafka", "outside"}
    assert max(pauses.values()) <= ROLLING_PAUSE_S_MAX, pauses


def test_a_node_with_256_mb_takes_2_gb_and_a_slow_reader(tmp_path):
    figures = json.loads(
        run("chaos.memory_limit", tmp_path, "--nodes=1", "--memory=256MB", "--write=2GB")
    )
    assert (figures["kills"], figures["deaths"]) == (0, [])
