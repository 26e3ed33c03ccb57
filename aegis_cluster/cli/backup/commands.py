"""`aegis backup create | list | verify | prune | delete`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.archives.location import open_archive
from aegis_cluster.backup.manifest import number_of
from aegis_cluster.backup.reader import backup_names, choose, clusters_of, read_manifest
from aegis_cluster.backup.remove import Verifier, plan_delete, plan_prune, remove, require_content
from aegis_cluster.backup.summary import summary_of
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.backup.progress import progress
from aegis_cluster.cli.backup.restore import restore
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Output, cluster_command, json_option, prints_result
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import note, say, write_json
from aegis_cluster.errors import CorruptLog, UnsupportedVersion
from aegis_cluster.host.mounts import file_system_of
from aegis_cluster.monitoring.explain.findings import join_names, pluralize

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.backup.remove import RemovalPlan

location_argument = click.argument("location", metavar="PLACE")
dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be removed.")

_EPHEMERAL_FILE_SYSTEMS: Final = {
    "overlay": "in a container's own files, which are removed with the container",
    "tmpfs": "in memory, and is lost when the machine or container stops",
}
"""File systems that do not keep a backup."""


@click.group()
def backup() -> None:
    """Take, check and restore backups."""


backup.add_command(restore)


@backup.command()
@location_argument
@click.option("--full", is_flag=True, help="Read everything again, and repair damaged files.")
@cluster_command()
async def create(engine: StreamingEngine, location: str, full: bool) -> Output:
    """Add a backup of the running cluster to PLACE, a directory or an object store.

    Only what is new since the last backup in PLACE is written.

    \b
    Examples:
      aegis backup create /backups/shop
      aegis backup create s3://backups/shop
      aegis backup create /backups/app --bootstrap ./data
    """
    with progress("copying") as show:
        backup_info = await engine.backup(location, full=full, on_progress=show)
    if "://" not in location and (
        place := _EPHEMERAL_FILE_SYSTEMS.get(file_system_of(Path(location)))
    ):
        note(f"Warning: {location} is {place}. Copy it elsewhere, or back up to a volume.")
    return asdict(backup_info), (
        f"backup {backup_info.number} of {backup_info.time:%Y-%m-%d %H:%M:%S} UTC has"
        f" {tables.size(backup_info.size_bytes)};"
        f" wrote {tables.size(backup_info.written_bytes)} to {location}"
    )


@backup.command("list")
@location_argument
@prints_result
def list_command(location: str) -> Output:
    """List the backups in PLACE, the oldest first.

    \b
    Example:
      aegis backup list /backups/shop
    """
    archive = open_archive(location)
    values: list[dict[str, Any]] = []
    rows: list[tuple[object, ...]] = []
    for name in backup_names(archive):
        try:
            info = summary_of(read_manifest(archive, name))
        except (CorruptLog, UnsupportedVersion) as error:
            values.append({"number": number_of(name), "name": name, "damage": error.message})
            rows.append((number_of(name), tables.AlertCell("cannot be read"), *[None] * 4))
            continue
        values.append(asdict(info))
        sizes = (tables.size(info.size_bytes), tables.size(info.written_bytes))
        when = f"{info.time:%Y-%m-%d %H:%M:%S}"
        rows.append((info.number, when, len(info.topics), *sizes, info.cluster_id))
    columns = ("backup", "time (UTC)", "topics", "size", "written", "cluster")
    return values, lambda: tables.show(columns, rows, empty=f"There is no backup in {archive}.")


@backup.command()
@location_argument
@click.option("--backup", "wanted", metavar="NUMBER", help="Check only this backup.")
@json_option
def verify(location: str, wanted: str | None, as_json: bool) -> None:
    """Read all backups in PLACE, and check every byte. Exits with 1 if one is damaged.

    \b
    Examples:
      aegis backup verify /backups/shop
      aegis backup verify s3://backups/shop --backup 7
    """
    archive = open_archive(location)
    with progress("checking") as show:
        verdicts = verify_backups(archive, wanted, show)
    if as_json:
        write_json([{"number": number_of(n), "name": n, "damage": d} for n, d in verdicts.items()])
    else:
        for name, damage in verdicts.items():
            verdict = "whole" if damage is None else f"damaged: {damage}"
            say(f"backup {number_of(name)} is {verdict}", colour="red" if damage else None)
    whole = [name for name, damage in verdicts.items() if damage is None]
    if len(whole) < len(verdicts):
        last = {cluster: name for name, cluster in clusters_of(archive, whole).items()}
        newest = "".join(
            f" The newest whole one of cluster {cluster} is `--backup {number_of(name)}`."
            for cluster, name in last.items()
        )
        raise CommandFailed(
            f"{location} has a damaged backup, which cannot be restored.{newest} `aegis backup"
            " create --full` takes one that relies on no other, and `aegis backup delete` removes"
            " one that stays damaged."
        )


@backup.command()
@location_argument
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    required=True,
    metavar="COUNT",
    help="How many of the newest backups of each cluster to keep.",
)
@dry_run_option
@yes_option
@prints_result
def prune(location: str, keep: int, dry_run: bool, yes: bool) -> Output:
    """Remove old backups from PLACE, and the files that only they use.

    It first reads every byte of the newest backup, and removes nothing if that is damaged.

    \b
    Examples:
      aegis backup prune /backups/shop --keep 14 --dry-run
      aegis backup prune /backups/shop --keep 14 --yes
    """
    archive = open_archive(location)
    require_content(archive)
    with progress("checking") as show:
        make_plan = partial(plan_prune, keep=keep, verifier=Verifier(archive, show))
        make_plan(archive)
    return _remove(archive, make_plan, dry_run=dry_run, yes=yes)


@backup.command()
@location_argument
@click.argument("number")
@dry_run_option
@yes_option
@prints_result
def delete(location: str, number: str, dry_run: bool, yes: bool) -> Output:
    """Remove the backup NUMBER from PLACE. The other backups remain complete.

    \b
    Example:
      aegis backup delete /backups/shop 7
    """
    archive = open_archive(location)
    return _remove(
        archive, partial(plan_delete, names=choose(archive, number)), dry_run=dry_run, yes=yes
    )


def _remove(
    archive: Archive, make_plan: Callable[[Archive], RemovalPlan], *, dry_run: bool, yes: bool
) -> Output:
    if not (yes or dry_run) and (plan := make_plan(archive)).removed:
        numbers = join_names(str(number_of(name)) for name in plan.removed)
        left = pluralize(len(plan.kept), "backup")
        confirm(f"Remove backup {numbers} from {archive}, which leaves {left}?")
    with progress("removing") as show:
        plan = make_plan(archive) if dry_run else asyncio.run(remove(archive, make_plan, show))
    for name in plan.unreadable:
        note(
            f"No space is freed while backup {number_of(name)} cannot be read, because any file"
            f" may belong to it. Remove it with `aegis backup delete {archive} {name}`."
        )
    backups = pluralize(len(plan.removed), "backup")
    freed = tables.size(plan.freed_bytes)
    lines = [f"removed {backups}, and freed {freed}"]
    if dry_run:
        lines = [
            f"{verb}: {', '.join(str(number_of(name)) for name in names) or 'none'}"
            for verb, names in (("keep", plan.kept), ("remove", plan.removed))
        ]
        lines.append(f"would remove {backups}, and free {freed}; nothing was changed")
    return {
        "removed": plan.removed,
        "freed_bytes": plan.freed_bytes,
        "kept": plan.kept,
        "unreadable": plan.unreadable,
        "dry_run": dry_run,
    }, lines
