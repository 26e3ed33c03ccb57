"""Windows can follow the days and weeks of a time zone."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from aegis_cluster.client.message import to_ms
from aegis_cluster.errors import ConfigError
from aegis_cluster.stream import Count, StreamProcessor, Tumbling
from aegis_cluster.stream.windows import Calendar
from aegis_cluster.testing import TopologyTestDriver

DAY = timedelta(days=1)


@pytest.mark.parametrize(
    "zone",
    [
        "Europe/Berlin",
        "America/Sao_Paulo",  # its clocks changed at midnight until 2019
        "America/Havana",  # it has the hour after midnight twice
        "Asia/Kathmandu",
        "Pacific/Apia",  # it skipped 30 December 2011
        "UTC",
    ],
)
def test_daily_windows_are_the_days_of_the_time_zone(zone: str) -> None:
    place, calendar = ZoneInfo(zone), Calendar(Tumbling(DAY, zone=zone))
    rng = random.Random(zone)
    first, last = (to_ms(datetime(year, 1, 1, tzinfo=UTC)) for year in (2005, 2030))
    for _ in range(500):
        time = rng.randrange(first, last)
        end = calendar.end_of(time)
        start = calendar.start_of(end)
        assert start <= time < end
        days = {
            datetime.fromtimestamp(moment / 1000, place).date()
            for moment in (start, time, end - 1000)
        }
        assert len(days) == 1
        assert datetime.fromtimestamp((start - 1) / 1000, place).date() not in days
        assert datetime.fromtimestamp(end / 1000, place).date() not in days


@pytest.mark.parametrize("aggregate", [Count(), len])
def test_a_day_with_a_clock_change_has_all_its_records(aggregate: Any) -> None:
    app = StreamProcessor(None, "app")
    days = (
        app.source("in").window(Tumbling(DAY, zone="Europe/Berlin"), grace=0).aggregate(aggregate)
    )
    days.sink("out")
    driver = TopologyTestDriver(app)
    for begin in (datetime(2026, 3, 27, 23, tzinfo=UTC), datetime(2026, 10, 23, 22, tzinfo=UTC)):
        for hour in range(24 * 3):
            driver.pipe("in", hour, key="k", timestamp=begin + timedelta(hours=hour))
            driver.crash()
        driver.advance(begin + 4 * DAY)
    found = driver.read("out")
    assert [m.payload for m in found] == [24, 23, 24, 1, 24, 25, 23]
    assert found[1].headers == {
        "window-start": "2026-03-28T23:00:00+00:00",
        "window-end": "2026-03-29T22:00:00+00:00",
    }
    assert driver._stores["in", 0].scan(b"", b"\xff\xff") == [], (
        "only the task's own progress may be left"
    )


def test_weekly_windows_may_begin_on_mondays() -> None:
    calendar = Calendar(Tumbling(7 * DAY, offset=4 * DAY))
    end = calendar.end_of(to_ms(datetime(2026, 12, 23, tzinfo=UTC)))
    assert end == to_ms(datetime(2026, 12, 28, tzinfo=UTC))
    assert calendar.start_of(end) == to_ms(datetime(2026, 12, 21, tzinfo=UTC))


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ({"zone": "Europe/Atlantis"}, "allowed: a time zone"),
        ({"zone": "../etc/passwd"}, "allowed: a time zone"),
        ({"zone": ""}, "allowed: a time zone"),
        ({"zone": UTC}, "allowed: a time zone"),
        ({"offset": DAY}, "less than the window size"),
        ({"offset": -DAY}, "0 ms or more"),
        ({"size": timedelta(hours=6), "zone": "Europe/Berlin"}, "whole days"),
    ],
)
def test_invalid_calendar_windows_are_refused(given: Any, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        Tumbling(**({"size": DAY} | given))


def test_windows_in_utc_keep_their_earlier_names() -> None:
    """Stored state is found by these names."""
    assert str(Tumbling(DAY)) == "tumbling 1 day, 0:00:00"
    assert str(Tumbling(DAY, zone="Asia/Tokyo")) == "tumbling 1 day, 0:00:00 in Asia/Tokyo"
