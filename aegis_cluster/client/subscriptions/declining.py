"""Gives back the tasks that a worker's code cannot take, until a worker of another version does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.client.subscriptions.failures import texts_of
from aegis_cluster.client.subscriptions.settling import SettleDecision
from aegis_cluster.wire.messages.subscriptions import DECLINED

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.holdings import MessageLock

FIRST_DELAY_S: Final = 0.25
"""The delay grows slowly, because a worker that can take the task may be running."""
LONGEST_DELAY_S: Final = 15.0
"""A coordinator moves only messages with more than ten seconds of delay out of its memory."""
SPACING_S: Final = 0.002
"""Many tasks return no faster than this, so that they leave the worker time for others."""


class Declined(Exception):
    """Raised by a handler before it has begun any work. The text says why."""


class DeclineDelays:
    """Chooses the delays for one consumer."""

    def __init__(self) -> None:
        self._last_return = 0.0

    def decision(self, lock: MessageLock, why: str, now: float) -> SettleDecision:
        self._last_return = max(now, self._last_return) + SPACING_S
        delay_s = max(min(lock.count * FIRST_DELAY_S, LONGEST_DELAY_S), self._last_return - now)
        return SettleDecision("release", round(delay_s * 1000), texts_of(DECLINED + why)[0])
