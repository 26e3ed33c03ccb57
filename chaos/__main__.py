"""`tools/soak`: chooses between simulated runs and runs on real processes."""

from __future__ import annotations

import sys
from typing import Final

from chaos import soak
from chaos.processes import soak as processes

ON_PROCESSES: Final = ("--processes", "--recheck", "--minutes", "--keys", "--no-keys")
SIMULATED: Final = ("--simulator", "--seeds", "--jobs", "--old-age", "--workload")


def main() -> int:
    """Run both kinds in turn with `--minutes`, or only one with `--simulator` or `--processes`."""
    given = {argument.partition("=")[0] for argument in sys.argv[1:]}
    if given & set(ON_PROCESSES) and not given & set(SIMULATED):
        return processes.main()
    sys.argv = [argument for argument in sys.argv if argument != "--simulator"]
    return soak.main()


if __name__ == "__main__":
    sys.exit(main())
