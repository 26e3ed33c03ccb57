"""Which ticks are due, without a cluster."""

from __future__ import annotations

import random
from datetime import datetime
from itertools import islice, permutations

import pytest

from aegis_cluster.background.scheduling.ticks import MissedTickPolicy, Timing, advance
from aegis_cluster.client.message import to_ms

LATEST = MissedTickPolicy("latest", 30_000)


def ms(text):
    return to_ms(datetime.fromisoformat(text))


def at(time_ms, state, timing, policy=LATEST):
    return advance(state, timing, policy, started_ms=time_ms, now_ms=time_ms)


@pytest.mark.parametrize(
    ("cron", "zone", "start", "ticks"),
    [
        ("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00Z", "03-29T03:00+02 03-30T02:30+02"),
        ("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00Z", "10-25T02:30+02 10-26T02:30+01"),
        ("30 2 * * *", "Europe/Berlin", "2026-10-25T02:10+01", "10-26T02:30+01 10-27T02:30+01"),
        ("@hourly", "America/Los_Angeles", "2026-11-01T00:30-07", "11-01T01:00-07 11-01T01:00-08"),
        ("4 16 * * *", "America/New_York", "2026-03-07T12:00Z", "03-07T16:04-05 03-08T16:04-04"),
        ("50 3 * * *", "Pacific/Chatham", "2026-09-26T04:00+12:45", "09-27T03:50+13:45"),
        ("0 23 * * *", "Antarctica/Troll", "2026-10-24T23:00+02", "10-25T23:00Z"),
        ("@daily", "America/Santiago", "2026-09-05T12:00Z", "09-06T01:00-03 09-07T00:00-03"),
    ],
)
def test_changes_of_summer_time(cron, zone, start, ticks):
    expected = [ms(f"2026-{tick}") for tick in ticks.split()]
    assert list(islice(Timing(cron, zone).after(ms(start)), len(expected))) == expected


@pytest.mark.parametrize("missed", ["all", "latest", "skip"])
@pytest.mark.parametrize(
    "timing", [Timing(every_ms=20_000), Timing("*/5 * * * *", "Europe/Berlin")]
)
def test_missed_ticks_equal_a_plain_model(missed, timing):
    rng, policy, now = random.Random(1), MissedTickPolicy(missed, 30_000), ms("2026-10-24T20:00Z")
    state = at(now, None, timing, policy).state
    for _ in range(80):
        before, now = now, now + 10_000 * rng.choice((0, 1, 3, 20, 200))
        step = timing.every_ms or 300_000
        due = [tick for tick in range(before + 10_000, now + 1, 10_000) if tick % step == 0]
        timely = [tick for tick in due if now - tick <= 30_000]
        ticks, state = at(now, state, timing, policy)
        assert ticks == {"all": due, "latest": timely or due[-1:], "skip": timely}[missed]


def test_years_of_missed_seconds_are_not_counted_through():
    timing, now = Timing("* * * * * *"), ms("2026-01-01T00:00Z")
    ticks, state = at(now, at(1, None, timing).state, timing)
    assert (len(ticks), state.skipped_ms) == (31, now - 31_000)


def test_a_changed_expression_invents_no_tick_and_loses_none():
    state = at(ms("2026-01-01T13:31Z"), None, Timing("30 13 * * *")).state
    ticks, changed = at(ms("2026-01-02T12:20Z"), state, Timing("0 16 * * *"))
    assert (ticks, changed.next_ms) == ([], ms("2026-01-02T16:00Z"))
    ticks, _ = at(ms("2026-01-02T13:35Z"), state, Timing("30 1,13 * * *"))
    assert ticks == [ms("2026-01-02T13:30Z")]


TIMINGS = [
    *map(Timing, ("0 10 * * SAT", "0 9 * * MON", "0 10 * * *", "@midnight", "@annually")),
    Timing("0 10 * * SAT", "Europe/Berlin"),
    Timing(every_ms=60_000),
    Timing(every_ms=3_600_000),
]


@pytest.mark.parametrize("missed", ["latest", "all", "skip"])
@pytest.mark.parametrize("back", ["2026-01-01T15:20:45Z", "2026-03-01T10:01:45Z"])
def test_a_changed_schedule_starts_with_its_next_tick_after_any_outage(missed, back):
    for old, new in permutations(TIMINGS, 2):
        state = at(ms("2026-01-01T13:31Z"), None, old).state
        ticks, changed = at(ms(back), state, new, MissedTickPolicy(missed, 30_000))
        assert (ticks, changed.next_ms, changed.skipped_ms) == ([], next(new.after(ms(back))), None)


def test_a_clock_that_goes_back_repeats_nothing():
    timing = Timing(every_ms=1_000)
    state = at(9_000, at(5_000, None, timing).state, timing).state
    assert at(6_000, state, timing) == ([], state)
