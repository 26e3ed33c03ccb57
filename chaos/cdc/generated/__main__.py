"""Plays runs against a real database: `python -m chaos.cdc.generated mysql --seeds 300`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from chaos.cdc.generated.servers import KINDS, Servers
from chaos.cdc.generated.trial import Ending, run_seed


def main() -> int:
    """Return 1 if a run has failed, or if fewer than half of ten or more have ended equal."""
    parser = argparse.ArgumentParser(prog="python -m chaos.cdc.generated", description=__doc__)
    parser.add_argument("database", choices=KINDS)
    parser.add_argument("--seeds", type=int, default=1, help="the number of runs")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--only", help="the features of all runs, separated by commas")
    parser.add_argument("--verbose", action="store_true", help="show the statements of all runs")
    options = parser.parse_args()
    only = None if options.only is None else [*filter(None, options.only.split(","))]
    features = KINDS[options.database].by_feature
    if not features.keys() >= {*(only or ())}:
        parser.error(f"--only: the features are {', '.join(sorted(features))}")
    endings, totals = Counter[Ending](), Counter[str]()
    with Servers(options.database) as servers:
        for seed in range(options.seed, options.seed + options.seeds):
            report = run_seed(servers, seed, only)
            is_brief = report.ending.is_right and not options.verbose
            print(report.headline if is_brief else report.describe(), flush=True)
            endings[report.ending] += 1
            totals["statements"] += report.statements
            totals["of them refused"] += report.refused
            totals["kills"] += report.kills
            totals["changes"] += report.changes
    print(f"{options.seeds} runs: {', '.join(f'{n} {what}' for what, n in totals.items())}")
    for ending, runs in endings.most_common():
        print(f"{runs:6} {ending.value}")
    if options.seeds >= 10 and 2 * endings[Ending.EQUAL] < options.seeds:
        print("Too few runs have ended equal: a connector that always gives up proves nothing.")
        return 1
    return int(not all(ending.is_right for ending in endings))


if __name__ == "__main__":
    sys.exit(main())
