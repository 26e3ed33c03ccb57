"""Records with a timestamp in the future, from a fast clock, do not make other records late."""

from __future__ import annotations

import logging
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Misuse
from aegis_cluster.stream import PROCESSING_TIME, Count, Session, Sliding, Stream, StreamProcessor
from aegis_cluster.stream.event_time import milliseconds
from aegis_cluster.stream.runtime.notices import WARN_EVERY_S, WorkerWarnings
from aegis_cluster.testing import TopologyTestDriver

if TYPE_CHECKING:
    from collections.abc import Callable

MINUTE = timedelta(minutes=1)
HOUR, DAY = 3_600, 86_400
NOW = 1_798_000_020
"""This time in seconds is the start of a minute."""


def windowed(kind: Any) -> Callable[[Stream, Stream], Stream]:
    return lambda stream, _: stream.window(kind, grace=0).aggregate(Count())


SHAPES: dict[str, Callable[[Stream, Stream], Stream]] = {
    "tumbling": windowed(MINUTE),
    "sliding": windowed(Sliding(MINUTE)),
    "session": windowed(Session(MINUTE / 12)),
    "repartition": lambda stream, _: windowed(MINUTE)(stream.key_by(lambda _: "k"), stream),
    "streams": lambda stream, other: stream.join(other, lambda a, _: a, within=MINUTE, grace=0),
    "table": lambda stream, other: stream.join(other.to_table(), lambda a, _: a),
    "ttl": lambda stream, other: stream.join(other.to_table(ttl=MINUTE), lambda a, _: a),
    "ttl of aggregates": lambda stream, _: stream.aggregate(Count(), ttl=MINUTE),
}


def results(shape: str, *, wrong: float | None, begin: int = NOW, **settings: Any) -> list[Any]:
    """Return the results of five minutes with a record every 10 seconds.

    wrong: the timestamp of an additional record at the start.
    """
    app = StreamProcessor(None, "app", **settings)
    SHAPES[shape](app.source("in"), app.source("other")).sink("out")
    driver = TopologyTestDriver(app)
    if wrong is not None:
        driver.pipe("in", "wrong", key="x", timestamp=wrong, now=NOW)
        driver.pipe("other", "wrong", key="x", timestamp=wrong, now=NOW)
    for second in range(begin, begin + 300, 10):
        published = max(NOW, second)
        driver.pipe("other", second, key="k", timestamp=second, now=published)
        driver.pipe("in", second, key="k", timestamp=second, now=published)
    return [(m.key, m.payload) for m in driver.read("out") if m.payload != "wrong"]


@pytest.mark.parametrize("begin", [NOW, NOW - 30 * DAY], ids=["live", "old data"])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_record_from_tomorrow_makes_no_other_record_late(shape: str, begin: int) -> None:
    right = results(shape, wrong=None, begin=begin)
    assert len(right) >= 4
    found = results(shape, wrong=NOW + DAY, begin=begin)
    assert [row for row in found if row[0] != "x"] == right


def test_max_ahead_can_be_changed_or_turned_off() -> None:
    right = results("tumbling", wrong=None)
    assert results("tumbling", wrong=NOW + 600, max_ahead=timedelta(minutes=5)) == right
    assert results("tumbling", wrong=NOW + DAY, max_ahead=None) == []
    assert results("tumbling", wrong=NOW + HOUR + 1) == right


@pytest.mark.parametrize("crash", [False, True])
def test_a_record_from_tomorrow_is_in_its_own_window(crash: bool) -> None:
    app = StreamProcessor(None, "app")
    app.source("in").window(MINUTE, grace=0).aggregate(list).sink("out")
    driver = TopologyTestDriver(app)
    for value, time in (("early", NOW + DAY), ("now", NOW), ("now", NOW + 60)):
        driver.pipe("in", value, key="k", timestamp=time, now=NOW)
        if crash:
            driver.crash()
    assert [m.payload for m in driver.read("out")] == [["now"]]
    for time in (NOW + DAY, NOW + DAY + 60):
        driver.pipe("in", "tomorrow", key="k", timestamp=time, now=time)
    assert [m.payload for m in driver.read("out")] == [["now"], ["early", "tomorrow"]]


def test_a_key_with_a_timestamp_far_ahead_still_expires() -> None:
    app = StreamProcessor(None, "app")
    app.source("in").aggregate(Count(), ttl=MINUTE, name="n").sink("out")
    driver = TopologyTestDriver(app)
    for time in (NOW + 1_000 * DAY, NOW):
        driver.pipe("in", 1, key="k", timestamp=time, now=NOW)
    driver.advance(NOW + HOUR)
    assert driver.query("k") == {"n": 2}
    driver.advance(NOW + HOUR + 60)
    assert driver.query("k") == {}


@pytest.mark.parametrize("shape", SHAPES)
def test_stored_state_with_a_timestamp_in_the_future_recovers(shape: str) -> None:
    """Release 0.1.0 stored such state, as it had no limit."""

    def driver(**settings: Any) -> TopologyTestDriver:
        app = StreamProcessor(None, "app", **settings)
        SHAPES[shape](app.source("in"), app.source("other")).sink("out")
        return TopologyTestDriver(app)

    before = driver(max_ahead=None)
    for topic in ("in", "other"):
        before.pipe(topic, "wrong", key="k", timestamp=NOW + DAY)
    after = driver()
    after._stores = before._stores
    after._ends = before._ends
    after.crash()
    for second in range(NOW, NOW + 300, 10):
        after.pipe("other", second, key="k", timestamp=second, now=second)
        after.pipe("in", second, key="k", timestamp=second, now=second)
    assert len(after.read("out")) >= 4
    assert not after.late


