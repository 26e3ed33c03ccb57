"""`python -m chaos.restore --seeds 100`: simulated restores, from seed to seed."""

from __future__ import annotations

import argparse
import logging
import sys

from chaos.restore.run import back_up, restore_and_go_on
from chaos.restore.shop import Broken


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.restore", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    failed = 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            restore_and_go_on(seed, back_up(seed))
        except Broken as error:
            failed += 1
            print(f"seed {seed}: {error}", flush=True)
    print(f"{failed} of {options.seeds} seeds have failed.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
