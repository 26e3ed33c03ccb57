"""`aegis stream run | describe`: run a processor from a user's module, in one process or several.

Workers share the work through the application's consumer group, so `--workers` starts the same
command several times. The parent stops all workers when it is stopped or one of them fails.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.bars import Bars
from aegis_cluster.cli.connection import on_cluster, until_stopped
from aegis_cluster.cli.loading import load_variable, users_code
from aegis_cluster.cli.terminal import note, say, write

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable

    from aegis_cluster import StreamingEngine
    from aegis_cluster.stream import StreamProcessor, Totals

WORKERS_MAX: Final = 64
STOP_S: Final = 30.0
"""The time that workers have to commit and end before they are killed, in seconds."""
_POLL_S: Final = 0.2


@click.group()
def stream() -> None:
    """Run stream processors."""


def _load(
    context: click.Context, _argument: click.Parameter, target: str
) -> Callable[[StreamingEngine | None], StreamProcessor] | None:
    """A function that makes the processor for an engine. Raises `BadParameter`."""
    if context.resilient_parsing:  # a shell completes a command
        return None
    from aegis_cluster.stream import StreamProcessor

    loaded = load_variable(target, example="metrics:processor")
    if not isinstance(loaded, StreamProcessor) and not callable(loaded):
        kind = type(loaded).__name__
        raise click.BadParameter(f"{target} is {kind}, not a StreamProcessor or a function")

    def make(engine: StreamingEngine | None) -> StreamProcessor:
        made = loaded
        if not isinstance(made, StreamProcessor):
            with users_code(target):
                made = loaded(engine)
        if not isinstance(made, StreamProcessor):
            raise click.BadParameter(
                f"{target} returns {type(made).__name__}, not a StreamProcessor"
            )
        return made

    return make


def _share(context: click.Context, _option: click.Parameter, workers: int) -> None:
    """With several workers, this process only starts and stops them."""
    if workers > 1 and not context.resilient_parsing:
        _run_several(workers)
        context.exit()


@stream.command()
@click.argument("make", metavar="MODULE:PROCESSOR", callback=_load, is_eager=True)
@click.option(
    "--workers",
    type=click.IntRange(1, WORKERS_MAX),
    default=1,
    callback=_share,
    expose_value=False,
    help="The number of processes that share the work.",
)
@on_cluster(with_json=False)
async def run(engine: StreamingEngine, make: Any) -> None:
    """Run a processor until Ctrl-C or SIGTERM.

    PROCESSOR is a variable of MODULE: a StreamProcessor (created with None as its engine), or a
    function that takes the engine and returns one. The current directory is searched first.

    \b
    Example, with `processor = StreamProcessor(None, "metrics")` in metrics.py:
      aegis stream run metrics:processor --workers 2
    """
    from aegis_cluster.stream.worker import LOG

    processor = make(engine)
    LOG.addFilter(_is_news)
    click.get_current_context().call_on_close(lambda: LOG.removeFilter(_is_news))
    with Bars("records") as bars:
        running = await processor.start(
            engine, on_restore=lambda name, at: bars.show(f"restoring {name}", at.done, at.total)
        )
    note(f"{processor.application_id} is running; Ctrl-C stops it.")
    try:
        await until_stopped(running.wait())
    finally:
        try:
            await running.stop()
        finally:
            note(_summary(processor.application_id, running.totals))


def _summary(application_id: str, totals: Totals) -> str:
    unmatched = f", {totals.unmatched:,} without a row to join" if totals.unmatched else ""
    return (
        f"{application_id} has stopped: {totals.read:,} read, {totals.written:,} written,"
        f" {totals.late:,} late, {totals.skipped:,} skipped{unmatched}."
    )


def _is_news(record: logging.LogRecord) -> bool:
    """False for the error that stops the processor, because the command ends with it."""
    return not getattr(record, "is_raised", False)


@stream.command()
@click.argument("make", metavar="MODULE:PROCESSOR", callback=_load, is_eager=True)
@click.option("--mermaid", is_flag=True, help="Print a Mermaid diagram.")
def describe(make: Any, mermaid: bool) -> None:
    """Print the steps of a processor; this needs no cluster.

    \b
    Example:
      aegis stream describe metrics:processor --mermaid
    """
    lines = make(None).describe("mermaid" if mermaid else "text").split("\n")
    (write if mermaid else say)(*lines)


def _run_several(workers: int) -> None:
    """Run the same command in several processes, with one worker each."""
    arguments = [sys.executable, "-m", "aegis_cluster.cli", *sys.argv[1:], "--workers", "1"]
    processes = [subprocess.Popen(arguments, start_new_session=True) for _ in range(workers)]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    codes: list[int | None] = [None]
    try:
        while None in codes and not any(codes):
            time.sleep(_POLL_S)
            codes = [process.poll() for process in processes]
    except KeyboardInterrupt:
        codes = []
    _stop(processes)
    for code in filter(None, codes):
        why = f"was killed by signal {-code}" if code < 0 else "failed, and said why above"
        raise CommandFailed(f"A worker {why}; the others are stopped.")


def _stop(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        if process.poll() is None:
            process.terminate()
    for process in processes:
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
