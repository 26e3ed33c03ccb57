"""Waits for a condition with a deadline, in place of sleeps of a guessed length."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

WAIT_MAX_S = 100.0
"""Only what hangs takes this long, however busy the machine is."""


def wait_until(condition: Callable[[], bool], what: str, seconds: float = WAIT_MAX_S) -> None:
    """Return as soon as the condition holds; fail with `what` at the deadline."""
    deadline = time.monotonic() + seconds
    cpu_before = time.thread_time()
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s in vain: {what}")
        # A costly condition must leave the cores to the processes that it waits for.
        cost_s = time.thread_time() - cpu_before
        time.sleep(min(max(0.01, 4 * cost_s), 0.25))
        cpu_before = time.thread_time()
