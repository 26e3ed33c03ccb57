"""The ticks of a schedule, and which of them are due. Times are milliseconds since 1970.

A *tick* is one time at which a periodic job should run. A *version* is one deployment of the
application. An older version *probes* a newer one by setting `probed_ms` in the shared state, which
the newer one clears if it still runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim
from msgspec import Struct
from msgspec.structs import replace

from aegis_cluster.client.message import from_ms, to_ms

if TYPE_CHECKING:
    from datetime import datetime

TICKS_AT_ONCE: Final = 200
DEPLOYMENT_MS: Final = 15 * 60_000
PROBE_MS: Final = 90_000
"""The time in which a running version answers a probe. It reads its state every minute."""
CRON_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Timing(Struct, frozen=True):
    """When a schedule ticks: by a cron expression in a time zone, or else at an interval."""

    cron: str | None = None
    timezone: str = "UTC"
    every_ms: int = 0

    def local(self, time_ms: int) -> datetime:
        time = from_ms(time_ms)  # UTC needs no database of time zones
        return time if self.timezone == "UTC" else time.astimezone(ZoneInfo(self.timezone))

    def after(self, time_ms: int) -> Iterator[int]:
        """Yield the ticks after a time. Raises `CronSimError`."""
        if self.cron is None:
            yield from count(time_ms - time_ms % self.every_ms + self.every_ms, self.every_ms)
            return
        fields = CRON_ALIASES.get(self.cron.strip().lower(), self.cron)
        for tick in map(to_ms, CronSim(fields, self.local(time_ms))):
            if tick > time_ms:  # within a repeated hour, `CronSim` begins in its first pass
                yield (time_ms := tick)

    def between(self, after_ms: int, through_ms: int) -> Iterator[int]:
        return takewhile(through_ms.__ge__, self.after(after_ms))

    def last_between(self, after_ms: int, through_ms: int) -> int | None:
        """Return the last tick in a span, without counting through a long outage."""
        for power in count(10):
            start_ms = max(after_ms, through_ms - 2**power)
            last = max(self.between(start_ms, through_ms), default=None)
            if last is not None or start_ms == after_ms:
                break
        return last


class MissedTickPolicy(Struct, frozen=True):
    """The policy for ticks that are more than `grace_ms` late."""

    missed: str
    grace_ms: int


class ScheduleState(Struct, frozen=True):
    """The stored state of a schedule.

    through_ms: all ticks up to this time are published or skipped.
    next_ms, last_ms, skipped_ms: the next tick, the last published and the last skipped one.
    version_ms: when the process was started that has last changed the timing; 0: none has.
    probed_ms: when an older version has asked whether this one still runs; 0: it has answered.
    message: describes what the ticks publish; None before release 0.7.
    """

    timing: Timing
    policy: MissedTickPolicy
    through_ms: int
    next_ms: int
    last_ms: int | None = None
    skipped_ms: int | None = None
    version_ms: int = 0
    probed_ms: int = 0
    message: dict[str, Any] | None = None


class Advance(NamedTuple):
    """The ticks to publish, and the state to store with them."""

    ticks: list[int]
    state: ScheduleState


def advance(
    state: ScheduleState | None,
    timing: Timing,
    policy: MissedTickPolicy,
    *,
    started_ms: int,
    now_ms: int,
) -> Advance:
    """Decide what is due.

    started_ms: when this process began to run the schedule.

    Of two versions with different timings, the one that was started later ticks. The other one only
    probes it, and takes over if no answer comes. Until then, the state keeps the newer timing.
    """
    if state is None:
        return Advance([], ScheduleState(timing, policy, now_ms, next(timing.after(now_ms))))
    through_ms = state.through_ms
    version_ms = state.version_ms
    if timing != state.timing:
        version_ms = started_ms
        if started_ms < state.version_ms:
            if not state.probed_ms or now_ms < state.probed_ms + PROBE_MS:
                return Advance([], replace(state, probed_ms=state.probed_ms or now_ms))
            started_ms = state.probed_ms  # earlier ticks were left to the newer version
        through_ms = max(through_ms, _start_of_changed(timing, state.next_ms, started_ms))
    skipped = None if policy.missed == "all" else _last_skipped(timing, policy, through_ms, now_ms)
    through_ms = skipped or through_ms
    ticks = list(islice(timing.between(through_ms, now_ms), TICKS_AT_ONCE))
    through_ms = max(ticks, default=through_ms)
    past = max(ticks, default=state.last_ms), skipped or state.skipped_ms
    next_ms = next(timing.after(through_ms))
    return Advance(ticks, ScheduleState(timing, policy, through_ms, next_ms, *past, version_ms))


def _start_of_changed(timing: Timing, due_ms: int, started_ms: int) -> int:
    """A new timing has missed nothing, except a tick that both have and that has fallen into the
    deployment.

    due_ms: the next tick of the earlier timing.
    """
    is_recent = started_ms - due_ms <= DEPLOYMENT_MS
    if is_recent and list(islice(timing.between(due_ms - 1, started_ms), 2)) == [due_ms]:
        return due_ms - 1
    return started_ms


def _last_skipped(
    timing: Timing, policy: MissedTickPolicy, through_ms: int, now_ms: int
) -> int | None:
    kept_from_ms = now_ms - policy.grace_ms
    if policy.missed == "latest":
        kept_from_ms = min(kept_from_ms, timing.last_between(through_ms, now_ms) or now_ms)
    return timing.last_between(through_ms, kept_from_ms - 1)
