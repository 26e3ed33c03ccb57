"""The comparison measures systems in turns, and compares our figures with the better peer."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

from aegis_cluster.bench.figures import FSYNC, MEMORY
from peers import rows, turn
from peers.compare import Line, available, compare, lines_of, side_by_side
from peers.report import table, to_json
from peers.rows import ROWS, Row, is_rising
from tests.peers.fake import Fake, Forgetful, Module

RATE = Row("calls", "calls", "records/s", (2.0, 1.0))
LATENCY = Row("p50", "median", "p50 ms", (0.5, 0.9))
PAUSE = Row("killed", "pause", "s", figure=0.1)


def line(row, durability=FSYNC, **values):
    return Line(row, durability, {name: [value] for name, value in values.items()})


@pytest.mark.parametrize(
    ("found", "ratio", "reached"),
    [
        (line(RATE, ours=200.0, kafka=100.0, nats=50.0), 2.0, True),
        (line(RATE, ours=199.0, kafka=50.0, nats=100.0), 1.99, False),
        (line(RATE, MEMORY, ours=100.0, kafka=100.0), 1.0, True),
        (line(LATENCY, ours=1.0, kafka=2.0, nats=4.0), 0.5, True),
        (line(LATENCY, ours=1.0, kafka=4.0, nats=1.0), 1.0, False),
        (line(PAUSE, ours=0.1, kafka=10.0), 0.01, True),
        (line(PAUSE, ours=0.2, kafka=10.0), 0.02, False),
        (line(PAUSE, ours=0.1), None, True),
        (line(RATE, ours=200.0), None, None),
        (line(RATE, kafka=200.0), None, None),
        (line(Row("p99", "worst", "p99 ms"), ours=1.0, kafka=2.0), 0.5, None),
    ],
)
def test_a_goal_is_for_the_ratio_to_the_better_peer_or_for_our_figure(found, ratio, reached):
    assert found.ratio == ratio
    assert found.reached is reached


def test_the_gateway_is_compared_with_kafka_and_is_no_peer():
    found = line(RATE, ours=400.0, gateway=300.0, kafka=100.0, nats=200.0)
    assert (found.ratio, found.gateway_ratio) == (2.0, 3.0)
    assert table([found], ["ours"])[2].endswith("| **2.00** | ≥ 2 | yes | **3.00** |")


def compared(modules, place, durabilities, rounds, tell):
    async def take(name, one):
        return await turn.take(modules[name], one, lambda _: None)

    turns = [turn.Turn(str(place), one, 0.005, rounds) for one in durabilities]
    return lines_of(asyncio.run(compare([*modules], turns, tell, take)))


@pytest.fixture
def warm_at_once(monkeypatch):
    monkeypatch.setattr(rows, "is_rising", lambda speeds: not speeds)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_at_once")
def test_every_row_is_measured_with_every_system(tmp_path):
    systems = {"keys": Module(), "kafka": Module()}
    lines = compared(systems, tmp_path, (FSYNC, MEMORY), 2, lambda _: None)
    assert [(one.durability, one.row) for one in lines] == [
        (durability, row) for durability in (FSYNC, MEMORY) for row in ROWS
    ]
    for one in lines:
        count = 1 if one.row.unit == rows.PAUSE else 2
        assert {name: len(values) for name, values in one.values.items()} == (
            {"kafka": 2} if one.row.name == "awaited" else {"keys": count, "kafka": count}
        ), "the fake has no call that is awaited"
        assert all(value > 0 for values in one.values.values() for value in values)
    assert systems["keys"].started == [(True, True), (False, True)]
    assert systems["kafka"].started == [(True, False), (False, False)]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("speeds", "rising"),
    [
        ([100] * 5, True),
        ([100] * 6, False),
        ([40, 80, 100, 104, 98, 103], False),
        ([40, 50, 60, 70, 80, 90], True),
        ([100 + 2 * round_ for round_ in range(30)], True),
        ([40] * 10 + [100] * 20, False),
    ],
)
def test_a_rate_rises_until_a_third_of_the_rounds_has_brought_no_gain(speeds, rising):
    assert is_rising(speeds) is rising


@pytest.mark.slow
def test_only_rounds_after_the_rise_are_measured(tmp_path, monkeypatch):
    rates = iter([1, 2, 3, 4, 5, 6, 6, 6, 6, 6, 6, 7, 8])

    async def round_(*_):
        return dict.fromkeys(("batches", "calls", "large", "read"), next(rates)) | {"p50": 1}

    monkeypatch.setattr(rows, "_round", round_)
    one = turn.Turn(str(tmp_path), FSYNC, 0.005, 3)
    assert asyncio.run(turn.take(Module(Fake), one, lambda _: None))["batches"] == [6, 7, 8]


@pytest.mark.slow
def test_single_writes_are_measured_side_by_side(tmp_path):
    systems = {"ours": Module(), "nats": Module()}
    found = asyncio.run(side_by_side(systems, tmp_path, MEMORY, 0.2))
    assert list(found) == ["ours", "nats"]
    assert all(ms > 0 for ms in found.values())
    assert [one.started for one in systems.values()] == [[(False, False)]] * 2
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.usefixtures("warm_at_once")
def test_a_system_that_loses_records_is_left_out_and_the_others_go_on(tmp_path):
    systems = {"ours": Module(), "kafka": Module(Forgetful)}
    told = []
    lines = compared(systems, tmp_path, (FSYNC,), 1, told.append)
    assert {name for one in lines for name in one.values} == {"ours"}
    assert any(text.startswith("kafka failed: WrongCount: ") for text in told)


def test_a_missing_program_or_client_is_named(monkeypatch):
    monkeypatch.setenv("PATH", "")
    monkeypatch.delitem(sys.modules, "peers.nats", raising=False)
    monkeypatch.setitem(sys.modules, "nats", None)
    told = []
    versions, systems = available(("ours", "kafka", "nats"), told.append)
    assert list(systems) == ["ours"]
    assert len(versions) == 1
    assert told == [
        "kafka is left out: java cannot be found on PATH.",
        "nats is left out: its client is missing (pip install nats-py).",
    ]


def test_the_report_has_figures_ratios_and_goals():
    lines = [
        Line(RATE, FSYNC, {"ours": [150.0, 250.0, 200.0], "kafka": [100.0]}),
        line(PAUSE, ours=0.15, kafka=10.0),
        line(LATENCY, MEMORY, ours=1.0),
    ]
    text = "\n".join(table(lines, ["ours", "kafka"]))
    assert "| calls, records/s | 200 (150..250) | 100 | **2.00** | ≥ 2 | yes |" in text
    assert "| pause, s | 0.15 | 10.0 | **0.01** | ≤ 0.1 s | no |" in text
    assert "| median, p50 ms | 1.00 | – |  | ≤ 0.9 |  |" in text
    assert json.loads(json.dumps([to_json(one) for one in lines]))[0]["better_peer"] == "kafka"
