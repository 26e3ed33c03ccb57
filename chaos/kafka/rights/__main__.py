"""`python -m chaos.kafka.rights`: the table on a real node and on Apache Kafka, which it starts."""

from __future__ import annotations

import argparse
import sys

from aegis_cluster.errors import AegisError
from chaos.kafka.apache import apache_kafka
from chaos.kafka.rights.login import PASSWORD
from chaos.kafka.rights.node import guarded_node
from chaos.kafka.rights.table import ADMIN, faults, play


def main() -> int:
    """Returns 1 if an answer is wrong, and 2 if a broker cannot be used."""
    argparse.ArgumentParser(prog="python -m chaos.kafka.rights", description=__doc__).parse_args()
    try:
        with guarded_node() as address:
            ours = list(play(address))
        with apache_kafka((ADMIN, PASSWORD)) as address:
            kafkas = list(play(address))
    except (AegisError, OSError) as error:
        print(f"A broker cannot be used: {error}", file=sys.stderr)
        return 2
    found = list(faults(ours, kafkas))
    kinds = {row.sample.request for row in ours}
    refused = sum(bool(row.role.lacks) for row in ours)
    summary = f"{len(ours)} answers to {len(kinds)} kinds of requests, {refused} of them refusals"
    print(*found, f"{summary}; faults: {len(found)}", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
