"""The exception by which a handler postpones its message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.errors import Misuse
from aegis_cluster.limits import NACK_DELAY_MS_MAX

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


def delay_ms_of(delay: Seconds) -> int:
    """Convert the delay that a program has given. Raises `Misuse`."""
    delay_ms = round(arguments.seconds(delay, "delay") * 1000)
    if not 0 <= delay_ms <= NACK_DELAY_MS_MAX:
        raise Misuse(f"delay = {delay}: a message may wait for 0 s to 30 days (2592000).")
    return delay_ms
