"""Exponential backoff with jitter, which also honors the delay that a node asks for.

The rule it protects: clients that failed at the same moment do not all come back at the same
moment, and none comes back earlier than a node has asked for.
"""

from __future__ import annotations

import asyncio
import math
import random
from dataclasses import dataclass
from typing import Final

from aegis_cluster.errors import AegisError

ASKED_S_MAX: Final = 300.0
"""The longest delay that a node can ask for. After it, the node may ask again."""
_RAISES_MAX: Final = 100
"""The largest exponent, which keeps the power finite after any number of failures."""
_JITTER_SOURCE: Final = random.SystemRandom()
"""The simulator replaces its source. The functions of `random` would take numbers from the
program's own sequence, and give the same ones to all programs with the same seed."""


@dataclass(frozen=True)
class Backoff:
    """How pauses grow. It has no state and no clock, so it is usually a constant.

    factor: by how much each failure lengthens the pause.
    jitter: the largest fraction by which a pause is randomly shortened.
    """

    first_s: float
    longest_s: float
    factor: float = 2.0
    jitter: float = 0.25

    def pause_s(self, failures: int, error: BaseException | None = None) -> float:
        """The pause after a failure.

        failures: how many came before it in a row.
        error: the failure, in which a node may ask for a delay.
        """
        grown_s = min(self.first_s * self.factor ** min(failures, _RAISES_MAX), self.longest_s)
        share = self.jitter * _JITTER_SOURCE.random() if self.jitter else 0.0
        return max(grown_s * (1 - share), requested_delay_s(error) * (1 + share))


def requested_delay_s(error: BaseException | None) -> float:
    """The delay that a refusal asks for in its detail `retry_after_ms`; 0: none."""
    asked_ms = error.details.get("retry_after_ms") if isinstance(error, AegisError) else None
    if isinstance(asked_ms, int | float) and asked_ms > 0:
        return min(asked_ms, ASKED_S_MAX * 1_000) / 1_000
    return 0.0


@dataclass(slots=True)
class RestartBackoff:
    """The backoff between restarts. A run of `calm_s` seconds without a failure resets it."""

    backoff: Backoff
    calm_s: float
    failures: int = 0

    def pause_s(self, lived_s: float) -> float:
        """Count an end after this time, and return the pause before the next start."""
        self.failures = 1 if lived_s >= self.calm_s else self.failures + 1
        return self.backoff.pause_s(self.failures - 1)


class RetryDelays:
    """Counts the failures of one loop, and sleeps between its attempts.

    deadline: the event loop's time beyond which no pause lasts.
    """

    def __init__(self, backoff: Backoff, deadline: float = math.inf) -> None:
        self._backoff = backoff
        self._deadline = deadline
        self._failures = 0

    def next_s(self, error: BaseException | None = None) -> float:
        """Count a failure, and return the pause after it, for a caller that waits by itself."""
        self._failures += 1
        return self._backoff.pause_s(self._failures - 1, error)

    async def wait(self, error: BaseException | None = None) -> None:
        """Count a failure, and sleep for the pause after it."""
        left_s = self._deadline - asyncio.get_running_loop().time()
        await asyncio.sleep(max(0.0, min(self.next_s(error), left_s)))

    def reset(self) -> None:
        """Begin with the first pause again, because an attempt has made progress."""
        self._failures = 0
