"""`python -m chaos.backups FIRST COUNT` runs seeds, and exits with 1 if one fails."""

from __future__ import annotations

import logging
import sys

from chaos.backups.simulation import BackupSimulation


def main(first: int = 0, count: int = 12) -> int:
    logging.disable(logging.CRITICAL)
    failed = 0
    for seed in range(first, first + count):
        report = BackupSimulation(seed).run()
        failed += bool(report.verdict)
        print(f"seed {seed}: {report.verdict.name}, {report.counts.get('backups', 0)} backups")
        print(*(f"  {problem}\n" for problem in report.problems[:12]), sep="", end="", flush=True)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:3])))
