"""Runs the simulator with one seed after another, until a number, a time or a failure ends it.

The idea: the output has everything to repeat a failure: seed, commit and command come first. The
exit code shows the kind of failure: 126 a run that grows without bound, 127 a crash, 128 no
progress, 129 a broken promise. Each seed draws a row of `chaos.workloads`.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import multiprocessing
import resource
import signal
import subprocess
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.testing.report import Report, Verdict
from aegis_cluster.testing.simulator.scheduler import Runaway
from chaos.age import run as old_age
from chaos.age.plan import KINDS, can_lower_limits
from chaos.workloads import WORKLOADS, draw

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT: Final = Path(__file__).parents[1]
SHOW_EVERY_S: Final = 10.0
MEMORY_BYTES_MAX: Final = 4 * 1024**3
"""The limit for the address space of one process; seeds need a few hundred MiB."""
QUEUE_SEEDS: Final = 4
"""The number of seeds that each process gets in advance."""


@cache
def commit() -> str:
    """The present commit, marked if files differ from it."""
    done = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True
    )
    return done.stdout.strip() or "unknown"


class Case(NamedTuple):
    """One run."""

    seed: int
    workload: str

    @property
    def command(self) -> str:
        """The command that repeats it, also after the table has changed."""
        compiled = "" if can_lower_limits() else " --compiled"
        return f"./tools/soak{compiled} --workload {self.workload} --seed {self.seed}"


def describe(report: Report, case: Case | None = None) -> str:
    """Everything that is needed to understand and repeat a failure."""
    lines = [
        f"SEED {report.seed}: {report.verdict.name}",
        f"commit {commit()}",
        *([f"replay: {case.command}"] if case else []),
        f"trace {report.trace}, {report.events} events, {report.counts}",
        *(f"  {problem}" for problem in report.problems),
        *(f"  known: {fault}" for fault in _known(report)),
        "what happened:",
        *(f"  {act}" for act in report.acts[-60:]),
    ]
    return "\n".join(lines)


def _known(report: Report) -> list[str]:
    return report.known if isinstance(report, old_age.AgeReport) else []


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one seed. text: a description for people, empty without a failure. known: the
    known faults that it has shown."""

    case: Case
    verdict: Verdict
    text: str = ""
    known: tuple[str, ...] = ()


def examine(case: Case) -> Finding:
    """Run one seed in this process, with a limit for its time."""
    report = guarded(case)
    text = "" if report.verdict is Verdict.OK else describe(report, case)
    return Finding(case, report.verdict, text, (*_known(report),))


def guarded(case: Case) -> Report:
    """Run one seed. If it uses too much processor time, even within one event, it ends as
    a runaway."""
    row = WORKLOADS[case.workload]

    def stop(*_: object) -> None:
        raise Runaway(f"more than {row.seconds_max} seconds of computing for one seed")

    signal.signal(signal.SIGPROF, stop)
    signal.setitimer(signal.ITIMER_PROF, row.seconds_max)
    try:
        return row.run(case.seed)
    except (Runaway, MemoryError) as error:
        return Report(case.seed, Verdict.RUNAWAY, [f"{type(error).__name__}: {error}"])
    except InvariantBroken, Exception:  # noqa: BLE001 - each is a finding of this run
        return Report(case.seed, Verdict.CRASH, traceback.format_exc(limit=-8).splitlines())
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def prepare() -> None:
    """Turn off logs and limit the memory of a process that runs seeds."""
    logging.disable(logging.CRITICAL)
    _, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, hard))


def here(cases: Iterator[Case]) -> Iterator[Finding]:
    """Run one seed after another in this process."""
    prepare()
    yield from map(examine, cases)


