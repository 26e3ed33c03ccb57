"""Runs the simulator with one seed after another, until a number, a time or a failure ends it.

The idea: the output has everything to repeat a failure: seed, commit and command come first. The
exit code shows the kind of failure: 126 a run that grows without bound, 127 a crash, 128 no
progress, 129 a broken promise. With `--old-age`, each seed is a run of `chaos.age`.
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
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.simulation import Verdict
from aegis_cluster.testing.simulator.scheduler import Runaway
from chaos.age import run as old_age
from chaos.age.plan import KINDS, can_lower_limits
from chaos.rolling.simulated import older_is_there, run_seed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.testing.simulation import Report

ROOT: Final = Path(__file__).parents[1]
SHOW_EVERY_S: Final = 10.0
CPU_SECONDS_MAX: Final = 120
"""The limit for the processor time of one seed; most need less than a second."""
OLD_AGE_SECONDS_MAX: Final = 1_200
"""The same for old age, where most need less than a minute."""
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


def command(seed: object, is_old: bool) -> str:
    """The command that repeats a seed. is_old: one of old age."""
    return f"./tools/soak{' --old-age' if is_old else ''} --seed {seed}"


def describe(report: Report) -> str:
    """Everything that is needed to understand and repeat a failure."""
    lines = [
        f"SEED {report.seed}: {report.verdict.name}",
        f"commit {commit()}",
        f"replay: {command(report.seed, isinstance(report, old_age.AgeReport))}",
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

    seed: int
    verdict: Verdict
    text: str = ""
    known: tuple[str, ...] = ()


def examine(seed: int, is_old: bool = False) -> Finding:
    """Run one seed in this process, with a limit for its time."""
    report = guarded(seed, is_old)
    is_well = report.verdict is Verdict.OK
    return Finding(seed, report.verdict, "" if is_well else describe(report), (*_known(report),))


def guarded(seed: int, is_old: bool = False) -> Report:
    """Run one seed. If it uses too much processor time, even within one event, it ends as
    `Runaway`."""
    seconds = OLD_AGE_SECONDS_MAX if is_old else CPU_SECONDS_MAX

    def stop(*_: object) -> None:
        raise Runaway(f"more than {seconds} seconds of computing for one seed")

    signal.signal(signal.SIGPROF, stop)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        if is_old:
            return old_age.run_seed(seed, tell=lambda line: print(line, flush=True))
        return run_seed(seed)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def prepare() -> None:
    """Turn off logs and limit the memory of a process that runs seeds."""
    logging.disable(logging.CRITICAL)
    _, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, hard))


def here(seeds: Iterator[int], is_old: bool = False) -> Iterator[Finding]:
    """Run one seed after another in this process."""
    prepare()
    yield from (examine(seed, is_old) for seed in seeds)


def side_by_side(seeds: Iterator[int], jobs: int, is_old: bool = False) -> Iterator[Finding]:
    """Run seeds in several processes; results come in the order in which they are ready."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, initializer=prepare) as pool:
        running: dict[Future[Finding], int] = {}
        try:
            while True:
                for seed in itertools.islice(seeds, QUEUE_SEEDS * jobs - len(running)):
                    running[pool.submit(examine, seed, is_old)] = seed
                if not running:
                    return
                done, _ = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    seed = running.pop(future)
                    yield _result(future, seed, is_old)
        finally:
            pool.shutdown(wait=True, cancel_futures=True)


def _result(future: Future[Finding], seed: int, is_old: bool) -> Finding:
    try:
        return future.result()
    except BrokenProcessPool:
        text = (
            f"SEED {seed} or one that ran at the same time ended its process\n"
            f"replay: {command(seed, is_old)}"
        )
        return Finding(seed, Verdict.CRASH, text)


class Soak:
    """Runs one seed after another until a number, a time or a failure ends it."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._begun = time.monotonic()
        self._shown = self._begun
        self._count = 0
        self._failed: list[Finding] = []
        self._known: Counter[str] = Counter()

    def run(self) -> Verdict:
        options = self._options
        print(
            f"seeds from {options.start} on, commit {commit()}; repeat one with"
            f" {command('N', options.old_age)}",
            flush=True,
        )
        if not (options.old_age or older_is_there()):
            print("The history here lacks the last release, so all nodes run today's program.")
        seeds, jobs, is_old = self._seeds(), options.jobs, options.old_age
        for finding in here(seeds, is_old) if jobs == 1 else side_by_side(seeds, jobs, is_old):
            self._count += 1
            self._known.update(finding.known)
            if finding.verdict is not Verdict.OK:
                self._failed.append(finding)
                print(finding.text, flush=True)
                if not options.keep_going:
                    break
            self._show(finding.seed)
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
            print(f"{self._count} seeds, near {seed}; {self._rate()}", flush=True)

    def _rate(self) -> str:
        seconds = time.monotonic() - self._begun
        rate = self._count / max(seconds, 0.001)
        pace = f"{60 * rate:.1f} a minute" if self._options.old_age else f"{rate:.1f} a second"
        return f"{seconds:.0f} s, {pace}"

    def _sum_up(self) -> None:
        print(f"{self._count} seeds in {self._rate()}; {len(self._failed)} failed", flush=True)
        for finding in sorted(self._failed, key=lambda one: one.seed):
            again = command(finding.seed, self._options.old_age)
            print(f"  {finding.verdict.name} {again}", flush=True)
        for fault, seeds in sorted(self._known.items()):
            print(f"  known, in {seeds} of {self._count} seeds: {fault}", flush=True)


def replay(seed: int, is_old: bool = False) -> Verdict:
    """Run one seed twice, and check that both runs are the same."""
    print(f"SEED {seed}\ncommit {commit()}\nreplay: {command(seed, is_old)}")
    prepare()
    first, second = guarded(seed, is_old), guarded(seed, is_old)
    print(describe(first))
    if first.trace != second.trace:
        print(f"It is NOT deterministic: {first.trace} and {second.trace}")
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
    parser.add_argument("--old-age", action="store_true", help="let months pass in each seed")
    options = parser.parse_args()
    if options.seeds is None:
        options.seeds = len(KINDS) if options.old_age else 1_000
    if options.old_age and not can_lower_limits():
        parser.error("--old-age lowers limits that are fixed in compiled modules; use the source.")
    if options.seed is not None:
        return replay(options.seed, options.old_age)
    return Soak(options).run()


if __name__ == "__main__":
    sys.exit(main())
