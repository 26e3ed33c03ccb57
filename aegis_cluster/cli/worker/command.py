"""`aegis worker`: run the handlers of a user's module in several processes."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import ExitStack
from functools import partial
from typing import Final

import click

from aegis_cluster.basics import children
from aegis_cluster.basics.quantities import parse_size
from aegis_cluster.cli.connection import (
    bootstrap_option,
    connect,
    connection_variables,
    timeout_option,
)
from aegis_cluster.cli.worker.probe import probe_address, serving_probes
from aegis_cluster.limits import MIB

PROCESSES_MAX: Final = 256
LEVELS: Final = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")


def _memory(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    try:
        size = None if text is None else parse_size(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    if size is not None and size < MIB:
        raise click.BadParameter(
            f"{text!r} is less than any process needs; give a size like 500MB."
        )
    return size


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
@click.option(
    "--max-jobs",
    type=click.IntRange(1, sys.maxsize),
    metavar="N",
    help="Replace a process after this many jobs.",
)
@click.option(
    "--max-memory",
    callback=_memory,
    metavar="SIZE",
    help="Replace a process that uses more memory, such as 500MB. It finishes its jobs first.",
)
@click.option(
    "--log-level",
    type=click.Choice(LEVELS, case_sensitive=False),
    help="The lowest level to log; debug shows each job.  [default: info, unless MODULE sets one]",
)
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    envvar="AEGIS_LOG_FORMAT",
    help="json writes one object for each line.  [default: AEGIS_LOG_FORMAT, or text]",
)
@click.option("--child-of", type=int, hidden=True)
@bootstrap_option
@timeout_option()
def worker(
    *,
    target: str,
    processes: int,
    health: tuple[str, int] | None,
    max_jobs: int | None,
    max_memory: int | None,
    log_level: str | None,
    log_format: str,
    child_of: int | None,
    bootstrap: str | None,
    timeout_ms: int,
) -> None:
    """Handle the jobs of queues until Ctrl-C or SIGTERM.

    JOBS is a variable of MODULE: a Worker, a list of them, or a function that takes the engine and
    returns these or calls `run` itself. An async function gets an async engine, a plain one a
    blocking engine. The current directory is searched first.

    The list may also have a Schedule for each periodic job.

    The first signal lets the jobs finish that have begun; a second one ends them.

    \b
    Example, with `jobs = Worker("mails", "senders", send)` in app.py:
      aegis worker app:jobs --processes 4
    """
    if child_of is not None:
        from aegis_cluster.cli.worker.child import run_child

        run_child(target, bootstrap, timeout_ms / 1000)
        return
    from aegis_cluster.cli.worker.log import prepare_logging
    from aegis_cluster.cli.worker.parent import ChildProcess, Parent
    from aegis_cluster.cli.worker.scoreboard import Settings
    from aegis_cluster.cli.worker.settler import Settler

    engine = partial(connect, bootstrap, timeout_ms / 1000)
    settler = Settler(engine, is_directory=bool(bootstrap) and engine().is_embedded)
    options = f"--child-of={os.getpid()}", f"--timeout={timeout_ms}ms"
    command = children.python_command("aegis_cluster.cli", "worker", *options, "--", target)
    start = partial(ChildProcess, command, os.environ | connection_variables(bootstrap))
    settings = Settings(health is not None, log_level, max_jobs, max_memory, log_format=log_format)
    parent = Parent(target, start, settings, settler, processes)
    with ExitStack() as stack:
        if health is not None:
            stack.enter_context(serving_probes(health, parent.troubles))
        prepare_logging(log_level, log_format)
        asyncio.run(parent.run())
