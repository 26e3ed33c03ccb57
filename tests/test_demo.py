"""The demo finds every difference between the published and the consumed rows, and cleans up."""

from __future__ import annotations

import importlib.util
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from tests.pages.blocks import blocks, commands, matches
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

ROOT = Path(__file__).parents[1]


def load_demo() -> ModuleType:
    spec = importlib.util.spec_from_file_location("demo", ROOT / "tools" / "demo.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["demo"] = module  # dataclasses look up their module by its name
    spec.loader.exec_module(module)
    return module


demo = load_demo()

ROWS: list[tuple[str | None, str]] = [
    ("N1", "first"),
    ("N2", "second"),
    ("N1", "third"),
    (None, "fourth"),
    (None, "fifth"),
]


def ledger(rows: list[tuple[str | None, str]]) -> Any:
    found = demo.Ledger()
    for key, value in rows:
        found.add(key, {"value": value})
    return found


@pytest.mark.parametrize(
    "rows",
    [
        ROWS,
        [ROWS[1], ROWS[0], ROWS[2], ROWS[4], ROWS[3]],
        [*ROWS[3:], *ROWS[:3]],
    ],
    ids=["as it was", "other keys between", "rows without a key anywhere"],
)
def test_rows_in_the_same_order_for_each_key_are_accepted(
    rows: list[tuple[str | None, str]],
) -> None:
    demo.compare(ledger(ROWS), ledger(rows))


@pytest.mark.parametrize(
    ("rows", "says"),
    [
        (ROWS[:-1], "1 rows of the file are missing and 0"),
        (ROWS[1:], "1 rows of the file are missing and 0"),
        ([*ROWS, ROWS[0]], "0 rows of the file are missing and 1 rows are there too often"),
        ([*ROWS, ROWS[3]], "1 rows are there too often"),
        ([*ROWS[:4], ("N1", "other")], "1 rows of the file are missing and 1"),
        ([ROWS[2], *ROWS[:2], *ROWS[3:]], "the rows of 1 aircraft are not in the order"),
        ([("N2", "first"), *ROWS[1:]], "the rows of 2 aircraft are not in the order"),
        ([(None, "first"), *ROWS[1:]], "not in the order"),
        ([*ROWS[:4], ("N3", "fifth")], "rows came back under other keys"),
    ],
)
def test_every_difference_between_rows_is_found(
    rows: list[tuple[str | None, str]], says: str
) -> None:
    with pytest.raises(demo.ComparisonFailed, match=says):
        demo.compare(ledger(ROWS), ledger(rows))


def test_the_sample_matches_its_readme() -> None:
    found = demo.ledger_of(demo.SAMPLE)
    assert found.rows == 25_000
    assert found.without_key.total() == 107
    assert len(found.by_key) > 2_000
    assert max(found.all_rows().values()) == 1


SIGNAL_IN_FINALIZER = """
import signal
import sys

from tools import demo

class Garbage:
    def __del__(self):
        signal.raise_signal(signal.{name})

def say(text):
    print(text, flush=True)
    if {after!r} in text:
        Garbage()

demo.say = say
sys.exit(demo.main())
"""


@contextmanager
def running_demo(temporary: Path, program: str = "") -> Iterator[subprocess.Popen[str]]:
    """Run the demo as a process whose temporary directory is below `temporary`."""
    arguments = ["-c", program] if program else [str(ROOT / "tools" / "demo.py")]
    process = subprocess.Popen(
        [sys.executable, *arguments],
        env={**os.environ, "TMPDIR": str(temporary), "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.terminate()
        process.communicate()


def left_behind(temporary: Path) -> list[str]:
    """Return the remaining files, and the processes whose command line names that directory."""
    files = [str(path) for path in temporary.iterdir()]
    return files + [
        " ".join(process.info["cmdline"])
        for process in psutil.process_iter(["cmdline"])
        if any(str(temporary) in word for word in process.info["cmdline"] or [])
    ]


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(300)
class TestRuns:
    def test_the_demo_runs_to_its_end_and_leaves_nothing_behind(self, tmp_path: Path) -> None:
        with running_demo(tmp_path) as process:
            said, _ = process.communicate(timeout=110)
        assert process.returncode == 0, said
        assert "25,000 rows acknowledged" in said
        assert "kill -9 for node-" in said
        assert "nothing lost, nothing twice" in said
        readme = blocks((ROOT / "README.md").read_text("utf-8"))
        shown = dict(pair for block in readme for pair in commands(block))
        assert matches(shown["./tools/demo"], said), said
        assert left_behind(tmp_path) == []

    @pytest.mark.parametrize(
        ("number", "after"),
        [
            (signal.SIGINT, "Starting 3 nodes"),
            (signal.SIGTERM, "Publishing"),
        ],
        ids=["ctrl-c at the start", "sigterm while publishing"],
    )
    def test_the_demo_cleans_up_when_it_is_interrupted(
        self, tmp_path: Path, number: signal.Signals, after: str
    ) -> None:
        with running_demo(tmp_path) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if after in line:
                    break
            process.send_signal(number)
            rest = process.stdout.read()
            assert process.wait(60) == 130
        assert "Traceback" not in rest
        wait_until(lambda: left_behind(tmp_path) == [], "everything is gone")

    @pytest.mark.parametrize(
        ("name", "after"),
        [("SIGINT", "Starting 3 nodes"), ("SIGHUP", "Publishing"), ("SIGINT", "is restarted")],
    )
    def test_a_signal_during_a_finalizer_is_not_lost(
        self, tmp_path: Path, name: str, after: str
    ) -> None:
        program = SIGNAL_IN_FINALIZER.format(name=name, after=after)
        with running_demo(tmp_path, program) as process:
            said, _ = process.communicate(timeout=110)
        assert process.returncode == 130, said
        assert "The topic equals the file" not in said
        wait_until(lambda: left_behind(tmp_path) == [], "everything is gone")
