"""Replaces all nodes of a cluster under load, takes a backup meanwhile, and restores it.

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
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.testing.report import Verdict as Outcome
from chaos.keys import about_keys
from chaos.processes.run import describe
from chaos.processes.soak import KEPT, outcome
from chaos.resizing.run import Run
from chaos.rolling.checks import add_gap_option
from chaos.rolling.programs import CommandFailed
from chaos.soak import commit

if TYPE_CHECKING:
    from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the command line asks for."""
    parser = argparse.ArgumentParser(prog="python -m chaos.resizing", description=__doc__)
    parser.add_argument("--seed", type=int, help="decides which node goes when")
    parser.add_argument("--keep", action="store_true", help="keep a valid run, too")
    parser.add_argument("--no-keys", action="store_true", help="do not encrypt the links")
    add_gap_option(parser)
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # otherwise its nodes would keep running
    seed = options.seed if options.seed is not None else int(time.time()) % 1_000_000
    directory = KEPT / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-resizing-{seed}"
    notify = partial(print, flush=True)
    run = Run(seed, directory, notify, gap_max_s=options.gap, keys=not options.no_keys)
    notify(f"SEED {seed}, commit {commit()}, {about_keys(run.keys)}")
    try:
        rolled, judgements = run.run()
    except CommandFailed as error:
        notify(str(error))
        result = Outcome.LIVENESS
    else:
        notify(f"{rolled.longest_gap()}\n{describe(judgements)}")
        result = outcome(judgements)
    if result is not Outcome.OK or options.keep:
        notify(f"SEED {seed}: {result.name}; kept in {directory}")
    else:
        shutil.rmtree(directory)
    return result


if __name__ == "__main__":
    sys.exit(main())
