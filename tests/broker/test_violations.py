"""Protocol violations are counted, and only a few of them are logged."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from aegis_cluster.broker.network.violations import EVERY_MS, LINES_MAX, ViolationLog

if TYPE_CHECKING:
    import pytest


def test_a_flood_of_violations_logs_a_few_lines_and_then_a_count(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = [0]
    violations = ViolationLog(logging.getLogger("test"), lambda: now[0])
    for number in range(10_000):
        violations.say("garbage %s", number)
    assert len(caplog.messages) == LINES_MAX
    now[0] += EVERY_MS
    violations.tick()
    assert (
        caplog.messages[-1]
        == f"{10_000 - LINES_MAX} more messages broke the protocol in 10 s; 10000 since the start."
    )
    violations.say("later")
    assert caplog.messages[-1] == "later"
    assert violations.count == 10_001


def test_the_count_is_logged_at_a_stop(caplog: pytest.LogCaptureFixture) -> None:
    violations = ViolationLog(logging.getLogger("test"), lambda: 0)
    for _ in range(LINES_MAX + 2):
        violations.say("odd")
    violations.flush()
    assert caplog.messages[-1].startswith("2 more messages")


def test_a_few_violations_are_logged_as_they_are(caplog: pytest.LogCaptureFixture) -> None:
    now = [0]
    violations = ViolationLog(logging.getLogger("test"), lambda: now[0])
    for _ in range(3):
        violations.say("odd")
        now[0] += EVERY_MS
        violations.tick()
    assert caplog.messages == ["odd"] * 3
