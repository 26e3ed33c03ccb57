"""Runs the whole application through the events that seeds draw. Fails on any unknown fault."""

from __future__ import annotations

import argparse
import gc
import logging
import sys

from chaos.application.events import EVENTS
from chaos.application.features import FEATURES
from chaos.application.known import known_as
from chaos.application.run import draw_plan, run, shrink


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.application", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seed", type=int, help="only this one, with all that happens")
    parser.add_argument("--events", nargs="*", choices=EVENTS, help="instead of the drawn ones")
    parser.add_argument("--features", nargs="+", choices=FEATURES, default=FEATURES)
    parser.add_argument("--no-shrink", action="store_true", help="do not shorten failed seeds")
    options = parser.parse_args(arguments)
    several = range(options.first, options.first + options.seeds)
    seeds = several if options.seed is None else [options.seed]
    failed = sum(_fails(seed, options) for seed in seeds)
    print(f"{failed} of {len(seeds)} seeds have failed.")
    return 1 if failed else 0


def _fails(seed: int, options: argparse.Namespace) -> bool:
    plan = draw_plan(seed)._replace(features=tuple(options.features))
    if options.events is not None:
        plan = plan._replace(events=tuple(options.events))
    print(f"seed {seed}: {', '.join(plan.events)}", flush=True)
    findings = (run(plan) if options.seed is None else run(plan, print)).findings
    gc.collect()  # simulations do so only every twenty seeds, and these are large
    if known := sorted({name for finding in findings if (name := known_as(finding))}):
        print(f"  known: {', '.join(known)}")
    new = [finding for finding in findings if not known_as(finding)]
    for finding in new:
        print(f"  FAILED: {finding}", flush=True)
    if new:
        print(f"  to repeat: {(plan if options.no_shrink else shrink(plan, new[0])).command}")
    return bool(new)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    sys.exit(main())
