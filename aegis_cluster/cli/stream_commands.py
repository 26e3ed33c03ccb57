"""`aegis stream run | describe | skip | replay | reset | remove`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Output, cluster_command
from aegis_cluster.cli.loading import processor_maker
from aegis_cluster.cli.output.terminal import say, write
from aegis_cluster.cli.positions import START_HELP, hint_if_timestamp, parse_start
from aegis_cluster.cli.removal.commands import remove_processor
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.errors import TopologyChanged
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster import Offset, StreamingEngine
    from aegis_cluster.stream import StreamProcessor

PROCESSES_MAX: Final = 64


@click.group()
def stream() -> None:
    """Run, check, reset and remove stream processors."""


def _load(
    context: click.Context, _argument: click.Parameter, target: str
) -> Callable[[StreamingEngine | None], StreamProcessor] | None:
    """Load the processor, unless a shell completes a command."""
    return None if context.resilient_parsing else processor_maker(target)


@stream.command(cls=LongRunningCommand)
@click.argument("target", metavar="MODULE:PROCESSOR")
@click.option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    default=1,
    help="The number of processes that share the work.",
)
@click.option(
    "--until-end",
    is_flag=True,
    help="Process what the sources have now, and exit. Open windows stay open.",
)
@click.option(
    "--close-windows",
    is_flag=True,
    help="With --until-end: the input is complete, so close all windows and fire all timers.",
)
@long_running
def run(*, target: str, processes: int, until_end: bool, close_windows: bool) -> LaunchSpec:
    """Run a processor until Ctrl-C or SIGTERM.

    PROCESSOR is a variable of MODULE: a StreamProcessor, or a function that takes the engine and
    returns one. The current directory is searched first.

    \b
    Example, with `processor = StreamProcessor("metrics")` in metrics.py:
      aegis stream run metrics:processor --processes 2
    """
    from aegis_cluster.cli.programs.processor import ProcessorProgram

    if close_windows and not until_end:
        raise click.UsageError("--close-windows needs --until-end.")
    program = ProcessorProgram(
        target, processor_maker, until_end=until_end, closes_windows=close_windows
    )
    return LaunchSpec(program, processes)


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
    if mermaid:
        write(*lines)
    else:
        say(*lines)


@stream.command()
@click.argument("app")
@click.argument("failure_id", metavar="ID")
@cluster_command()
async def skip(engine: StreamingEngine, app: str, failure_id: str) -> Output:
    """Skip the record or row at which the application APP has stopped.

    Its error names this command with the ID. Start the workers again afterwards. All state stays,
    and the next failure stops them again.

    \b
    Example:
      aegis stream skip metrics shop-events/0@17
    """
    from aegis_cluster.stream import skip_failure

    await skip_failure(engine, app, failure_id)
    value = {"application_id": app, "skipped": failure_id}
    return value, f"{app} skips {failure_id} from its next start on, if it still fails."


@stream.command()
@click.argument("make", metavar="MODULE:PROCESSOR", callback=_load, is_eager=True)
@click.option(
    "--force", is_flag=True, help="Also replay messages that other steps or sinks then get twice."
)
@click.option(
    "--late", is_flag=True, help="Also compute the steps with late records again, with their grace."
)
@cluster_command()
async def replay(engine: StreamingEngine, make: Any, force: bool, late: bool) -> Output:
    """Let a stopped processor process the messages of its dead letters again, each once.

    This starts the given version, and runs it to the end of its input. Open windows stay open.
    Nothing is published to the sources. A message that still fails gets a new dead letter.

    A closed window has no state left. So to count late records, lengthen the grace, and add --late.

    \b
    Example:
      aegis stream replay metrics:processor
    """
    from aegis_cluster.stream import StreamProcessor
    from aegis_cluster.stream.admin.failures import keeping_corrected
    from aegis_cluster.stream.admin.letters import late_records
    from aegis_cluster.stream.deployments.application import Application

    processor = make(engine)
    app = processor.application_id
    await Application(engine, app).require_no_workers()
    lacking = await late_records(Application(engine, app))
    if late and lacking:
        await _recompute(engine, processor, lacking, force=force)
    elif (await StreamProcessor.plan(processor, engine)).refusals:  # also for a blocking one
        processor.settings = await keeping_corrected(engine, processor.topology, processor.settings)
    async with await StreamProcessor.start(processor, engine) as running:
        done = await running.replay(force=force)
        totals = await running.finish()
    lines = [
        f"{app} has replayed {pluralize(done.replayed, 'message')}. Failed in this run:"
        f" {totals.skipped:,}. Late: {totals.late:,}."
    ]
    for reason, count in done.left.items():
        lines.append(f"{count:,} dead letters are left: {reason.replace('; force', '; --force')}.")
    if lacking:
        records = pluralize(lacking.total(), "late record")
        lines.append(
            f"{', '.join(sorted(lacking))} was computed again, with {records}."
            if late
            else f"{app}.late had {records}. To count them, lengthen the grace, and add --late."
        )
    return {
        "application_id": app,
        **asdict(done),
        "replayed_late": lacking.total() * late,
        "failed": totals.skipped,
        "late": totals.late,
    }, lines


async def _recompute(
    engine: StreamingEngine, processor: Any, steps: Collection[str], *, force: bool
) -> None:
    from aegis_cluster.stream.admin.deploy import recompute_steps

    settings = replace(processor.settings, on_edit="rebuild" if force else None)
    try:
        await recompute_steps(engine, processor.topology, settings, steps)
    except TopologyChanged as error:
        if not force:
            error.add_note("With --force, the results are computed and sent again all the same.")
        raise


@stream.command()
@click.argument("app")
@click.option("--to", default="earliest", callback=parse_start, metavar="POSITION", help=START_HELP)
@click.option(
    "--keep-state",
    is_flag=True,
    help="Keep the state, and only skip the records before POSITION. No offset moves back.",
)
@click.option(
    "--replace-rows",
    is_flag=True,
    help="Let the next start replace rows of tables that it cannot compute again.",
)
@click.option("--dry-run", is_flag=True, help="Only show what would be done.")
@yes_option
@cluster_command()
async def reset(
    engine: StreamingEngine,
    app: str,
    to: Offset,
    keep_state: bool,
    replace_rows: bool,
    dry_run: bool,
    yes: bool,
) -> Output:
    """Delete the state of the stopped application APP, and let it read its sources again.

    APP is its application_id. State that came from expired records cannot come back; --dry-run
    shows that. Sink topics get the results again. The next start replaces the rows of a TableSink,
    but keeps those that it cannot compute again, or is rejected. Sources that only feed the tables
    of joins are read from their start. If the command is interrupted, run it again.

    \b
    Examples:
      aegis stream reset metrics --dry-run
      aegis stream reset metrics --to 2026-01-31T12:00:00Z
    """
    from aegis_cluster.stream import reset_application

    run = partial(
        reset_application, engine, app, to, keep_state=keep_state, replace_rows=replace_rows
    )
    with hint_if_timestamp(to):
        if not (yes or dry_run):
            what = "Skip the unread input" if keep_state else "Delete the state"
            confirm(" ".join([*(await run(dry_run=True)).losses, f"{what} of {app}?"]))
        done = await run(dry_run=dry_run)
    cleared, resumes = ("would clear", "would resume") if dry_run else ("cleared", "resumes")
    lines = [f"{cleared} {topic}" for topic in done.topics]
    lines += [f"{app} {resumes} at offset {at} of {p}" for p, at in done.positions.items()]
    lines += [f"Warning: {loss}" for loss in done.losses]
    positions = [{**p._asdict(), "offset": at} for p, at in done.positions.items()]
    value = {"application_id": app, "dry_run": dry_run, "topics": done.topics}
    return value | {"positions": positions, "losses": done.losses}, lines


stream.add_command(remove_processor)
