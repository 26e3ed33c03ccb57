"""Runs seeds of `chaos.recovery.run`. The exit code is 1 if one of them has found a problem."""

from __future__ import annotations

import argparse
import logging
import sys

from chaos.recovery.run import case_of, run_seed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first", type=int, default=0)
    options = parser.parse_args()
    logging.disable(logging.ERROR)
    failed = 0
    for seed in range(options.first, options.first + options.seeds):
        if problems := run_seed(seed):
            failed += 1
            print(f"seed {seed}, {case_of(seed)}:", *problems, sep="\n  ", flush=True)
    print(f"{failed} of {options.seeds} seeds have failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
