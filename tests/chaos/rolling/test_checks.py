"""Each check accepts a history that keeps its promise and rejects one that breaks it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from chaos.processes.checks import Verdict
from chaos.rolling.checks import CHECKS, judge_all

if TYPE_CHECKING:
    from pathlib import Path

Note = dict[str, Any]
SECOND = 1_000_000

HISTORY: list[Note] = [
    {"kind": "topic", "partitions": 1},
    {"kind": "final", "partition": 0, "records": [[0, "a"], [1, "b"]]},
]


def written(after_s: float, at_s: float, writer: str = "old") -> Note:
    return {
        "kind": "written",
        "writer": writer,
        "after_us": int(after_s * SECOND),
        "t": int(at_s * SECOND),
    }


def append(name: str, outcome: str, version: int, expected: int) -> Note:
    return {
        "kind": "append",
        "stream": "s",
        "ids": [name],
        "expected": expected,
        "invoked": SECOND,
        "outcome": outcome,
        "version": version,
    }


def good() -> list[Note]:
    """A history with two messages, two events and one restart. Both clients write after it."""
    return [
        {"kind": "limit", "gap_s": 1.0},
        written(0.2, 2),
        {"kind": "turn", "what": "node-1 stopped", "t": 3 * SECOND},
        written(0.9, 4),
        written(0.4, 4, "new"),
        append("e1", "ok", 0, -1),
        append("e2", "unknown", -1, 0),
        append("e3", "refused", 0, -1),
        {"kind": "stream", "stream": "s", "ids": ["e1", "e2"]},
        {"kind": "got", "places": [[0, 0], [0, 1]]},
        {"kind": "acknowledged", "place": [0, 0]},
        {"kind": "unsure", "place": [0, 1]},
        {"kind": "got", "places": [[0, 1]]},
        {"kind": "counts", "counts": {"0": [1, 2]}},
    ]


def without(*kinds: str) -> list[Note]:
    return [note for note in good() if note["kind"] not in kinds]


def verdicts(directory: Path, notes: list[Note]) -> dict[str, Verdict]:
    for prefix, several in (("history", HISTORY), ("rolling", notes)):
        timed = [{"t": 5 * SECOND + n, **note} for n, note in enumerate(several)]
        lines = [json.dumps(note) + "\n" for note in timed]
        (directory / f"{prefix}-run.jsonl").write_text("".join(lines))
    names = {check.__name__ for check in CHECKS}
    _, judgements = judge_all(directory)
    return {
        judgement.check: judgement.verdict for judgement in judgements if judgement.check in names
    }


def test_a_good_history_is_valid(tmp_path: Path) -> None:
    assert verdicts(tmp_path, good()) == {check.__name__: Verdict.VALID for check in CHECKS}


BROKEN: list[tuple[str, list[Note], str]] = [
    ("somebody waits long", [*good(), written(1.2, 5)], "write_gap"),
    ("a client writes no more", [*good(), written(0.1, 2.5, "third")], "stopped_writing"),
    (
        "an event is gone",
        [*without("stream"), {"kind": "stream", "stream": "s", "ids": ["e2"]}],
        "events",
    ),
    ("handed out again", [*good(), {"kind": "got", "places": [[0, 0]]}], "crew_again"),
    ("acknowledged twice", [*good(), {"kind": "acknowledged", "place": [0, 0]}], "crew_again"),
    ("never handled", without("unsure"), "crew_unseen"),
    (
        "counted twice",
        [*without("counts"), {"kind": "counts", "counts": {"0": [1, 2, 2]}}],
        "counted",
    ),
    ("not counted", [*without("counts"), {"kind": "counts", "counts": {"0": [1]}}], "counted"),
]


@pytest.mark.parametrize(
    ("notes", "expected"), [row[1:] for row in BROKEN], ids=[row[0] for row in BROKEN]
)
def test_a_history_that_breaks_a_promise_is_invalid(
    tmp_path: Path, notes: list[Note], expected: str
) -> None:
    found = verdicts(tmp_path, notes)
    assert [name for name, verdict in found.items() if verdict is Verdict.INVALID] == [expected]


def test_every_check_has_an_invalid_history() -> None:
    assert {row[2] for row in BROKEN} == {check.__name__ for check in CHECKS}


def test_an_empty_history_leaves_every_check_but_crew_again_unknown(tmp_path: Path) -> None:
    assert set(verdicts(tmp_path, []).values()) <= {Verdict.UNKNOWN, Verdict.VALID}
    found = verdicts(tmp_path, [])
    assert [name for name, verdict in found.items() if verdict is Verdict.VALID] == ["crew_again"]