def side_by_side(cases: Iterator[Case], jobs: int) -> Iterator[Finding]:
    """Run seeds in several processes; results come in the order in which they are ready."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, initializer=prepare) as pool:
        running: dict[Future[Finding], Case] = {}
        try:
            while True:
                for case in itertools.islice(cases, QUEUE_SEEDS * jobs - len(running)):
                    running[pool.submit(examine, case)] = case
                if not running:
                    return
                done, _ = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    yield _result(future, running.pop(future))
        finally:
            pool.shutdown(wait=True, cancel_futures=True)


def _result(future: Future[Finding], case: Case) -> Finding:
    try:
        return future.result()
    except BrokenProcessPool:
        text = (
            f"SEED {case.seed} or one that ran at the same time ended its process\n"
            f"replay: {case.command}"
        )
        return Finding(case, Verdict.CRASH, text)


class Soak:
    """Runs one seed after another until a number, a time or a failure ends it."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._begun = time.monotonic()
        self._shown = self._begun
        self._drawn: Counter[str] = Counter()
        self._failed: list[Finding] = []
        self._known: Counter[str] = Counter()

    def run(self) -> Verdict:
        options = self._options
        print(f"seeds from {options.start} on, commit {commit()}", flush=True)
        for name, row in WORKLOADS.items():
            if not options.workload and (why := row.obstacle()):
                print(f"No seed draws {name}, because {why}.")
        cases = (Case(seed, options.workload or draw(seed)) for seed in self._seeds())
        for finding in here(cases) if options.jobs == 1 else side_by_side(cases, options.jobs):
            self._drawn[finding.case.workload] += 1
            self._known.update(finding.known)
            if finding.verdict is not Verdict.OK:
                self._failed.append(finding)
                print(finding.text, flush=True)
                if not options.keep_going:
                    break
            self._show(finding.case.seed)
        self._sum_up()
        return max((finding.verdict for finding in self._failed), default=Verdict.OK)

    def _seeds(self) -> Iterator[int]:
        options = self._options
        for seed in itertools.count(options.start):
            if options.minutes is not None:
                seconds: float = options.minutes * 60
                if time.monotonic() - self._begun >= seconds:
                    return
            elif seed >= options.start + options.seeds:
                return
            yield seed

    def _show(self, seed: int) -> None:
        now = time.monotonic()
        if now - self._shown >= SHOW_EVERY_S:
            self._shown = now
            print(f"{self._drawn.total()} seeds, near {seed}; {self._rate()}", flush=True)

    def _rate(self) -> str:
        seconds = time.monotonic() - self._begun
        rate = self._drawn.total() / max(seconds, 0.001)
        pace = f"{60 * rate:.1f} a minute" if rate < 1 else f"{rate:.1f} a second"
        return f"{seconds:.0f} s, {pace}"

    def _sum_up(self) -> None:
        count = self._drawn.total()
        print(", ".join(f"{seeds} {name}" for name, seeds in self._drawn.most_common()))
        print(f"{count} seeds in {self._rate()}; {len(self._failed)} failed", flush=True)
        for finding in sorted(self._failed, key=lambda failed: failed.case):
            print(f"  {finding.verdict.name} {finding.case.command}", flush=True)
        for fault, seeds in sorted(self._known.items()):
            print(f"  known, in {seeds} of {count} seeds: {fault}", flush=True)


def replay(case: Case) -> Verdict:
    """Run one seed twice, and check that both runs are the same."""
    print(f"SEED {case.seed}\ncommit {commit()}\nreplay: {case.command}")
    prepare()
    first, second = guarded(case), guarded(case)
    print(describe(first, case))
    if (first.trace, first.verdict) != (second.trace, second.verdict):
        print(f"It is NOT deterministic; the second run:\n{describe(second)}")
        return Verdict.CRASH
    return first.verdict


def main() -> int:
    """The command line of `tools/soak`."""
    parser = argparse.ArgumentParser(prog="tools/soak", description=__doc__)
    parser.add_argument("--seeds", type=int, help="number of seeds to run (1,000; old age: 8)")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="run this seed twice and print all details")
    parser.add_argument("--minutes", type=float, help="time limit, in place of --seeds")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel processes")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at a failure")
    only = f"run only this one of: {', '.join(WORKLOADS)}"
    parser.add_argument("--workload", choices=WORKLOADS, metavar="NAME", help=only)
    parser.add_argument(
        "--old-age", action="store_const", dest="workload", const="old_age", help="run only old_age"
    )
    options = parser.parse_args()
    if options.seeds is None:
        options.seeds = len(KINDS) if options.workload == "old_age" else 1_000
    if options.workload and (why := WORKLOADS[options.workload].obstacle()):
        parser.error(f"{options.workload} cannot run here, because {why}.")
    if options.seed is not None:
        return replay(Case(options.seed, options.workload or draw(options.seed)))
    return Soak(options).run()


if __name__ == "__main__":
    sys.exit(main())
