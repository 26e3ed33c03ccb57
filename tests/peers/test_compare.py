"""The comparison measures systems in turns, and compares our figures with the better peer."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

from aegis_cluster.bench.figures import FSYNC, MEMORY
from peers.compare import Line, available, compare, side_by_side
from peers.report import plot, table, to_json
from peers.rows import ROWS, Row
from tests.peers.fake import Forgetful, Module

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


@pytest.mark.slow
def test_every_row_is_measured_with_every_system_in_turns(tmp_path):
    systems = {"ours": Module(), "kafka": Module()}
    told = []
    lines = asyncio.run(compare(systems, tmp_path, (FSYNC, MEMORY), 0.02, 2, told.append))
    assert [(one.durability, one.row) for one in lines] == [
        (durability, row) for durability in (FSYNC, MEMORY) for row in ROWS
    ]
    for one in lines:
        assert {name: len(values) for name, values in one.values.items()} == (
            {"kafka": 2} if one.row.name == "awaited" else {"ours": 2, "kafka": 2}
        ), "the fake has no call that is awaited"
        assert all(value > 0 for values in one.values.values() for value in values)
    assert [text for text in told if text.startswith("turn")] == [
        f"turn {turn} of 2: {name}, {durability}"
        for turn, names in ((1, ("ours", "kafka")), (2, ("kafka", "ours")))
        for durability in (FSYNC, MEMORY)
        for name in names
    ]
    assert systems["ours"].durabilities == [True, False, True, False]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_single_writes_are_measured_side_by_side(tmp_path):
    systems = {"ours": Module(), "nats": Module()}
    found = asyncio.run(side_by_side(systems, tmp_path, MEMORY, 0.2))
    assert list(found) == ["ours", "nats"]
    assert all(ms > 0 for ms in found.values())
    assert [one.durabilities for one in systems.values()] == [[False], [False]]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_system_that_loses_records_is_left_out_and_the_others_go_on(tmp_path):
    systems = {"ours": Module(), "kafka": Module(Forgetful)}
    told = []
    lines = asyncio.run(compare(systems, tmp_path, (FSYNC,), 0.02, 1, told.append))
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


@pytest.mark.slow
def test_the_report_has_figures_ratios_and_goals(tmp_path):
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
    plot(lines, "a title", tmp_path / "peers.png")
    assert (tmp_path / "peers.png").read_bytes().startswith(b"\x89PNG")
