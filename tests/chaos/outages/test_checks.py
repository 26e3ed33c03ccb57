"""The checks of a run of outages can fail, and its seed decides its rounds."""

import pytest

from chaos.outages.faults import FAULTS, SECONDS, rounds_of
from chaos.outages.history import WriteHistory
from chaos.outages.pauses import Progress, Table


@pytest.mark.parametrize(
    ("found", "problems"),
    [
        ("abc", []),
        ("ac", ["t/0: lost: b"]),
        ("abbc", ["t/0: doubled: b"]),
        ("abcx", ["t/0: there without being acknowledged: x"]),
        ("acb", ["t/0: out of order"]),
    ],
)
def test_what_is_stored_has_to_equal_what_was_acknowledged(found, problems):
    history = WriteHistory()
    history.written["t/0"] += "abc"
    assert list(history.problems({"t/0": list(found)})) == problems


def test_a_reader_has_to_get_everything_and_nothing_that_it_has_settled():
    history = WriteHistory()
    history.written["t/0"] += "ab"
    for _ in range(2):
        history.delivered("queue", "a")
    history.settled("queue", "a")
    assert history.unread("queue", ["t/0"]) == ["b"]
    assert list(history.problems({"t/0": ["a", "b"]})) == []
    history.delivered("queue", "a")
    assert list(history.problems({"t/0": ["a", "b"]})) == [
        "queue: delivered again after they were settled: a"
    ]


def test_a_commit_without_an_outcome_excuses_only_what_does_not_come_again():
    history = WriteHistory()
    history.written["t/0"] += "abc"
    history.in_doubt("group", "ab")
    assert history.unread("group", ["t/0"]) == ["c"]
    history.delivered("group", "b")
    assert history.unread("group", ["t/0"]) == ["b", "c"]
    assert list(history.problems({"t/0": list("abc")})) == []


def test_a_lane_that_stands_still_is_not_hidden_by_the_others():
    progress = Progress()
    progress.expect("group", "never")
    for second in range(1, 20):
        progress.note("producer", 0, second, second + 0.5)
    for begun, done in ((1, 1), (1, 9), (9, 10), (10, 16)):
        progress.note("producer", 1, begun, done)
    assert progress.behind(11) == ["group never", "producer 1"]
    assert progress.longest(9.5) == {"group": 0, "producer": 6}


def test_the_table_keeps_the_longest_pause():
    table = Table()
    table.note("cut", {"producer": 5.24, "Java": 9.0})
    table.note("cut", {"producer": 1.0, "queue": 2.0})
    assert table.above(5) == ["cut: producer has paused for 5.2 s, more than 5 s"]
    assert table.markdown().splitlines()[::2] == [
        "| fault | producer | queue | Java |",
        "| cut | 5.2 | 2.0 | 9.0 |",
    ]


def test_each_variant_lasts_until_all_go_on_and_each_fault_also_heals_by_the_seed():
    rounds = rounds_of(7, FAULTS)
    held = [(each.fault, each.variant) for each in rounds if each.seconds is None]
    assert held == [(fault, variant) for fault in FAULTS for variant in FAULTS[fault]]
    timed = {each.fault: each.seconds for each in rounds if each.seconds is not None}
    assert timed.keys() == FAULTS.keys()
    assert all(SECONDS[0] <= seconds <= SECONDS[1] for seconds in timed.values())
    assert rounds == rounds_of(7, FAULTS) != rounds_of(8, FAULTS)
    assert rounds_of(7, ["bridge"]) == [each for each in rounds if each.fault == "bridge"]
