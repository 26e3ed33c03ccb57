"""A concurrency limit and a rate limit of a queue, counted separately for each key.

The rule it protects: no span of the rate's period has more starts of handlers than its count. Only
the worker knows when a handler starts. So a message takes its share with its delivery, and keeps it
until one period after the coordinator has heard of the start.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from aegis_cluster.basics.quantities import Rate
from aegis_cluster.broker.subscriptions.commands import StartCount, add_starts

MARGIN_MS: Final = 10
"""A worker announces a start a moment before its thread runs."""
STEPS: Final = 1_000
"""Times are rounded up to this part of the period, so that starts can be counted together."""
UNLIMITED: Final = 2**62


class KeyLimitUsage:
    """Counts how much of its limits each key has used.

    limit: the messages that consumers may hold at one time; 0: any number.
    rate: such as "100/m"; "": any.
    """

    def __init__(self, limit: int, rate: str) -> None:
        self._limit = limit or UNLIMITED
        self.rate = Rate.of(rate) if rate else None
        self._held: dict[int, int] = {}
        self._used: dict[int, int] = {}
        """The starts within the period, with those that may still come."""
        # Each entry counts the handlers of one key that had started by a time.
        self.recent: deque[StartCount] = deque()
        self.unwritten: list[StartCount] = []
        """The starts that the log does not have yet."""

    def capacity(self, key: int) -> int:
        """Return the number of messages with this key that may be delivered now."""
        capacity = self._limit - self._held.get(key, 0)
        return (
            capacity
            if self.rate is None
            else min(capacity, self.rate.count - self._used.get(key, 0))
        )

    def is_rate_used(self, key: int) -> bool:
        return self.rate is not None and self._used.get(key, 0) >= self.rate.count

    def take(self, key: int) -> None:
        """Count a message that a consumer gets."""
        _add(self._held, key, 1)
        if self.rate is not None:
            _add(self._used, key, 1)

    def release(self, key: int) -> None:
        """Note that the consumer no longer has it."""
        _add(self._held, key, -1)

    def started(self, key: int, now_ms: int) -> None:
        """Note that a message which was taken has started by now, if it ever does."""
        if self.rate is not None:
            starts = StartCount(self.rounded(now_ms + MARGIN_MS), key, 1)
            add_starts(self.recent, starts)
            add_starts(self.unwritten, starts)

    def never_started(self, key: int) -> None:
        if self.rate is not None:
            _add(self._used, key, -1)

    def load(self, earlier: Iterable[StartCount]) -> None:
        """Count the starts under an earlier coordinator."""
        if self.rate is not None:
            for starts in earlier:
                _add(self._used, starts.key, starts.messages)
                self.recent.append(starts)

    def rounded(self, time_ms: int) -> int:
        step_ms = 1 if self.rate is None else max(1, self.rate.period_ms // STEPS)
        return -(-time_ms // step_ms) * step_ms

    @property
    def next_ms(self) -> float:
        """When the oldest start stops counting."""
        return self.recent[0].at_ms + self.rate.period_ms if self.rate and self.recent else math.inf

    def expire(self, now_ms: int) -> list[int]:
        """Forget the starts that are a period old, and return their keys."""
        keys = []
        while self.next_ms <= now_ms:
            _, key, messages = self.recent.popleft()
            _add(self._used, key, -messages)
            keys.append(key)
        return keys

    def age_by(self, ms: int) -> None:
        """Count time that has passed while the coordinator's clock stood still."""
        self.recent = deque(starts._replace(at_ms=starts.at_ms - ms) for starts in self.recent)


def _add(counts: dict[int, int], key: int, number: int) -> None:
    if count := counts.get(key, 0) + number:
        counts[key] = count
    else:
        del counts[key]