@pytest.mark.parametrize(("keyed", "crash"), [(False, False), (False, True), (True, False)])
def test_a_cluster_clock_that_goes_back_reopens_no_window(keyed: bool, crash: bool) -> None:
    """The next leader's clock is two days behind that of the last one."""
    app = StreamProcessor(None, "app")
    source = app.source("in")
    source = source.key_by(lambda _: "k") if keyed else source
    source.window(MINUTE, grace=0).aggregate(list).sink("out")
    driver = TopologyTestDriver(app)
    for second in (0, 30, 60):
        driver.pipe("in", second, key="k", timestamp=NOW + second, now=NOW + second)
    assert [m.payload for m in driver.read("out")] == [[0, 30]]
    for second in (10, 70, 120, 130, 180):
        if crash:
            driver.crash()
        driver.pipe("in", second, key="k", timestamp=NOW + second, now=NOW + second - 2 * DAY)
    assert [m.payload for m in driver.read("out")] == [[60, 70], [120, 130]]
    # Late records are counted since the last start.
    assert sum(driver.late.values()) == (0 if crash else 1)


def test_an_idle_partition_keeps_its_event_time_when_an_older_record_arrives() -> None:
    """A partition was idle for days, and then a leader with a slow clock stores its next record."""
    app = StreamProcessor(None, "app")
    app.source("in").window(MINUTE, grace=0).aggregate(list).sink("out")
    driver = TopologyTestDriver(app)
    driver.pipe("in", "first", key="k", timestamp=NOW, now=NOW)
    driver.advance(NOW + 3 * DAY)
    assert [m.payload for m in driver.read("out")] == [["first"]]
    driver.pipe("in", "late", key="k", timestamp=NOW + 1, now=NOW + DAY)
    driver.pipe("in", "next", key="k", timestamp=NOW + 3 * DAY + 60, now=NOW + DAY)
    driver.pipe("in", "last", key="k", timestamp=NOW + 3 * DAY + 120, now=NOW + 3 * DAY + 120)
    assert [m.payload for m in driver.read("out")] == [["next"]]


def test_processing_time_recovers_after_a_fast_clock() -> None:
    app = StreamProcessor(None, "app")
    source = app.source("in", timestamp=PROCESSING_TIME)
    source.key_by(lambda _: "k").window(MINUTE, grace=0).aggregate(list).sink("out")
    driver = TopologyTestDriver(app)
    for clock in (NOW + DAY, NOW, NOW + 30, NOW + 60):  # the driver takes timestamps as the clock
        driver.pipe("in", clock - NOW, timestamp=clock, now=NOW)
    assert [m.payload for m in driver.read("out")] == [[0, 30]]


def test_warnings_about_late_and_future_records_are_rate_limited(
    caplog: pytest.LogCaptureFixture,
) -> None:
    notices = WorkerWarnings("app", timedelta(hours=1))

    def said(now: float, late: int = 0, ahead: int = 0) -> list[str]:
        caplog.clear()
        cycle: Any = SimpleNamespace(
            dropped=Counter({"window-1": late}),
            ahead=Counter({"in/0": ahead}),
            counts=Counter(),
        )
        notices.add(cycle)
        notices.log_due(now)
        return [record.getMessage() for record in caplog.records]

    with caplog.at_level(logging.WARNING):
        assert said(1) == []
        (first,) = said(2, late=3)
        assert "came too late to the topic app.late: 3 at window-1." in first
        assert said(3, late=4) == said(4, late=5) == []
        late, ahead = said(2 + WARN_EVERY_S, late=1, ahead=2)
        assert "10 at window-1" in late
        assert "dated more than 1:00:00 after they were stored: 2 at in/0." in ahead
        assert said(100 + WARN_EVERY_S) == []


@pytest.mark.parametrize("is_taken", [False, True])
def test_late_records_go_to_the_late_topic_only_without_a_late_stream(is_taken: bool) -> None:
    app = StreamProcessor(None, "app")
    late = (lambda stream: stream.sink("late")) if is_taken else None
    app.source("in").window(MINUTE, grace=0).aggregate(Count(), late=late).sink("out")
    driver = TopologyTestDriver(app)
    for second in (HOUR, 0, 1):
        driver.pipe("in", second, key="k", timestamp=second)
    assert driver.late == {"window-1": 2}
    assert len(driver.read("late")) == (2 if is_taken else 0)
    assert len(driver.read("app.late")) == (0 if is_taken else 2)


@pytest.mark.parametrize("moment", [1e12, 10**400, float("nan"), float("-inf")], ids=range(4))
def test_a_number_that_is_no_time_is_refused_with_the_reason(moment: float) -> None:
    with pytest.raises(Misuse, match="not in the years 1 to 9999"):
        milliseconds(moment, "the time")
