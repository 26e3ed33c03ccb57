"""The commands of `aegis cdc`: connectors, each in a process of its own."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.cdc_check import check
from aegis_cluster.cli.cdc_verify import EXIT_CODES, Steps, as_data, show_report
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import (
    Output,
    as_seconds,
    cluster_command,
    json_option,
    prints_result,
)
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.tables import size
from aegis_cluster.cli.output.terminal import note, say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.removal.commands import connector_at, remove_capture, remove_mirror
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.errors import RequestTimeout, SourceError
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.wire.descriptions import FEED_KIND

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from aegis_cluster import StreamingEngine
    from aegis_cluster.cdc.configuration import ConnectorConfig

LOOK_S: Final = 0.2
"""The interval at which a connector's status is polled."""
SKIPPED_SHOWN: Final = 10


@click.group()
def cdc() -> None:
    """Capture the changes of databases into feeds."""


def _connector(
    context: click.Context, _argument: click.Parameter, file: Path
) -> ConnectorConfig | None:
    """Read the file, unless a shell completes a command."""
    from aegis_cluster.cdc.configuration import load_connector

    return None if context.resilient_parsing else load_connector(file)


@cdc.command(cls=LongRunningCommand)
@click.argument("config", type=UserPath(dir_okay=False, path_type=Path))
@click.option(
    "--skip",
    multiple=True,
    metavar="ID",
    help="Skip the bad row or event whose id an error has named, and record that.",
)
@long_running
def run(*, config: Path, skip: tuple[str, ...]) -> LaunchSpec:
    """Capture the database that CONFIG names into its feed, until the command is stopped.

    You can start it on several machines: one of them works, and another takes over if it dies.

    \b
    CONFIG is a TOML file:
      [cdc]
      source = "sqlite:shop.db"       # or "postgresql://user@host/shop",
                                      # MySQL, MariaDB: "mysql://user@host/shop"
      name = "shop"                   # of the feed; default: the database's name
      tables = ["users", "orders"]    # default: all
      exclude = ["tmp_*"]             # tables to leave out
      [[cdc.mirror]]                  # also keep a copy
      target = "sqlite:copy.db"
      [[cdc.outbox]]                  # also route the table `outbox`
      [cdc.verify]                    # also verify feed and mirrors once a day
      [cdc.debezium]                  # also publish in Debezium's format

    \b
    Example:
      aegis cdc run shop.toml
    """
    from aegis_cluster.cli.programs.connector import ConnectorProgram

    return LaunchSpec(ConnectorProgram(config, skip))


def _show(bars: ProgressBars, snapshot: dict[str, Any] | None) -> None:
    if snapshot is None:
        bars.clear()
    else:
        bars.show(snapshot["table"], snapshot["rows"], snapshot["estimate"])


@cdc.command()
@click.argument("feed", required=False)
@cluster_command()
async def status(engine: StreamingEngine, feed: str | None) -> Output:
    """Show what every connector does, or only that of FEED.

    \b
    Examples:
      aegis cdc status
      aegis cdc status shop --json
    """
    from aegis_cluster.cdc.bad_changes import skipped_changes
    from aegis_cluster.cdc.commands import statuses, why_no_status

    feeds = await _feeds(engine)
    if feed is not None and feed not in feeds:
        raise _no_feed(feed, feeds)
    known = await statuses(engine)
    skipped = await skipped_changes(engine)
    entries = []
    seen = " that this user may see" * engine.cluster.metadata.has_acls
    for name in feeds if feed is None else [feed]:
        offsets = await engine.offsets(name)
        records = sum(bounds.high_watermark - bounds.log_start for bounds in offsets.values())
        state = known.get(name) or {"role": "unknown"}
        if name not in known and engine.cluster.metadata.has_acls:
            state["unknown"] = why_no_status(name)
        entries.append({**state, "feed": name, "partitions": len(offsets), "records": records})
        entries[-1]["skipped"] = [record for record in skipped if record["feed"] == name]

    def show() -> None:
        for entry in entries:
            say(_described(entry))
            for record in entry["skipped"][-SKIPPED_SHOWN:]:
                row = "" if record["key"] is None else f", row {record['key']}"
                say(f"  the {record['by']} has skipped {record['id']}{row}: {record['reason']}")
        if not entries:
            note(f"There is no change feed{seen}; `aegis cdc run CONFIG` creates one.")

    return entries, show


