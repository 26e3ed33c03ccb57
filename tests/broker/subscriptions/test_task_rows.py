"""Flushed rows stay on disk for as long as each of them is to be kept."""

from __future__ import annotations

from itertools import permutations

import pytest

from aegis_cluster.broker.subscriptions.tasks.store import messages_with
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.tasks import TASK_ROWS, TaskRow, key_at
from aegis_cluster.wire.task_records import Slot


@pytest.mark.parametrize(("slot", "state"), [(Slot.PROGRESS, ""), (Slot.OUTCOME, "succeeded")])
def test_a_message_is_due_no_earlier_than_any_of_its_rows(slot, state):
    for times in permutations((0, 1_100, 2_000, 9_000)):
        rows = [TaskRow(key_at(1, ms), slot, 1, 0, ms, state=state) for ms in times]
        due = {}
        for _, _, value, _ in messages_with(rows, 1):
            schedule = SCHEDULE.decode(value)
            due |= {row.keep_ms: schedule.delay_ms for row in TASK_ROWS.decode(schedule.value)}
        # Lists of outcomes go by the time of the message, so that time has to be exact.
        assert due == {1_100: 1_100 if state else 2_000, 2_000: 2_000, 9_000: 9_000}
