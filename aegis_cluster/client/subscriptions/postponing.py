"""The exception by which a handler postpones its message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.client.subscriptions.delays import delay_ms_of

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds


class Postpone(Exception):
    """Raise this in a handler to get its message again after `delay`, without using an attempt.

    Raises `Misuse` for a delay that is negative, or longer than 30 days.
    """

    def __init__(self, delay: Seconds) -> None:
        super().__init__(delay)
        self.delay = delay_ms_of(delay) / 1000
        """The delay in seconds."""
