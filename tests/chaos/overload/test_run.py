"""Real nodes with a fifth of a core each keep their leaders under a saturating producer."""

import pytest

from chaos.overload.cpu_limit import is_possible
from chaos.overload.run import Run
from tests.needs import needs

pytestmark = [
    needs("release", "cgroups with a limit of CPU time", is_possible),
    pytest.mark.slow,
    pytest.mark.timeout(3_000),
]


def test_no_election_in_five_minutes_then_a_restart_and_a_decommission(tmp_path):
    assert Run(tmp_path / "cluster", print).run() == []


def test_no_election_under_messages_of_8_mb(tmp_path):
    options = {"message_bytes": 8_000_000, "steady_s": 60, "phases": ("steady",)}
    assert Run(tmp_path / "cluster", print, **options).run() == []
