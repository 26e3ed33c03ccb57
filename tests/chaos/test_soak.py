"""The output and the exit code of the soak tool let its user replay every failure."""

from __future__ import annotations

import logging
import resource
import sys
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.testing.report import Report, Verdict
from chaos import soak
from chaos.workloads import WORKLOADS, Row, draw, reporting

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(autouse=True)
def _as_it_was(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep the tool from limiting this process, and enable the log again for other tests."""
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    yield
    logging.disable(logging.NOTSET)


def run(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["soak", *arguments])
    return soak.main()


def fail_at(monkeypatch: pytest.MonkeyPatch, verdicts: dict[int, Verdict]) -> None:
    def run_seed(seed: int) -> Report:
        report = Report(seed)
        if seed in verdicts:
            report.fail(verdicts[seed], ["something went wrong"])
        return report

    for name, row in WORKLOADS.items():
        monkeypatch.setitem(WORKLOADS, name, Row(row.weight, run_seed))


@pytest.mark.parametrize("verdict", [v for v in Verdict if v is not Verdict.OK])
def test_each_kind_of_failure_has_its_exit_code(
    verdict: Verdict, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fail_at(monkeypatch, {7: verdict})
    assert run(monkeypatch, "--seeds", "20") == verdict
    said = capsys.readouterr().out
    assert f"SEED 7: {verdict.name}" in said
    assert f"./tools/soak --workload {draw(7)} --seed 7" in said
    assert f"commit {soak.commit()}" in said
    assert "8 seeds in" in said


def test_the_exit_codes_of_verdicts_are_fixed() -> None:
    assert (Verdict.RUNAWAY, Verdict.CRASH, Verdict.LIVENESS, Verdict.SAFETY) == (
        126,
        127,
        128,
        129,
    )


def test_a_soak_without_failures_exits_with_zero(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fail_at(monkeypatch, {})
    assert run(monkeypatch, "--seeds", "20", "--start", "100") == 0
    assert "20 seeds in" in capsys.readouterr().out


def test_keep_going_lists_all_failed_seeds_at_the_end(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fail_at(monkeypatch, {3: Verdict.LIVENESS, 8: Verdict.SAFETY})
    assert run(monkeypatch, "--seeds", "10", "--keep-going") == Verdict.SAFETY
    lines = capsys.readouterr().out.splitlines()
    assert "2 failed" in lines[-3]
    assert lines[-2:] == [
        f"  LIVENESS ./tools/soak --workload {draw(3)} --seed 3",
        f"  SAFETY ./tools/soak --workload {draw(8)} --seed 8",
    ]


def test_a_seed_that_spins_in_one_event_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    def spin(_seed: int) -> Report:
        while True:
            pass

    monkeypatch.setitem(WORKLOADS, "spin", Row(1, spin, seconds_max=0.1))
    report = soak.guarded(soak.Case(1, "spin"))
    assert report.verdict is Verdict.RUNAWAY
    assert "seconds of computing" in report.problems[0]


@pytest.mark.parametrize(
    ("problems_of", "verdict"),
    [(lambda _: ["a job is lost"], Verdict.SAFETY), (lambda _: {}["a job is lost"], Verdict.CRASH)],
)
def test_the_printed_command_repeats_a_failure(problems_of, verdict, monkeypatch, capsys):
    fail_at(monkeypatch, {})
    monkeypatch.setitem(WORKLOADS, "new", Row(100, reporting(problems_of)))
    assert run(monkeypatch) == verdict
    _, _, *arguments = capsys.readouterr().out.splitlines()[-1].split()
    assert run(monkeypatch, *arguments) == verdict
    assert "a job is lost" in capsys.readouterr().out


def test_a_workload_that_cannot_run_is_named_and_not_drawn(monkeypatch, capsys):
    fail_at(monkeypatch, {})
    monkeypatch.setitem(WORKLOADS, "new", Row(10_000, pytest.fail, obstacle=lambda: "it rains"))
    assert run(monkeypatch, "--seeds", "5") == 0
    assert "No seed draws new, because it rains." in capsys.readouterr().out
    with pytest.raises(SystemExit):
        run(monkeypatch, "--workload", "new")
