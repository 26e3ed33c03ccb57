"""Makes a long-running command of a function that returns its `Program`.

A single process runs in the command itself, unless it needs a parent: to enforce time limits, to
survive a program that `--reload` cannot load, or to reap orphans. A child is the same command
with the option `--child-of`.

The parent's `ParentAcknowledger` extends or fails the queue jobs of a frozen or killed child.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.connection import (
    BOOTSTRAP_VARIABLE,
    bootstrap_option,
    connect,
    connection_variables,
    timeout_option,
)
from aegis_cluster.cli.output.terminal import MessageFormat
from aegis_cluster.cli.runner.probe import probe_address, serving_probes
from aegis_cluster.host import children, system

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.program import Program
    from aegis_cluster.cli.runner.scoreboard import Settings

LEVELS: Final = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
_WORDS: Final = "aegis_cluster.words"
_OPTIONS: Final = (
    click.option(
        "--health",
        metavar="[HOST:]PORT",
        callback=probe_address,
        help="Answer HTTP probes here: 200, or 503 with the reasons. The host is 127.0.0.1 by"
        " default.",
    ),
    click.option(
        "--reload",
        is_flag=True,
        help="For development: restart when a Python file below this directory changes.",
    ),
    click.option(
        "--log-level",
        type=click.Choice(LEVELS, case_sensitive=False),
        help="The lowest level to log.  [default: info, unless your module sets one]",
    ),
    click.option(
        "--log-format",
        type=click.Choice(["text", "json"]),
        default="text",
        envvar="AEGIS_LOG_FORMAT",
        help="json writes one object for each line.  [default: AEGIS_LOG_FORMAT, or text]",
    ),
    click.option(
        "--wait-for-cluster",
        is_flag=True,
        help="If the cluster is unavailable at the start, wait for it instead of exiting.",
    ),
    click.option("--child-of", type=int, hidden=True),
)


@dataclass(frozen=True)
class LaunchSpec:
    """A program, with the number of its processes and the limits after which one is replaced."""

    program: Program
    processes: int = 1
    max_jobs: int | None = None
    max_memory: int | None = None


class LongRunningCommand(click.Command):
    """A command that keeps its command-line arguments for its children."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[_WORDS] = list(args)
        return super().parse_args(ctx, args)


def long_running(make: Callable[..., LaunchSpec]) -> Callable[..., int]:
    """Give a `LongRunningCommand` the runner's options, and run what it returns."""

    @functools.wraps(make)
    def command(
        *,
        health: tuple[str, int] | None,
        reload: bool,
        log_level: str | None,
        log_format: str,
        wait_for_cluster: bool,
        child_of: int | None,
        bootstrap: str | None,
        timeout_ms: int,
        **command_options: Any,
    ) -> int:
        from aegis_cluster.cli.runner.scoreboard import Settings

        launch = make(**command_options)
        MessageFormat.are_json = log_format == "json"
        if child_of is not None:
            from aegis_cluster.cli.runner.host import run_child

            bootstrap = os.environ.get(BOOTSTRAP_VARIABLE) or None  # a path there is absolute
            return run_child(launch.program, partial(connect, bootstrap, timeout_ms / 1000))
        settings = Settings(
            is_probed=health is not None,
            log_level=log_level,
            max_jobs=launch.max_jobs,
            max_memory=launch.max_memory,
            log_format=log_format,
        )
        engine = partial(connect, bootstrap, timeout_ms / 1000)
        return _run_parent(
            launch, settings, engine, bootstrap, health, reloads=reload, waits=wait_for_cluster
        )

    decorated = bootstrap_option(timeout_option()(command))
    for option in reversed(_OPTIONS):
        decorated = option(decorated)
    return decorated


def _run_parent(
    launch: LaunchSpec,
    settings: Settings,
    engine: Callable[[], StreamingEngine],
    bootstrap: str | None,
    health: tuple[str, int] | None,
    *,
    reloads: bool,
    waits: bool,
) -> int:
    from aegis_cluster.cli.runner.cluster_wait import wait_for_cluster
    from aegis_cluster.cli.runner.log import prepared_logging
    from aegis_cluster.cli.runner.parent import Parent
    from aegis_cluster.cli.runner.processes import ChildProcess, OwnProcess
    from aegis_cluster.cli.runner.settler import ParentAcknowledger

    program = launch.program
    sources = None
    if reloads:
        from aegis_cluster.cli.runner.reload import Sources  # it needs an extra

        sources = Sources(Path.cwd(), program.files)
    needs_parent = program.restarts or launch.processes > 1 or reloads or system.is_init()
    # These are made before the user's module can change the path or the environment.
    words = _child_command()
    variables = os.environ | connection_variables(bootstrap)
    directory = _linked_directory()
    with ExitStack() as stack:
        stack.enter_context(prepared_logging(settings.log_level, settings.log_format))
        if not needs_parent:
            program.load()
        parent = Parent(
            program,
            partial(ChildProcess, words, variables, directory),
            settings,
            ParentAcknowledger(engine, is_directory=bool(bootstrap) and engine().is_embedded),
            launch.processes,
            start_here=None if needs_parent else partial(OwnProcess, program, engine),
            sources=sources,
            wait_for_cluster=partial(wait_for_cluster, engine) if waits else None,
        )
        if health is not None:
            stack.enter_context(serving_probes(health, parent.problems))
        return asyncio.run(parent.run())


def _linked_directory() -> str | None:
    """Return the current directory as the shell has entered it, if that was through a symbolic
    link. A deployment may point it to another release."""
    entered = os.environ.get("PWD", "")
    is_here = os.path.isabs(entered) and os.path.realpath(entered) == os.getcwd()
    return entered if is_here and entered != os.getcwd() else None


def _child_command() -> list[str]:
    context = click.get_current_context()
    _, *names = context.command_path.split()
    words = [*names, f"--child-of={os.getpid()}", *context.meta[_WORDS]]
    return children.python_command("aegis_cluster.cli", *words)
