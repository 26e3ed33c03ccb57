"""`aegis kafka import | import-status | cutover | import-remove`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.connection import Output, byte_rate, cluster_command, duration, json_option
from aegis_cluster.cli.migration import report
from aegis_cluster.cli.output.bars import ProgressLine
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.removal.flow import removal_command
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.wire.compression import CODEC_OF_NAME

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.migration.source import ImportSource
    from aegis_cluster.removal.plan import Removal


def _names(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> tuple[str, ...]:
    names = tuple(name.strip() for text in given for name in text.split(","))
    if not all(names):
        raise click.BadParameter("one of the names is empty")
    return names


def _rate(context: click.Context, option: click.Parameter, text: str | None) -> int | None:
    if (rate := byte_rate(context, option, text)) == 0:
        raise click.BadParameter("give more than 0")
    return rate


_topics_option: Final = click.option(
    "--topics",
    metavar="PATTERN",
    multiple=True,
    callback=_names,
    help="Names or patterns such as 'orders.*', separated by commas.  [default: all]",
)
_config_option: Final = click.option(
    "--config",
    "--command-config",
    "config",
    type=UserPath(dir_okay=False, path_type=Path),
    help="A Kafka client's properties file, for TLS and SASL.",
)
_SOURCE_OPTIONS: Final = (
    click.option("--from", "address", metavar="HOST:PORT", required=True, help="Kafka's brokers."),
    _config_option,
    _topics_option,
    click.option(
        "--schema-registry",
        metavar="URL|TOPIC",
        help="Copy the schemas from here.  [default: from Kafka's topic _schemas]",
    ),
    click.option("--acls", is_flag=True, help="Also copy the ACLs."),
    click.option("--quotas", is_flag=True, help="Also copy the quotas."),
    click.option(
        "--max-rate",
        "bytes_per_s",
        metavar="RATE",
        callback=_rate,
        help="Limit the copy rate, such as 20MB/s.",
    ),
    click.option(
        "--compression",
        type=click.Choice(list(CODEC_OF_NAME)),
        help="For the copies in topics that name no compression.type.  [default: as in Kafka]",
    ),
    click.option(
        "--skip-config",
        "skip_configs",
        metavar="NAME",
        multiple=True,
        callback=_names,
        help="Create topics without this config, which cannot be honored here.",
    ),
    click.option(
        "--skip-check",
        "skip_checks",
        type=click.Choice(["groups", "schemas"]),
        multiple=True,
        help="Continue even if the login may not see all groups, or records name unknown schemas.",
    ),
    click.option(
        "--accept-loss",
        is_flag=True,
        help="Continue if Kafka has deleted records before they were copied.",
    ),
)


def _source_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command `open_source` and `options`."""

    @functools.wraps(command)
    def collecting(*, address: str, config: Path | None, **given: Any) -> Any:
        options = ImportOptions(
            **{name: given.pop(name) for name in given.keys() & asdict(ImportOptions())}
        )
        return command(
            open_source=functools.partial(_source, address, config), options=options, **given
        )

    for option in reversed(_SOURCE_OPTIONS):
        collecting = option(collecting)
    return collecting


def _source(address: str, config: Path | None = None) -> ImportSource:
    from aegis_cluster.migration.kafka_source import KafkaSource
    from aegis_cluster.migration.properties import read_properties

    return KafkaSource(address, read_properties(config) if config else None)


@click.command("import", cls=LongRunningCommand)
@_source_options
@click.option("--follow", is_flag=True, help="Keep copying until Ctrl-C or SIGTERM.")
@click.option("--dry-run", is_flag=True, help="Only show the plan and the disk space.")
@json_option
@long_running
def import_command(
    *,
    open_source: Callable[[], ImportSource],
    options: ImportOptions,
    follow: bool,
    dry_run: bool,
    as_json: bool,
) -> LaunchSpec:
    """Copy topics from Kafka, with their settings and offsets, and the schemas with their ids.

    Kafka is only read. The copies refuse writers until `aegis kafka cutover`. Repeating the command
    resumes the import.

    \b
    Examples:
      aegis kafka import --from old:9092 --dry-run
      aegis kafka import --from old:9093 --config client.properties --follow
      aegis kafka import --from old:9092 --topics 'orders.*'
    """
    from aegis_cluster.cli.migration.programs import ImportProgram, PreviewProgram

    if dry_run:
        return LaunchSpec(PreviewProgram(open_source, options, as_json=as_json))
    return LaunchSpec(ImportProgram(open_source, options, follow=follow, as_json=as_json))


@click.command("import-status")
@click.option("--from", "address", metavar="HOST:PORT", help="Ask these brokers of Kafka.")
@_config_option
@_topics_option
@cluster_command()
async def status(
    engine: StreamingEngine, address: str | None, config: Path | None, topics: tuple[str, ...]
) -> Output:
    """Show each imported topic's lag, and what blocks its cutover.

    A running import reports these every five seconds. Otherwise Kafka is asked; if that needs a
    login, give --from and --config.

    \b
    Example:
      aegis kafka import-status
    """
    from aegis_cluster.migration.overview import import_status

    if config and not address:
        raise click.UsageError(
            "--config needs --from, so that the login goes only to your brokers."
        )
    given = _source(address, config) if address else None
    rows = await import_status(engine, ImportOptions(topics), _source, given)
    return rows, lambda: report.show_status(rows)


@click.command()
@_source_options
@click.option(
    "--quiet-time",
    "quiet_ms",
    metavar="DURATION",
    default="6s",
    callback=duration,
    help="How long Kafka must have no writes or commits.  [default: 6s]",
)
@click.option(
    "--replace-offsets",
    is_flag=True,
    help="Overwrite the offsets that a group has committed here in these topics, as in a trial"
    " run.",
)
@click.option(
    "--late-records",
    type=click.Choice(["copy", "drop"]),
    help="What to do with records that Kafka has received since an earlier cutover.",
)
@click.option(
    "--compare-last",
    metavar="OFFSETS",
    type=click.IntRange(1),
    help="Compare only the end of each partition that is not compacted.  [default: all]",
)
@cluster_command()
async def cutover(
    engine: StreamingEngine,
    *,
    open_source: Callable[[], ImportSource],
    options: ImportOptions,
    quiet_ms: int,
    compare_last: int | None,
) -> Output:
    """Copy the last records and the groups from Kafka, compare, and open the topics to writers.

    Stop their producers and consumers first: while any is active, nothing is opened. It is safe to
    repeat.

    \b
    Example:
      aegis kafka cutover --from old:9092 --topics 'orders.*'
    """
    from aegis_cluster.migration.cutover import Cutover

    with ProgressLine("Copying", "offsets") as copied, ProgressLine("Comparing", "offsets") as seen:
        result = await Cutover(
            engine,
            open_source(),
            options,
            quiet_s=quiet_ms / 1000,
            compare_last=compare_last,
            on_copied=copied.show,
            on_compared=seen.show,
        ).run()
    return asdict(result), report.cutover_lines(result)


@click.command("import-remove")
@_topics_option
@removal_command
async def remove(engine: StreamingEngine, topics: tuple[str, ...]) -> Removal:
    """Abandon an import, and delete its copies. Topics that were cut over stay.

    \b
    Example:
      aegis kafka import-remove --topics 'orders.*'
    """
    from aegis_cluster.migration.removing import plan_removal

    return await plan_removal(engine, ImportOptions(topics))


COMMANDS: Final = (import_command, status, cutover, remove)
