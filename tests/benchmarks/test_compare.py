"""The sides of a row take turns, and only checked figures are kept."""

from __future__ import annotations

import sys
from collections import defaultdict

import pytest
from click.testing import CliRunner

from aegis_cluster.bench.figures import WrongCount
from tests.benchmarks.fake import Fake, Forgetful, Player
from tools.benchmarks import compare, windows
from tools.benchmarks.__main__ import main
from tools.benchmarks.compare import Comparison, How, available, is_rising, warm_up
from tools.benchmarks.player import named
from tools.benchmarks.rows import ROWS


@pytest.fixture
def compared(monkeypatch, tmp_path):
    def run(sides, is_quick=True, **systems):
        events, systems = [], defaultdict(Fake, systems)
        monkeypatch.setattr(compare, "settle", lambda: None)
        monkeypatch.setattr(compare, "Remote", lambda name, *_: Player(name, systems[name], events))
        comparison = Comparison(How(tmp_path, 0.001, 2, print, is_quick))
        return dict(comparison.run(sides)), events, comparison.failures

    return run


def test_sides_take_turns_and_one_kafka_serves_with_and_without_syncs(compared):
    rows, events, _ = compared({"one_write": ["ours", "kafka", "kafka-unsynced"]})
    first = [("ours", None), ("kafka", True), ("kafka", False)]
    assert [event[1:] for event in events if event[0] == "turn"] == first + first[::-1]
    assert [len(turns) for turns in rows["one_write"].values()] == [2, 2, 2]


def test_a_system_runs_from_its_first_row_to_its_last(compared):
    _, events, _ = compared({"batches": ["kafka", "nats"], "read": ["ours"], "large": ["kafka"]})
    assert [f"{what} {name}" for what, name, _ in events if what in ("start", "close")] == [
        *("start kafka", "start nats", "close nats", "start ours", "close ours", "close kafka")
    ]


def test_the_turn_that_warms_up_does_not_count(compared):
    rows, events, _ = compared({"batches": ["ours"]}, is_quick=False)
    assert (len(rows["batches"]["ours"]), events.count(("turn", "ours", None))) == (2, 3)


def test_a_system_that_loses_records_is_left_out_and_the_others_go_on(compared):
    sides = dict.fromkeys(("batches", "read", "one_write"), ("kafka", "kafka-unsynced", "ours"))
    rows, _, failures = compared(sides, kafka=Forgetful())
    assert [[*turns] for turns in rows.values()] == [["ours"]] * 3
    assert [text.split(": ")[:3] for text in failures] == [
        [row, "kafka failed", "WrongCount"] for row in sides
    ]


@pytest.mark.parametrize(
    ("speeds", "rising"),
    [
        ([100] * 2, True),
        ([100] * 6, False),
        ([40, 80, 100, 104, 98, 103], False),
        ([40, 50, 60, 70, 80, 90], True),
        ([100 + 2 * round_ for round_ in range(30)], True),
        ([40] * 10 + [100] * 20, False),
    ],
)
def test_a_rate_rises_until_a_third_of_the_turns_has_brought_no_gain(speeds, rising):
    assert is_rising(speeds) is rising


def test_warming_up_ends_after_the_rise():
    rates = iter([1, 2, 3, 4, 5, 6, 6, 6, 6, 6, 6, 7, 8])
    warm_up(lambda: {"rate": next(rates)}, 0)
    assert [*rates] == [7, 8]


def test_a_missing_program_or_client_is_named(monkeypatch):
    monkeypatch.setenv("PATH", "")
    monkeypatch.delitem(sys.modules, "tools.benchmarks.nats", raising=False)
    monkeypatch.setitem(sys.modules, "nats", None)
    reported = []
    assert [*available(ROWS["read"], ("ours", "kafka", "nats"), reported.append)] == ["ours"]
    assert reported == [
        "kafka is left out: java cannot be found on PATH.",
        "nats is left out: Python's module nats is not installed.",
    ]


def test_every_function_that_a_row_names_exists():
    for row in ROWS.values():
        assert all(
            callable(named(reference))
            for reference in (row.work, row.peer_work, row.needs)
            if reference
        )


def test_a_cold_kafka_does_not_get_onto_the_page():
    said = CliRunner().invoke(main, ["--ratios", "--quick", "--page"])
    assert (said.exit_code, "warm Kafka" in said.output) == (2, True)


def test_results_of_windows_must_be_there_once_each():
    wanted = windows.closed([((0, "a"), 1), ((0, "b"), 2), ((60, "a"), 3)])
    windows.check([((0, "b"), 2), ((0, "a"), 1)], wanted)
    for wrong in (wanted[1:], wanted + wanted[:1], [((0, "a"), 99), wanted[1]]):
        with pytest.raises(WrongCount):
            windows.check(wrong, wanted)
