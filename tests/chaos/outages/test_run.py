"""Real clients go on while one of three real nodes fails by halves."""

import subprocess
import sys

import pytest

from chaos.outages.faults import FAULTS
from chaos.processes.cluster import ROOT
from tests.kafka.clients.programs import Java
from tests.needs import needs_nftables, needs_root

pytestmark = [needs_root, needs_nftables, pytest.mark.slow, pytest.mark.timeout(3_000)]


def run(directory, *options):
    """Return the faults that have a row in the table."""
    command = [sys.executable, "-m", "chaos.outages", "--keep", str(directory / "run"), *options]
    # Linux may share the cores out by session. In pytest's, the clients would starve.
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False, start_new_session=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return [fault for fault in FAULTS if f"\n| {fault} |" in done.stdout]


def test_all_go_on_during_a_cut_and_no_process_dies_when_it_heals(tmp_path):
    assert run(tmp_path, "--faults", "cut", "--kafka", "librdkafka") == ["cut"]


@pytest.mark.release
@Java.needs
@pytest.mark.parametrize("seed", [2, 3])
def test_all_go_on_during_every_fault(tmp_path, seed):
    assert run(tmp_path, "--seed", str(seed)) == list(FAULTS)
