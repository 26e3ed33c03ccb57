"""`aegis worker`: run the handlers of a user's module in several processes."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from typing import Final

import click

from aegis_cluster.cli.connection import (
    bootstrap_option,
    connect,
    connection_variables,
    timeout_option,
)
from aegis_cluster.cli.worker.parent import Parent
from aegis_cluster.cli.worker.probe import probe_address, serving_probes

PROCESSES_MAX: Final = 256


@click.command()
@click.argument("target", metavar="MODULE:JOBS")
@click.option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    default=1,
    help="The number of processes. One that ends is started again.",
)
@click.option(
    "--health",
    metavar="[HOST:]PORT",
    callback=probe_address,
    help="Answer HTTP probes here: 200, or 503 with the reasons. The host is 127.0.0.1 by default.",
)
@click.option("--child-of", type=int, hidden=True)
@bootstrap_option
@timeout_option()
def worker(
    *,
    target: str,
    processes: int,
    health: tuple[str, int] | None,
    child_of: int | None,
    bootstrap: str | None,
    timeout_ms: int,
) -> None:
    """Handle the jobs of queues until Ctrl-C or SIGTERM.

    JOBS is a variable of MODULE: a Worker, a list of them, or a function that takes the engine and
    returns these or calls `run` itself. An async function gets an async engine, a plain one a
    blocking engine. The current directory is searched first.

    The first signal lets the jobs finish that have begun; a second one ends them.

    \b
    Example, with `jobs = Worker("mails", "senders", send)` in app.py:
      aegis worker app:jobs --processes 4
    """
    if child_of is not None:
        from aegis_cluster.cli.worker.child import run_child

        run_child(target, child_of, bootstrap, timeout_ms / 1000, is_probed=health is not None)
        return
    if processes > 1 and bootstrap and connect(bootstrap, timeout_ms / 1000).is_embedded:
        raise click.UsageError(
            f"Only one process can open the directory {bootstrap}. More need a cluster."
        )
    command = [sys.executable, "-m", "aegis_cluster.cli", "worker", f"--child-of={os.getpid()}"]
    command += [f"--timeout={timeout_ms}ms", *(["--health=1"] if health else []), "--", target]
    parent = Parent(target, command, os.environ | connection_variables(bootstrap), processes)
    with ExitStack() as stack:
        if health is not None:
            stack.enter_context(serving_probes(health, parent.troubles))
        parent.run()
