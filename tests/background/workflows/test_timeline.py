"""A child's line in a timeline shows its present state, unless its parent is about to hear it."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from aegis_cluster.client.tasks.timeline import TaskStep, as_of_child


def status(state):
    is_final = state in ("succeeded", "failed", "cancelled")
    return SimpleNamespace(state=state, is_final=is_final, error="E", result=1, finished_at=None)


@pytest.mark.parametrize(
    ("child", "parent", "shown"),
    [
        ("unknown", "running", "waiting"),
        ("delayed", "running", "waiting"),
        ("running", "running", "running"),
        ("retrying", "running", "retrying"),
        ("succeeded", "running", "waiting"),
        ("succeeded", "cancelled", "done"),
        ("failed", "succeeded", "failed"),
    ],
)
def test_the_state_of_a_child(child, parent, shown):
    step = TaskStep("spawn", "label", "waiting", datetime.now(UTC), child="labels:1")
    assert as_of_child(step, status(child), status(parent)).state == shown
