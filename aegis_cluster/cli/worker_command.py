"""`aegis worker`: run the background work of a user's module in several processes."""

from __future__ import annotations

import sys
from typing import Final

import click

from aegis_cluster.basics.quantities import parse_size
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.limits import MIB

PROCESSES_MAX: Final = 256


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


@click.command(cls=LongRunningCommand)
@click.argument("target", metavar="MODULE[:VARIABLE]")
@click.option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    default=1,
    help="The number of processes. A process that exits is restarted.",
)
@click.option(
    "--max-jobs",
    type=click.IntRange(1, sys.maxsize),
    metavar="N",
    help="Replace a process after this many tasks.",
)
@click.option(
    "--max-memory",
    callback=_memory,
    metavar="SIZE",
    help="Replace a process that uses more memory, such as 500MB. It finishes its tasks first.",
)
@long_running
def worker(
    *, target: str, processes: int, max_jobs: int | None, max_memory: int | None
) -> LaunchSpec:
    """Run workers and other background work until Ctrl-C or SIGTERM.

    VARIABLE is a TaskQueue or Worker in MODULE, a list of anything that Background runs, or a
    function that takes the engine and returns these or calls `run` itself. An async function gets
    an async engine, a plain one a blocking engine. A module with only one TaskQueue or Worker needs
    no VARIABLE. The current directory is searched first.

    The first signal lets running tasks finish; a second one ends them. SIGHUP restarts the
    processes with the current code.

    \b
    Example, with `jobs = Worker("emails", "senders", send)` in app.py:
      aegis worker app:jobs --processes 4
    """
    from aegis_cluster.cli.programs.worker import WorkerProgram

    return LaunchSpec(WorkerProgram(target), processes, max_jobs, max_memory)
