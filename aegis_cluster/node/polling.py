"""Waits for what gives no signal, such as a port or another process, by trying again."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays

POLLS: Final = Backoff(0.01, 0.05)


def tries_until(deadline: float) -> Iterator[None]:
    """Yield at once, and then after each pause until this monotonic time has passed."""
    pauses = RetryDelays(POLLS)
    yield
    while time.monotonic() < deadline:
        time.sleep(pauses.next_s())
        yield


def tries_for(seconds: float) -> Iterator[None]:
    return tries_until(time.monotonic() + seconds)
