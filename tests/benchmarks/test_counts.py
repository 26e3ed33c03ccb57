"""The counting benchmark finds the commits and messages that a request must have."""

from __future__ import annotations

import sys

import pytest

from tests.tiers import does_not_apply
from tools.benchmarks.counts.measure import measure
from tools.benchmarks.sides import OURS


@pytest.mark.processes
def test_each_request_has_its_commits_and_few_messages(tmp_path):
    if sys.platform != "linux":
        does_not_apply("only Linux counts the wake-ups of threads")
    requests = {"publish": 64, "task": 32, "step": 32}
    counts = measure(tmp_path, lambda _: None, [OURS], requests, with_instructions=False)[OURS]
    assert [round(counts[request]["commits"]) for request in requests] == [1, 3, 1]
    assert counts["publish"]["messages"] >= 4
    assert counts["publish"]["syncs"] >= 1.9
