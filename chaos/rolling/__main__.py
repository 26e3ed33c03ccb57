"""Upgrades a cluster of the last release to today's program, goes back, and upgrades it again.

Exit codes are those of `tools/soak`: 127 no verdict or a crash, 128 no progress, 129 a broken
promise. Failed runs are kept in `soak/`.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.report import Verdict as Outcome
from chaos.keys import about_keys, add_keys_option, has_keys
from chaos.processes.run import describe
from chaos.processes.soak import KEPT, outcome
from chaos.rolling.checks import add_gap_option, judge_all
from chaos.rolling.programs import PREVIOUS, released
from chaos.rolling.run import Run
from chaos.rolling.schedule import draw
from chaos.soak import commit

if TYPE_CHECKING:
    from collections.abc import Sequence

DIRECTIONS: Final = "fbf"


def run_seed(seed: int, directions: str, gap_max_s: float, *, keep: bool, keys: bool) -> Outcome:
    """Run one seed; keep its directory if something is wrong."""
    directory = KEPT / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-rolling-{seed}"
    print(f"SEED {seed}, commit {commit()}, {about_keys(keys)}", flush=True)
    run = Run(
        seed,
        draw(seed, directions),
        released(PREVIOUS),
        directory,
        lambda line: print(line, flush=True),
        gap_max_s=gap_max_s,
        keys=keys,
    )
    rolled, judgements = run.run()
    found = outcome(judgements)
    print(f"{rolled.longest_gap()}\n{describe(judgements)}", flush=True)
    if found is not Outcome.OK or keep:
        print(f"SEED {seed}: {found.name}; kept in {directory}", flush=True)
    else:
        shutil.rmtree(directory)
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the command line asks for."""
    parser = argparse.ArgumentParser(prog="python -m chaos.rolling", description=__doc__)
    parser.add_argument("--seed", type=int, help="run only the schedule of this seed")
    parser.add_argument(
        "--runs", type=int, default=1, help="number of runs, each with another seed"
    )
    parser.add_argument("--keep", action="store_true", help="keep valid runs, too")
    parser.add_argument(
        "--directions", default=DIRECTIONS, help="f: forward to today's program, b: back"
    )
    add_gap_option(parser)
    parser.add_argument(
        "--recheck", type=Path, metavar="DIR", help="judge the history in this directory again"
    )
    add_keys_option(parser)
    options = parser.parse_args(arguments)
    if options.recheck is not None:
        rolled, judgements = judge_all(options.recheck)
        print(f"{rolled.longest_gap()}\n{describe(judgements)}")
        return outcome(judgements)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # otherwise its nodes would keep running
    first = options.seed if options.seed is not None else int(time.time()) % 1_000_000
    worst = Outcome.OK
    for seed in range(first, first + options.runs):
        keys = has_keys(seed, options.keys)
        found = run_seed(seed, options.directions, options.gap, keep=options.keep, keys=keys)
        worst = max(worst, found)
    return worst


if __name__ == "__main__":
    sys.exit(main())
