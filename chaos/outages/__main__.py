"""Measures how long clients pause when a node fails by halves; needs root, nftables and Java."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from chaos.keys import using_keys
from chaos.outages.faults import FAULTS, rounds_of
from chaos.outages.network import is_private, run_privately
from chaos.outages.nodes import Nodes
from chaos.outages.run import KAFKA_SETTINGS, Run
from chaos.processes.cluster import ROOT


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="chaos.outages", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=1, help="decides how long the faults last")
    add("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="NAME")
    add("--kafka", nargs="*", choices=KAFKA_SETTINGS, default=list(KAFKA_SETTINGS))
    add("--limit", type=float, metavar="SECONDS", help="fail if a native client pauses longer")
    add("--keep", type=Path, metavar="DIRECTORY", help="a new directory for the nodes' files")
    add("--mistake", default="", metavar="MODULE:NAME", help="plant it in the shards")
    return parser.parse_args()


def main() -> int:
    """Run, and print the table and all problems. The exit code is 1 if there is one."""
    options, notify = _options(), partial(print, flush=True)
    os.environ["PATH"] += f"{os.pathsep}/usr/sbin"
    if not is_private():
        run_privately("chaos.outages", sys.argv[1:])
    (ROOT / "soak").mkdir(exist_ok=True)
    directory = options.keep or Path(tempfile.mkdtemp(prefix="outages-", dir=ROOT / "soak"))
    notify(f"seed {options.seed}, in {directory}")
    with using_keys(directory, keys=True):
        nodes = Nodes(directory.absolute(), options.mistake)
        logging.basicConfig(
            filename=directory / "clients.log", level="INFO", format="%(asctime)s %(message)s"
        )
        nodes.format()
        for name in nodes.nodes:
            nodes.start(name)
        run = Run(nodes, options.kafka, notify)
        asyncio.run(run.run(rounds_of(options.seed, options.faults)))
    nodes.close()
    notify(f"\nThe longest pauses, in seconds:\n\n{run.table.markdown()}")
    problems = run.problems + (run.table.above(options.limit) if options.limit else [])
    notify(
        "\n".join(problems) or "Nothing is lost or doubled, no process has died, and all went on."
    )
    if not problems and not options.keep:
        nodes.network.close()
        shutil.rmtree(directory)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
