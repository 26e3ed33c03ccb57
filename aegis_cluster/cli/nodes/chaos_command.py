"""`aegis cluster chaos`: cause faults in the cluster of this directory, and check its records."""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.basics.project import project_directory
from aegis_cluster.cli import interrupts
from aegis_cluster.cli.app import FAILED, INTERRUPTED, CommandFailed
from aegis_cluster.cli.connection import connect, duration, json_option, timeout_option
from aegis_cluster.cli.output.terminal import note, say, write_json
from aegis_cluster.host import system
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.node_files import load_nodes
from aegis_cluster.testing.local_chaos.schedule import FAULT_KINDS, planned_faults

if TYPE_CHECKING:
    from aegis_cluster.testing.local_chaos.run import ChaosReport, TimelineEntry
    from aegis_cluster.testing.local_chaos.schedule import PlannedFault

PROBLEMS_SHOWN: Final = 10
_COLOURS: Final = dict.fromkeys(FAULT_KINDS, "yellow")


@click.command()
@click.option(
    "--for",
    "duration_ms",
    callback=duration,
    metavar="DURATION",
    default="60s",
    help="How long to cause faults. There is at least one.",
)
@click.option("--seed", type=int, help="Repeat the faults of an earlier run.  [default: random]")
@click.option(
    "--fault",
    "kinds",
    type=click.Choice(FAULT_KINDS),
    multiple=True,
    help="Cause only this kind of fault; may be repeated.  [default: all]",
)
@click.option(
    "--allow-outage",
    is_flag=True,
    help="Let every third fault hit all nodes. A cluster of one or two nodes needs this.",
)
@timeout_option("60s")
@json_option
def chaos(
    duration_ms: int,
    seed: int | None,
    kinds: tuple[str, ...],
    allow_outage: bool,
    timeout_ms: int,
    as_json: bool,
) -> int:
    """Kill, pause and restart nodes, and check that no record is lost.

    Run your application meanwhile. Faults hit the leaders of its partitions first, and one node at
    a time. A producer and a consumer group check a scratch topic. The cluster has --timeout to
    recover from each fault. All nodes run at the end, also after Ctrl-C.

    The exit code is 0 if all checks pass, 1 if one fails, and 130 after Ctrl-C.

    \b
    Examples:
      aegis cluster chaos --for 60s
      aegis cluster chaos --for 10m --seed 7 --fault kill --allow-outage
    """
    nodes = _running_nodes(allow_outage)
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    faults = planned_faults(seed, kinds or FAULT_KINDS, outages=allow_outage)
    seconds = duration_ms / 1000
    stop = asyncio.Event()
    note(f"Causing faults in {join_names(nodes)} for {seconds:g} s, with --seed {seed}.")
    try:
        report = asyncio.run(_run(nodes, faults, stop, seconds, timeout_ms / 1000, as_json))
    except asyncio.CancelledError:
        note("The records were not checked. The next run deletes the scratch topic.")
        return INTERRUPTED
    if as_json:
        write_json(_as_json(report, seed, is_interrupted=stop.is_set()))
    else:
        _print_verdict(report, seed)
    if report.problems:
        return FAILED
    return INTERRUPTED if stop.is_set() else 0


def _running_nodes(allow_outage: bool) -> list[str]:
    """Return the names of this directory's nodes. Raises `CommandFailed` unless all of them run."""
    system.require_nodes()
    nodes = load_nodes(project_directory())
    if stopped := [node.name for node in nodes if running_process(node.config.data) is None]:
        raise CommandFailed(f"Start {join_names(stopped)} first, with `aegis cluster up`.")
    if len(nodes) < 3 and not allow_outage:
        raise CommandFailed(
            f"A cluster of {pluralize(len(nodes), 'node')} loses its majority with any fault."
            " Accept that with --allow-outage, or grow it to three with `aegis node add --wait`."
        )
    return [node.name for node in nodes]


async def _run(
    nodes: list[str],
    faults: Iterator[PlannedFault],
    stop: asyncio.Event,
    seconds: float,
    timeout: float,
    as_json: bool,
) -> ChaosReport:
    with interrupts.deferred():
        from aegis_cluster.testing.local_chaos.injector import running_injector
        from aegis_cluster.testing.local_chaos.run import ChaosRun

    def show(entry: TimelineEntry) -> None:
        line = f"{entry.seconds:7.1f} s  {entry.event:<9}  {entry.text}"
        say(line, colour=_COLOURS.get(entry.event), err=as_json)

    _stop_at_signals(stop)
    async with running_injector(project_directory()) as injector, connect(None, timeout) as engine:
        run = ChaosRun(
            engine, injector, nodes, seconds=seconds, timeout=timeout, show=show, warn=note
        )
        return await run.run(faults, stop)


def _stop_at_signals(stop: asyncio.Event) -> None:
    """Let the first signal end the faults, and the second one cancel the running task."""
    task = asyncio.current_task()
    assert task is not None

    def signalled() -> None:
        if not stop.is_set():
            stop.set()
            note("Restoring the nodes and checking the records; a second Ctrl-C skips the check.")
        elif not task.cancelling():
            task.cancel()

    for number in system.signals("SIGINT", "SIGTERM", "SIGHUP"):
        if signal.getsignal(number) is not signal.SIG_IGN:
            system.on_signal(task.get_loop(), number, signalled)


def _as_json(report: ChaosReport, seed: int, *, is_interrupted: bool) -> dict[str, Any]:
    return {
        "passed": not report.problems,
        "interrupted": is_interrupted,
        "seed": seed,
        "topic": report.topic,
        "faults": report.faults,
        "records": report.records and report.records._asdict(),
        "longest_write_pause": report.longest_write_pause,
        "longest_read_pause": report.longest_read_pause,
        "problems": report.problems,
        "timeline": [
            {"seconds": entry.seconds, "event": entry.event, **entry.details}
            for entry in report.timeline
        ],
    }


def _print_verdict(report: ChaosReport, seed: int) -> None:
    summary = pluralize(report.faults, "fault")
    if (records := report.records) is not None:
        say(
            f"Longest pause: {report.longest_write_pause:.2f} s for writes,"
            f" {report.longest_read_pause:.2f} s for deliveries."
            f" {pluralize(records.unacknowledged, 'write')} failed, and the group got"
            f" {pluralize(records.redelivered, 'record')} again."
        )
        summary += (
            f", {pluralize(records.acknowledged, 'acknowledged record')}, {records.lost:,} lost,"
            f" {records.duplicated:,} stored twice"
        )
    if not report.problems:
        say(f"PASSED: {summary}.", colour="green")
        return
    say(*(f"  {problem}" for problem in report.problems[:PROBLEMS_SHOWN]))
    if more := len(report.problems[PROBLEMS_SHOWN:]):
        say(f"  and {more:,} more, which --json lists")
    say(
        f"--seed {seed} repeats these faults. The topic {report.topic} stays until the next run,"
        " and each node has a node.log in its data directory."
    )
    say(f"FAILED: {summary}.", colour="red")
