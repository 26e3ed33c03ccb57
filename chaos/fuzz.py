"""`tools/fuzz`: sends invalid bytes to every decoder, or attacks a running cluster.

    ./tools/fuzz --minutes 5 --seed 7         decoders, each in turn, from that seed on
    ./tools/fuzz --live --minutes 10          a new cluster of three nodes

Exit codes: 0 nothing found, 1 an error was found, with the command that repeats it.
"""

from __future__ import annotations

import argparse
import random
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, bootstrap_of
from chaos.decoders import DECODERS, SECONDS_MAX, try_one
from chaos.decoders.coverage import unreached_parsers
from chaos.fuzz_live import Siege
from chaos.keys import about_keys, add_keys_option, has_keys, using_keys


def main() -> int:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser(prog="tools/fuzz", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--live", action="store_true", help="start a new cluster and attack it")
    add_keys_option(parser)
    options = parser.parse_args()
    seed = random.SystemRandom().randrange(2**31) if options.seed is None else options.seed
    print(f"SEED {seed}", flush=True)
    if options.live:
        return live(seed, options.minutes * 60, has_keys(seed, options.keys))
    return decoders(seed, options.minutes * 60)


class Endless(BaseException):
    """A decoder does not end. No decoder catches this."""


def _interrupt(*_: object) -> None:
    raise Endless


def decoders(seed: int, seconds: float) -> int:
    """Test all decoders in turn until the time is over. Each input has its own seed."""
    tried = 0
    signal.signal(signal.SIGALRM, _interrupt)
    until = time.monotonic() + seconds
    number = seed
    while time.monotonic() < until:
        for name in DECODERS:
            try:
                signal.alarm(2 * int(SECONDS_MAX))
                try_one(name, random.Random(f"{name}/{number}"))
            except Exception, Endless:  # noqa: BLE001 - any error is a finding
                traceback.print_exc()
                print(f"FOUND in {name}: ./tools/fuzz --minutes 0.01 --seed {number}")
                return 1
            finally:
                signal.alarm(0)
            tried += 1
        number += 1
    print(f"{tried} inputs for {len(DECODERS)} decoders, nothing found.")
    for module in unreached_parsers():
        print(f"warning: {module} looks like a parser, and no decoder of chaos/decoders reaches it")
    return 0


def live(seed: int, seconds: float, keys: bool) -> int:
    """Start a cluster of three nodes in a temporary directory, and attack it."""
    print(f"a cluster {about_keys(keys)}", flush=True)
    with tempfile.TemporaryDirectory() as name, using_keys(Path(name), keys):
        local = LocalCluster(Path(name), probe=cluster_status, notify=print)
        try:
            running = local.up(ClusterOptions(3, 1, free_base_port(), secure=keys), seconds=60)
            report = Siege(Path(name), bootstrap_of(running), seed=seed).run(seconds=seconds)
        finally:
            local.down()
    report.judge_memory()
    print(report)
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main())
