"""Aggregates mean the same everywhere, and each result has its own place in a sink."""

from __future__ import annotations

import math
from datetime import timedelta
from decimal import Decimal
from itertools import permutations

import pytest

from aegis_cluster.errors import ConfigError, ProcessingFailed
from aegis_cluster.stream import Avg, Count, Max, Min, Session, StreamProcessor, Sum, TableSink
from aegis_cluster.stream.sinks.write_table_step import WriteTableStep
from aegis_cluster.testing import TopologyTestDriver
from tests.stream.deploying import opened_shop
from tests.stream.test_sinks import File

HOUR = 3_600


@pytest.mark.parametrize(
    "values",
    [
        [None, 5, 3],
        [None, None],
        [0, None],
        [1.5, math.nan, 2],
        [Decimal("1" * 40), None, Decimal("0.5")],
        [Decimal("NaN"), Decimal(1)],
        [timedelta(1), None, timedelta(hours=5)],
    ],
    ids=str,
)
def test_an_aggregate_is_the_same_in_a_window_a_stream_and_a_table(values):
    parts = {kind.__name__: kind("v") for kind in (Count, Sum, Avg, Min, Max)} | {"all": Count()}
    results = set()
    for order in permutations(values):
        app, got = StreamProcessor(None, "app"), [[], [], []]
        records = app.source("in").map(lambda index, order=order: {"v": order[index]})
        records.to_table().group_by(lambda _: 0).aggregate(parts).sink(got[0].append)
        together = records.key_by(lambda _: 0)
        together.aggregate(parts).sink(got[1].append)
        together.window("1h", grace=0).aggregate(parts).sink(got[2].append)
        driver = TopologyTestDriver(app)
        for index in range(len(order)):
            driver.pipe("in", index, key=str(index), timestamp=0)
        driver.finish()
        results |= {repr(each[-1]) for each in got}
    assert len(results) == 1, results


def test_a_skipped_row_leaves_no_old_value_in_a_topic():
    app = StreamProcessor(None, "app", on_error="skip")
    app.table("in").group_by(lambda _: "all").aggregate(Sum(float)).sink("out")
    driver = TopologyTestDriver(app)
    for key, value in [("a", "1"), ("b", "nan"), ("b", None)]:
        driver.pipe("in", value, key=key)
    assert [message.payload for message in driver.read("out")] == [1.0, None, 1.0]


# ---- table sinks


def write_windows(db, sink, between=lambda results: results):
    app = StreamProcessor(None, "app")
    between(app.source("in").window("1h", grace=0).aggregate(Sum("n"))).sink(sink)
    driver = TopologyTestDriver(app)
    for hour, n in enumerate([1, None, 3]):
        for key in "ab":
            driver.pipe("in", {"n": n}, key=key, timestamp=hour * HOUR)
    driver.finish()
    return [name for _, name, *_ in db("PRAGMA table_info(t)")]


@pytest.mark.parametrize("key", [(), "shop", ("window_start", "shop")])
def test_each_window_of_each_key_gets_a_row(tmp_path, key):
    db = File(tmp_path / "report.db")
    names = write_windows(db, TableSink(db.path, "t", key=key), lambda r: r.map(lambda v: v))
    assert names == ["shop" if key else "key", "window_start", "window_end", "value"]
    rows = [(key, start[11:16], end[11:16], n) for key, start, end, n in db.rows()]
    hours = enumerate([1, None, 3])
    assert sorted(rows) == sorted(
        (k, f"0{h}:00", f"0{h + 1}:00", n) for h, n in hours for k in "ab"
    )


def test_a_table_that_has_no_space_for_windows_is_refused_unless_only_the_last_is_wanted(tmp_path):
    db = File(tmp_path / "report.db")
    db("CREATE TABLE t (shop PRIMARY KEY, value)")
    with pytest.raises(ProcessingFailed, match=r"one row for each \(shop\).* to_table"):
        write_windows(db, TableSink(db.path, "t"))
    write_windows(db, TableSink(db.path, "t"), lambda results: results.to_table())
    assert db.rows() == [("a", 3), ("b", 3)]


def test_results_that_an_earlier_release_has_left_without_windows_get_no_row(tmp_path, monkeypatch):
    db = File(tmp_path / "report.db")
    windows = iter([{"window_start": "noon"}])  # this release has written one result before
    monkeypatch.setattr(WriteTableStep, "_window", lambda *_: next(windows, {}))
    db("CREATE TABLE t (key, window_start, value, PRIMARY KEY (key, window_start))")
    with pytest.raises(ProcessingFailed, match=r"without their windows.*aegis stream reset"):
        write_windows(db, TableSink(db.path, "t"))
    assert db("SELECT * FROM t WHERE window_start IS NULL") == []


def test_early_results_of_sessions_have_no_rows():
    windows = StreamProcessor(None, "app").source("in").window(Session("1m"), grace=0)
    with pytest.raises(ConfigError, match="grow and merge"):
        windows.aggregate(
            Count(), every="1s", early=lambda results: results.sink(TableSink("a.db", "t"))
        )


def test_an_array_is_one_column_of_a_key(tmp_path):
    db, app = File(tmp_path / "report.db"), StreamProcessor(None, "app")
    app.table("in").group_by("tags").aggregate(Count()).sink(TableSink(db.path, "t"))
    driver = TopologyTestDriver(app)
    for key, tags in [("1", ["a", "b"]), ("2", ["a"]), ("3", []), ("4", ["c"]), ("4", ["a"])]:
        driver.pipe("in", {"tags": tags}, key=key)
    assert db.rows() == [('["a", "b"]', 1), ('["a"]', 2), ("[]", 1)]


# ---- nightly runs


@pytest.mark.simulation
@pytest.mark.usefixtures("quiet")
def test_a_run_to_the_end_may_leave_its_last_windows_to_the_next(tmp_path):
    with opened_shop(tmp_path, partitions=2) as shop:
        orders = shop.app().source("orders").key_by("customer")
        app = orders.window("1h", grace=0).aggregate(Sum("total")).sink("out")
        for seconds, results in [((0, 10, HOUR), [2]), ((HOUR + 10, 2 * HOUR), [2, 2])]:
            for second in seconds:
                shop.order(1, second=second)
            assert shop.run(shop.start(app).finish(close_windows=False)).late == 0
            assert shop.payloads("out") == results
