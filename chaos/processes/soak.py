"""Runs on real processes, one seed after another, until a number, a time or a failure ends it.

Exit codes are the simulator's: 127 no verdict or a crash, 128 no progress after the last fault, 129
a broken promise. Failed runs are kept in `soak/`, with the command that repeats their schedule.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.report import Verdict as Outcome
from chaos.keys import about_keys, add_keys_option
from chaos.processes.checks import Judgement, Verdict, overall
from chaos.processes.run import Run, describe, recheck
from chaos.processes.schedule import draw
from chaos.soak import commit

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT: Final = Path(__file__).parents[2]
KEPT: Final = ROOT / "soak"
SECONDS: Final = 40.0
SIMULATED_SHARE: Final = 0.25
"""The simulator's share of the time."""
LATE: Final = frozenset({"progress", "unseen", "group_unseen", "transactions_progress"})
"""Checks of progress, not of safety."""


def outcome(judgements: Sequence[Judgement]) -> Outcome:
    """The exit code of a run."""
    invalid = {judgement.check for judgement in judgements if judgement.verdict is Verdict.INVALID}
    if invalid - LATE - {"crash"}:
        return Outcome.SAFETY
    if invalid & LATE:
        return Outcome.LIVENESS
    return Outcome.OK if overall(judgements) is Verdict.VALID else Outcome.CRASH


def run_seed(
    seed: int, seconds: float, *, keep: bool, mistake: str = "", keys: bool | None = None
) -> Outcome:
    """Run one seed; keep its directory if something is wrong."""
    replay = f"./tools/soak --processes --seed {seed} --seconds {seconds:g}"
    if keys is not None:
        replay += " --keys" if keys else " --no-keys"
    directory = KEPT / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-seed-{seed}"
    plan = draw(seed, seconds, keys)
    print(f"SEED {seed}\ncommit {commit()}\nreplay: {replay}", flush=True)
    print(
        f"workload {plan.workload}, {plan.shards} shards, {plan.partitions} partitions,"
        f" {len(plan.steps)} steps, {about_keys(plan.keys)}",
        flush=True,
    )
    judgements = Run(plan, directory, lambda line: print(line, flush=True), mistake).run()
    found = outcome(judgements)
    print(describe(judgements))
    if found is not Outcome.OK:
        print(f"SEED {seed}: {found.name}; kept in {directory}\nreplay: {replay}")
    elif keep:
        print(f"kept in {directory}")
    else:
        shutil.rmtree(directory)
    sys.stdout.flush()
    return found


def judge_again(directory: Path) -> Outcome:
    """Judge a kept history again, and print the verdicts."""
    judgements = recheck(directory)
    for judgement in judgements:
        print(f"{judgement.verdict.value:8} {judgement.check}")
        for sentence in judgement.found:
            print(f"    {sentence}")
    return outcome(judgements)


class Soak:
    """Runs one seed after another, and the simulator between them."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._begun = time.monotonic()
        self._worst = Outcome.OK
        self._simulated_s = 0.0
        self._simulator_seed = options.start * 1_000

    def run(self) -> int:
        options = self._options
        seed: int = options.start
        while not self._is_over(seed):
            self._take(run_seed(seed, options.seconds, keep=options.keep, keys=options.keys))
            seed += 1
            if self._worst is not Outcome.OK and not self._options.keep_going:
                break
            if not self._options.processes:
                self._simulate()
        print(f"{seed - self._options.start} runs: {self._worst.name}")
        return self._worst

    def _is_over(self, seed: int) -> bool:
        options = self._options
        if options.minutes is None:
            end: int = options.start + options.runs
            return seed >= end
        end_s: float = self._begun + options.minutes * 60
        return time.monotonic() >= end_s

    def _simulate(self) -> None:
        """Run the simulator until it has had its share of the time so far."""
        begun = time.monotonic()
        due_s = (begun - self._begun) * SIMULATED_SHARE - self._simulated_s
        if due_s <= 0:
            return
        command = [sys.executable, "-m", "chaos.soak", "--minutes", f"{due_s / 60:.2f}"]
        command += ["--start", str(self._simulator_seed)]
        self._simulator_seed += 1_000
        self._take(Outcome(subprocess.run(command, cwd=ROOT, check=False).returncode))
        self._simulated_s += time.monotonic() - begun

    def _take(self, found: Outcome) -> None:
        self._worst = max(self._worst, found)


def parser() -> argparse.ArgumentParser:
    """The command line of `tools/soak` for real processes."""
    argument_parser = argparse.ArgumentParser(prog="tools/soak", description=__doc__)
    argument_parser.add_argument("--minutes", type=float, help="time limit for all runs")
    argument_parser.add_argument("--processes", action="store_true", help="run only real processes")
    argument_parser.add_argument(
        "--runs", type=int, default=1, help="number of runs, without --minutes"
    )
    argument_parser.add_argument("--seed", type=int, help="run only the schedule of this seed")
    argument_parser.add_argument(
        "--start", type=int, help="the first seed; default: from the clock"
    )
    argument_parser.add_argument(
        "--seconds", type=float, default=SECONDS, help="duration of the faults in each run"
    )
    argument_parser.add_argument("--keep", action="store_true", help="keep valid runs, too")
    argument_parser.add_argument(
        "--keep-going", action="store_true", help="do not stop at a failure"
    )
    argument_parser.add_argument(
        "--recheck", type=Path, metavar="DIR", help="judge the history in this directory again"
    )
    add_keys_option(argument_parser)
    argument_parser.add_argument("--mistake", default="", help=argparse.SUPPRESS)
    return argument_parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the command line asks for."""
    options = parser().parse_args(arguments)
    if options.recheck is not None:
        return judge_again(options.recheck)
    if options.seed is not None:
        return run_seed(
            options.seed,
            options.seconds,
            keep=options.keep,
            mistake=options.mistake,
            keys=options.keys,
        )
    if options.start is None:
        options.start = int(time.time()) % 1_000_000
    return Soak(options).run()


if __name__ == "__main__":
    sys.exit(main())
