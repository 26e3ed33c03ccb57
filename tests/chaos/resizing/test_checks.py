"""Each check of a restored cluster accepts one that is right, and rejects one that is not."""

from __future__ import annotations

import json

import pytest

from chaos.processes.checks import Verdict
from chaos.resizing.checks import CHECKS, Restored, judge
from chaos.rolling.checks import read

BEGAN, ENDED = 10, 20


def sent(value, at):
    return [
        {"kind": "send", "id": value, "producer": "p", "partition": 0, "value": value, "t": at},
        {"kind": "sent", "id": value, "outcome": "ok", "t": at},
    ]


def committed(topic, values):
    rows = [[0, offset, value] for offset, value in enumerate(values)]
    return {"kind": "committed", "topic": topic, "partitions": [0], "rows": rows}


def appended(ids, version, at):
    reported = {"kind": "append", "stream": "s", "expected": version - 1, "outcome": "ok"}
    return reported | {"ids": ids, "version": version, "invoked": at, "t": at}


def cluster(directory, values, history, events, notes, *, feed=(1, 2), **wrong):
    orders = wrong.get("orders", values)
    moves = [f"t/{order}/{role}" for order in orders for role in ("from", "to")]
    history = [
        {"kind": "topic", "partitions": 1},
        *history,
        {"kind": "final", "partition": 0, "records": list(enumerate(values))},
        committed("results", [f"t/{order}/result" for order in orders]),
        committed("accounts", moves[wrong.get("torn", 0) :]),
    ]
    notes = [
        *notes,
        {"kind": "stream", "stream": "s", "ids": events},
        {"kind": "feed", "numbers": feed, "last": 2},
        {"kind": "counts", "counts": {"0": wrong.get("counts", [1, 2, 3])}},
    ]
    directory.mkdir()
    for name, lines in (("history-run", history), ("rolling-run", notes)):
        text = "".join(json.dumps({"t": 99} | line) + "\n" for line in lines)
        (directory / f"{name}.jsonl").write_text(text, encoding="utf-8")
    return read(directory)


def handled(offset, at):
    return [
        {"kind": "got", "places": [[0, offset]], "t": at},
        {"kind": "acknowledged", "place": [0, offset], "t": at},
    ]


def verdicts(path, values=("a1", "a2", "c1"), events=("e1", "e2", "n1"), got=(1, 2), **wrong):
    original = cluster(
        path / "original",
        ["a1", "a2", "a3"],
        [*sent("a1", 1), *sent("a2", 2), *sent("a3", 30)],
        ["e1", "e2", "e3"],
        [*handled(0, 3), *handled(1, 25), appended(["e1", "e2"], 0, 1), appended(["e3"], 2, 30)],
    )
    history = [*sent("c1", 40), *wrong.pop("history", [])]
    notes = [note for offset in got for note in handled(offset, 41)]
    notes.append(appended(["n1"], 2, 40))
    copy = cluster(path / "copy", values, history, events, notes, **wrong)
    judgements = judge(Restored(original, copy, BEGAN, ENDED), "")
    return {judgement.check.strip(": "): judgement.verdict for judgement in judgements}


WRONG = [
    ("records", {"values": ["a1", "c0", "c1"]}),
    ("records", {"values": ["a2", "a1", "c1"]}),
    ("records", {"values": ["a1", "a2", "a3", "c1"]}),
    ("records", {"values": ["a1", "a2", "c2"]}),
    ("orders", {"orders": ["a1", "c1"]}),
    ("orders", {"orders": ["a1", "a2", "a2", "c1"]}),
    ("orders", {"orders": ["a1", "a2", "a3", "c1"]}),
    ("transfers", {"torn": 1}),
    ("crew", {"got": (0, 1, 2)}),
    ("crew", {"got": (2,)}),
    ("crew", {"got": (1,)}),
    ("streams", {"events": ["e1", "x", "n1"]}),
    ("streams", {"events": ["e2", "e1", "n1"]}),
    ("streams", {"events": ["e1", "e2"]}),
    ("feeds", {"feed": [2]}),
    ("feeds", {"feed": [1, 1, 2]}),
    ("counted", {"counts": [1, 2, 4]}),
    ("works", {"history": [{"kind": "error", "who": "c", "what": "KeyError"}]}),
    ("works", {"history": [{"kind": "not_healed", "what": "readers do not end"}]}),
]


def test_a_cluster_that_has_gone_on_from_one_point_is_valid(tmp_path):
    assert verdicts(tmp_path) == {check.__name__: Verdict.VALID for check in CHECKS}


@pytest.mark.parametrize(("check", "wrong"), WRONG)
def test_each_check_can_fail(check, wrong, tmp_path):
    assert verdicts(tmp_path, **wrong)[check] is Verdict.INVALID


def test_no_check_lacks_such_a_case():
    assert {check for check, _ in WRONG} == {check.__name__ for check in CHECKS}
