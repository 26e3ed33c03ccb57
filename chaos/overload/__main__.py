"""Saturates three real nodes whose shards have a share of a core each. It needs root."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from chaos.overload.cpu_limit import is_possible
from chaos.overload.run import PHASES, Run
from chaos.rolling.programs import COMMITS, TODAY, released


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.overload", description=__doc__)
    parser.add_argument("--share", type=float, default=0.2, help="of one core, for each shard")
    parser.add_argument("--seconds", type=float, default=300, help="the time of steady load")
    parser.add_argument("--message-bytes", type=int, default=1_000)
    parser.add_argument("--partitions", type=int, default=3)
    parser.add_argument("--keys", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--only", choices=PHASES, action="append", help="only this phase")
    parser.add_argument("--release", choices=COMMITS, help="run the nodes of this release")
    options = parser.parse_args()
    if not is_possible():
        parser.error("no cgroup with a limit of CPU time can be created; run it as root on Linux")
    folder = Path(tempfile.mkdtemp(prefix="aegis-overload-"))
    problems = Run(
        folder / "cluster",
        partial(print, flush=True),
        share=options.share,
        steady_s=options.seconds,
        message_bytes=options.message_bytes,
        partitions=options.partitions,
        keys=options.keys,
        phases=tuple(options.only or PHASES),
        program=released(options.release) if options.release else TODAY,
    ).run()
    if problems:
        print(*problems, f"The nodes' logs are in {folder}.", sep="\n")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
