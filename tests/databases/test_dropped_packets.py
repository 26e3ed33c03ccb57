"""With their default limits of time, writers notice packets that are really dropped."""

import json
import subprocess
import sys

import pytest

from chaos.processes.cluster import ROOT
from tests.needs import needs_mariadb, needs_nftables, needs_pgbouncer, needs_root

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(900)]
pytestmark += [needs_root, needs_nftables, needs_pgbouncer, needs_mariadb]


def test_a_dead_connection_is_noticed_within_a_minute_and_all_go_on():
    command = [sys.executable, "-m", "tests.databases.dropped"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert max(json.loads(done.stdout).values()) < 60, done.stdout
