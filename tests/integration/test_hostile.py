"""Hostile clients attack every socket of a real cluster while another client writes and reads.

`./tools/fuzz --live --minutes 10` runs the same checks for longer, and also limits real memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from chaos.fuzz_live import Siege
from tests.integration.cluster import cluster

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.release
def test_a_cluster_under_attack_loses_no_message_and_keeps_its_leaders(tmp_path: Path) -> None:
    with cluster(tmp_path) as running:
        siege = Siege(running.path, running.bootstrap, seed=1)
        report = siege.run(seconds=12)
    print(report)  # noqa: T201 - shown when the test fails
    assert report.problems == []
    assert report.violations > 0, "the nodes must count the violations"
    assert report.acknowledged > 10
