"""Runs the Helm chart on a Kubernetes of its own: `python -m chaos.kubernetes DIRECTORY`, as root.

With `--upgrade`, it begins with the previous release's chart, and upgrades to this one.
It needs `./tools/install kubernetes`, and 3 GB in that directory, where it leaves the daemons' logs
and `report.json`.
"""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

from chaos.kubernetes import daemons, isolation
from chaos.kubernetes.run import Run, describe
from chaos.rolling.programs import PREVIOUS, TODAY, released


def main(directory: str, *options: str) -> int:
    scratch = Path(directory).resolve()
    if not isolation.is_isolated():
        scratch.mkdir(parents=True)
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # which removes the groups
        return isolation.run_isolated(["-m", "chaos.kubernetes", str(scratch), *options])
    is_upgrade = "--upgrade" in options
    isolation.prepare(scratch)
    daemons.start(scratch, [TODAY, released(PREVIOUS)] if is_upgrade else [TODAY])
    run = Run()
    try:
        if is_upgrade:
            run.from_previous_release()
        else:
            run.all()
    except Exception:
        describe()
        raise
    (scratch / "report.json").write_text(
        json.dumps({"problems": run.problems, "pauses": run.pauses})
    )
    print(*run.problems or ["Nothing acknowledged is lost or doubled."], sep="\n")
    return bool(run.problems)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
