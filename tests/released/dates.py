"""Sets the date of this process, so that stored data has the same age whenever a test runs."""

from __future__ import annotations

import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

from aegis_cluster.host import system

STORED = datetime(2026, 12, 1, tzinfo=UTC)
SOON = STORED + timedelta(hours=2)
YEARS_LATER = STORED + timedelta(days=2_000)


@contextmanager
def booted_at(date: datetime):
    """Act as a machine with NTP that has just been started. Its nodes count the time since their
    last run by the date alone."""
    real_ns = time.time_ns
    shift_ns = int(date.timestamp()) * 10**9 - real_ns()

    def time_ns() -> int:
        return real_ns() + shift_ns

    with (
        patch.multiple(time, time_ns=time_ns, time=lambda: time_ns() / 1e9),
        patch.multiple(system, boot_id=date.isoformat, is_clock_synchronised=lambda: True),
    ):
        yield