async def _feeds(engine: StreamingEngine) -> list[str]:
    names = await engine.list_topics()
    topics = engine.cluster.metadata.topics
    return [name for name in names if name in topics and topics[name].settings.kind == FEED_KIND]


def _no_feed(feed: str, feeds: list[str]) -> CommandFailed:
    there = f"there are: {', '.join(feeds)}" if feeds else "there is none"
    return CommandFailed(f"There is no change feed {feed!r}; {there}.")


def _described(entry: dict[str, Any]) -> str:
    """A line for a person."""
    from aegis_cluster.cdc.commands import SILENT_S

    parts = [
        f"{pluralize(entry['records'], 'record')} in {pluralize(entry['partitions'], 'partition')}"
    ]
    role = entry["role"]
    if role == "unknown":
        why = entry.get("unknown", "no connector has run lately")
        return f"{entry['feed']}: {why}; {parts[0]}"
    if entry["silent_s"] > SILENT_S and role != "stopped":
        parts.append(f"nothing heard for {rough_duration(round(entry['silent_s'] * 1000))}")
    elif role == "running":
        parts.append("current" if entry["is_current"] else "behind")
        if "lag_bytes" in entry:
            parts.append(f"{rough_duration(round(entry['lag_seconds'] * 1000))} behind")
            left = f"{size(entry['lag_bytes'])} of the server's log"
            has_slot = "lag_kept_seconds" not in entry
            parts.append(f"its slot keeps {left}" if has_slot else f"{left} to read")
        snapshot = entry["snapshot"]
        if snapshot is not None:
            of = "" if snapshot["estimate"] is None else f" of about {snapshot['estimate']:,}"
            parts.append(f"reading {snapshot['table']}: {snapshot['rows']:,}{of} rows")
    if verified := entry.get("verified"):
        age_ms = max(0, time.time_ns() // 1_000_000 - verified["time_ms"])
        parts.append(f"verified {rough_duration(age_ms)} ago: {verified['verdict']}")
    parts += filter(None, (entry["error"], entry.get("erasing"), entry.get("warning")))
    return f"{entry['feed']}: {role} ({entry['holder']}); {'; '.join(parts)}"


feed_option = click.option("--feed", help="The feed, if there are several.")


@cdc.command()
@click.argument("table")
@feed_option
@click.option(
    "--wait/--no-wait",
    default=True,
    show_default=False,
    help="Wait until the snapshot is complete.",
)
@cluster_command()
async def snapshot(engine: StreamingEngine, table: str, feed: str | None, wait: bool) -> Output:
    """Read all rows of TABLE again, while the capture of changes continues.

    The rows appear in the feed between the changes, marked as rows of a snapshot. The running
    connector reads them; if none runs, the next one does.

    \b
    Example:
      aegis cdc snapshot users --feed shop
    """
    from aegis_cluster.cdc.commands import SNAPSHOT, command

    feed = await _one_feed(engine, feed)
    name = await command(engine, feed, SNAPSHOT, table)
    if wait:
        with ProgressBars("rows") as bars:
            await _until_read(engine, feed, table, name, bars)
    text = f"the rows of {table} were read" if wait else f"a snapshot of {table} was requested"
    return {"feed": feed, "table": table, "read": wait}, f"feed {feed}: {text}"


async def _statuses_after(
    engine: StreamingEngine, feed: str, name: str, what: str
) -> AsyncIterator[dict[str, Any]]:
    """Yield the connector's status again and again, once it has accepted a command. Raises
    `SourceError` if the connector does, and `RequestTimeout` if none runs."""
    from aegis_cluster.cdc.commands import statuses

    # `until()` is the deadline, extended by the time for which the client is throttled.
    until = engine.cluster.delays.moving(engine.deadline(None))
    outcome = None
    while True:
        state = (await statuses(engine)).get(feed, {})
        outcome = outcome or state.get("commands", {}).get(name)
        if outcome is None and engine.cluster.now() > until():
            raise RequestTimeout(
                f"No connector of {feed} has started the {what} yet. The next one will do it."
            )
        if outcome not in (None, "begun"):
            raise SourceError(outcome)
        if outcome:
            yield state
        await asyncio.sleep(LOOK_S)


async def _until_read(
    engine: StreamingEngine, feed: str, table: str, name: str, bars: ProgressBars
) -> None:
    async for state in _statuses_after(engine, feed, name, "snapshot"):
        progress = state.get("snapshot")
        _show(bars, progress)
        is_busy = progress and (
            progress["waiting"] or progress["table"].split(".")[-1] == table.split(".")[-1]
        )
        if not is_busy and state.get("is_current"):
            return


@cdc.command()
@feed_option
@click.option(
    "--accept-loss", is_flag=True, help="Also erase rows that no snapshot can bring back."
)
@click.option(
    "--wait/--no-wait", default=True, show_default=False, help="Wait until the erasure is complete."
)
@yes_option
@cluster_command()
async def erase(
    engine: StreamingEngine, feed: str | None, accept_loss: bool, wait: bool, yes: bool
) -> Output:
    """Erase the rows and values that the database no longer has, such as a deleted customer's.

    The connector reads all tables again. Once all readers have caught up, the feed's history is
    deleted, and so are the old values in the state of its views and processors.

    \b
    Example:
      aegis cdc erase --feed shop
    """
    from aegis_cluster.cdc.commands import ERASE, command
    from aegis_cluster.cdc.edits.erasure import check_may_erase

    feed = await _one_feed(engine, feed)
    if not yes:
        confirm(f"Replace the history of the feed {feed} with the current rows?")
    await check_may_erase(engine, feed)
    name = await command(engine, feed, ERASE, accept_loss=accept_loss)
    if not wait:
        return {"feed": feed, "erased": False}, f"feed {feed}: an erasure was requested"
    shown = set[str]()
    async for state in _statuses_after(engine, feed, name, "erasure"):
        if text := state.get("erasing"):
            if text not in shown:
                note(text)
            shown.add(text)
        elif state.get("role") == "running":
            break
    return {"feed": feed, "erased": True}, f"feed {feed}: its history is erased"


@cdc.command()
@click.argument("config", type=UserPath(dir_okay=False, path_type=Path), callback=_connector)
@click.argument("tables", nargs=-1)
@click.option("--mirror", is_flag=True, help="Also compare the mirrors that CONFIG has.")
@click.option(
    "--target",
    "targets",
    multiple=True,
    metavar="ADDRESS",
    help='Also compare the mirror in this database: "sqlite:copy.db" or "postgresql://…".',
)
@click.option("--repair", is_flag=True, help="Send the rows that differ again, and check that.")
@click.option(
    "--rows-per-second",
    type=click.IntRange(1),
    help="The most rows to read from a database in a second.  [default: as in CONFIG, or 50000]",
)
@click.option(
    "--keys-max", type=click.IntRange(0), default=100, help="The most keys to name for a table."
)
@click.option(
    "--wait",
    callback=as_seconds,
    metavar="DURATION",
    help="How long to wait for those that are behind.  [default: as in CONFIG, or 10m]",
)
@json_option
@cluster_command(with_json=False)
async def verify(
    engine: StreamingEngine,
    config: ConnectorConfig,
    tables: tuple[str, ...],
    mirror: bool,
    targets: tuple[str, ...],
    as_json: bool,
    **options: Any,
) -> int:
    """Compare the feed with the live tables, or with those named TABLES, and list differences.

    CONFIG is the file of the connector, which has to run somewhere. The application may keep
    writing. The exit code is 0 if all is equal or was repaired, 3 if rows differ, and 4 if the
    result is inconclusive.

    \b
    Examples:
      aegis cdc verify shop.toml
      aegis cdc verify shop.toml users --mirror --repair
    """
    from aegis_cluster.cdc import CDCEngine, VerifyConfig
    from aegis_cluster.cdc.configuration import target_at

    if mirror and not config.mirrors and not targets:
        raise click.UsageError("CONFIG has no [[cdc.mirror]]; name a mirror by --target ADDRESS.")
    others = [*map(target_at, targets)]
    chosen = {name: value for name, value in options.items() if value is not None}
    settings = replace(config.verify or VerifyConfig(), **chosen)
    await _one_feed(engine, config.source.name)
    reader = CDCEngine(engine, config.source, connector=False, tables=config.tables)
    mirrors = [
        reader.apply_to(mirror_config.target, mirror_config.tables)
        for mirror_config in config.mirrors
        if mirror
    ]
    with ProgressBars("rows") as bars:
        steps = Steps(bars)
        report = await reader.verify(
            tables or None, settings, mirrors=[*mirrors, *others], on_progress=steps.show
        )
    if as_json:
        write_json(as_data(report))
    else:
        show_report(report, is_repair=settings.repair)
    return EXIT_CODES[report.verdict]


@cdc.command()
@feed_option
@cluster_command()
async def stop(engine: StreamingEngine, feed: str | None) -> Output:
    """Stop all connectors of a feed, also those that only wait to take over, on all machines.

    \b
    Example:
      aegis cdc stop --feed shop
    """
    from aegis_cluster.cdc.commands import SILENT_S, STOP, command, statuses
    from aegis_cluster.cdc.control_topic import STATUS, newest

    feed = await _one_feed(engine, feed)
    before = (await statuses(engine)).get(feed)
    await command(engine, feed, STOP)
    if before is None:
        await newest(engine, STATUS, feed)  # raises if this user cannot tell whether one runs
    until = engine.cluster.delays.moving(engine.deadline(None))
    while before is not None and before["role"] != "stopped":
        if before["silent_s"] > SILENT_S:
            break  # it is dead
        if engine.cluster.now() > until():
            raise RequestTimeout(
                f"The connector of {feed} ({before['holder']}) has not stopped in time."
            )
        await asyncio.sleep(LOOK_S)
        before = (await statuses(engine)).get(feed)
    return {"stopped": feed}, f"feed {feed}: its connectors are stopped"


@cdc.command("drop-column")
@click.argument("config")
@click.argument("table")
@click.argument("column")
@yes_option
@prints_result
def drop_column(config: str, table: str, column: str, yes: bool) -> Output:
    """Drop a column of a captured SQLite table, which the triggers would otherwise prevent.

    CONFIG is the connector's file, or sqlite:PATH. No change is missed, and the connector may be
    running; it reads the table again. This needs no cluster.

    \b
    Example:
      aegis cdc drop-column shop.toml users fax
    """
    from aegis_cluster.cdc import SQLiteSource
    from aegis_cluster.cdc.sqlite import removal

    source = connector_at(config).source
    if not isinstance(source, SQLiteSource):
        raise click.UsageError("Only SQLite needs this command; run ALTER TABLE as usual.")
    if not yes:
        confirm(f"Drop the column {column} of {table}, with all its values?")
    removal.drop_column(source.path, table, column)
    return {"table": table, "dropped": column}, f"dropped the column {column} of {table}"


cdc.add_command(check)
cdc.add_command(remove_capture)
cdc.add_command(remove_mirror)


async def _one_feed(engine: StreamingEngine, feed: str | None) -> str:
    feeds = await _feeds(engine)
    if feed is None and len(feeds) == 1:
        return feeds[0]
    if feed is None and feeds:
        raise click.UsageError(f"There are several feeds; choose one: --feed {' | '.join(feeds)}")
    if feed is None or feed not in feeds:
        raise _no_feed(feed or "", feeds)
    return feed
