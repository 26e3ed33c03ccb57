"""`python -m chaos.kafka`: the sessions of some seeds, on two brokers that it starts."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections import Counter

from aegis_cluster.errors import AegisError
from aegis_cluster.testing.kafka_broker import kafka_broker
from chaos.kafka.apache import apache_kafka
from chaos.kafka.pair import Broker
from chaos.kafka.playing import play
from chaos.kafka.sessions import SESSIONS

_STEPS_SHOWN = 12


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.kafka", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, help="how many, from 0 on (default: 10)")
    parser.add_argument("--seed", type=int, help="only this one, with all its steps")
    parser.add_argument("--session", action="append", choices=SESSIONS, help="default: all")
    parser.add_argument("--kafka", metavar="HOST:PORT", help="a single Apache Kafka that runs")
    parser.add_argument("--ours", metavar="HOST:PORT", help="a single broker of ours that runs")
    return parser.parse_args()


def _play_all(options: argparse.Namespace, ours: str, kafka: str) -> int:
    """Returns the number of sessions that have failed."""
    failures = steps = 0
    met: Counter[str] = Counter()
    for seed in range(options.seeds) if options.seed is None else [options.seed]:
        for session in options.session or SESSIONS:
            outcome = play(session, seed, Broker(ours), Broker(kafka))
            steps, met = steps + len(outcome.steps), met + outcome.met
            if outcome.mismatch:
                failures += 1
                shown = outcome.steps if options.seed is not None else outcome.steps[-_STEPS_SHOWN:]
                print(f"python -m chaos.kafka --session {session} --seed {seed}")
                print(*(f"    {step}" for step in shown), outcome.mismatch, sep="\n")
        print(f"seed {seed}: {steps} steps so far; sessions that differ: {failures}", flush=True)
    for about, count in met.most_common():
        print(f"As we mean it, {count} times: {about}")
    return failures


def main() -> int:
    """Returns 1 if the brokers differ in a way that we do not mean, and 2 if one cannot be used."""
    options = _options()
    try:
        with contextlib.ExitStack() as brokers:
            kafka = options.kafka or brokers.enter_context(apache_kafka())
            broker = kafka_broker(partitions=4)
            ours = options.ours or brokers.enter_context(broker).bootstrap_servers
            return 1 if _play_all(options, ours, kafka) else 0
    except (AegisError, OSError) as error:
        print(f"A broker cannot be used: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
