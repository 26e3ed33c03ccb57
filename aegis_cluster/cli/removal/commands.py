"""`aegis cdc remove | remove-mirror`, `view remove | reset`, `stream remove`, `event
remove-projection` and `schedule remove`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.basics.project import project_directory
from aegis_cluster.cli.loading import processor_maker, users_code
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.removal.flow import removal_command
from aegis_cluster.cli.view_checks import given_views, name_option, state_dir_option
from aegis_cluster.errors import ConfigError, GroupNotFound, SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cdc.configuration import ConnectorConfig
    from aegis_cluster.cli.programs.view_files import GivenViews
    from aegis_cluster.databases.address import Address
    from aegis_cluster.removal.plan import Removal

_DROP_TABLES: Final = click.option(
    "--drop-tables", is_flag=True, help="Also drop the tables that a mirror has created."
)
_KEEP_TABLES: Final = click.option(
    "--keep-tables", is_flag=True, help="Keep the tables with the results."
)


def connector_at(config: str, feed: str | None = None, slot: str | None = None) -> ConnectorConfig:
    """Return the settings in a connector's file, or those for the address of a database."""
    from aegis_cluster.cdc import configuration
    from aegis_cluster.client.topics import TopicConfig

    if config.startswith(configuration.SQLITE) or "://" in config:
        options = {"name": feed, "slot": slot}
        source = configuration.source_at(config, **{k: v for k, v in options.items() if v})
        return configuration.ConnectorConfig(source, TopicConfig(), {})
    if feed or slot:
        raise click.UsageError("--feed and --slot are for an address; a file names its feed.")
    return configuration.load_connector(Path(config).expanduser())


def projection_address(path: str | None, postgres: str | None) -> Address:
    from aegis_cluster.databases.address import Address

    if bool(path) == bool(postgres):
        raise click.UsageError("Give a SQLite file with --file, or an address with --postgres.")
    return Address(str(path or postgres), bool(postgres))


def _address(given: object, schema: str | None = None) -> Address:
    from aegis_cluster.databases.address import Address

    if (address := Address.of(given)) is None:
        raise click.BadParameter("a target is the path of a SQLite file, or a postgresql:// URL")
    return address._replace(schema=schema) if schema and address.is_postgres else address


def _node_directories(engine: StreamingEngine) -> list[Path]:
    """Return the data directories of the cluster's nodes, if it is that of this directory."""
    from aegis_cluster.node.directory.identity import cluster_id_in
    from aegis_cluster.node.local_cluster.node_files import load_nodes

    with suppress(ConfigError, OSError):
        directories = (node.config.data for node in load_nodes(project_directory()))
        cluster_id = engine.cluster.metadata.cluster_id
        return [data for data in directories if cluster_id_in(data) == cluster_id]
    return []


@click.command("remove")
@click.argument("config")
@click.option("--feed", help="With an address: the feed's name.  [default: the database's]")
@click.option("--slot", help="With an address: the slot's name.  [default: aegis_FEED]")
@click.option(
    "--only",
    type=click.Choice(["database", "cluster"]),
    help="Remove just the capture in the source, or just the rest, if the other one is gone.",
)
@_DROP_TABLES
@removal_command
async def remove_capture(
    engine: StreamingEngine | None,
    config: str,
    feed: str | None,
    slot: str | None,
    only: str | None,
    drop_tables: bool,
) -> Removal:
    """Remove a feed, its triggers or its slot and publication, and the mirrors of CONFIG.

    CONFIG is the connector's file, or the address of its database. The command lists what it will
    delete, and asks. It refuses while a connector runs, or something else reads the feed. It
    changes none of your rows, and is safe to repeat.

    \b
    Examples:
      aegis cdc remove shop.toml
      aegis cdc remove sqlite:shop.db --only database --yes
    """
    from aegis_cluster.removal.capture import plan_database, plan_feed, plan_mirror
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal

    settings = connector_at(config, feed, slot)
    source = settings.source
    if engine is None:
        removal = Removal(f"the capture of {source.name}")
        await plan_database(removal, source)
        return removal
    removal = Removal(f"the feed {source.name}")
    consumers = await ConsumerIndex.of(engine)
    for address in dict.fromkeys(_address(mirror.target) for mirror in settings.mirrors):
        await plan_mirror(removal, consumers, source.name, address, drops_tables=drop_tables)
    try:
        await plan_feed(removal, engine, consumers, source, with_database=only is None)
    except (SourceError, SourceUnavailable) as error:
        error.add_note("If that database is gone, add --only cluster.")
        raise
    return removal


@click.command("remove-mirror")
@click.argument("target")
@click.option("--feed", required=True, help="The feed that it copies.")
@click.option("--schema", help="The mirror's schema in PostgreSQL, if it has named one.")
@_DROP_TABLES
@removal_command
async def remove_mirror(
    engine: StreamingEngine, target: str, feed: str, schema: str | None, drop_tables: bool
) -> Removal:
    """Remove the mirrors of a feed from the database TARGET. Their rows stay, by default.

    The command lists what it will delete, and asks. It refuses while such a mirror runs, and is
    safe to repeat.

    \b
    Example:
      aegis cdc remove-mirror sqlite:copy.db --feed shop --drop-tables
    """
    from aegis_cluster.removal.capture import plan_mirror
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal

    removal = Removal(f"the mirror of {feed}")
    consumers = await ConsumerIndex.of(engine)
    await plan_mirror(removal, consumers, feed, _address(target, schema), drops_tables=drop_tables)
    return removal


@click.command("remove")
@click.argument("target", metavar="APP|MODULE:PROCESSOR")
@click.option("--into", multiple=True, metavar="URL", help="A database of its sinks; repeatable.")
@click.option("--state-dir", type=UserPath(file_okay=False), help="Its state_dir, if it has one.")
@_KEEP_TABLES
@removal_command
async def remove_processor(
    engine: StreamingEngine,
    target: str,
    into: tuple[str, ...],
    state_dir: str | None,
    keep_tables: bool,
) -> Removal:
    """Remove a processor's offsets, internal topics, state files, and the tables it has created.

    Its sources, sink topics and dead letters stay. APP is its application_id; MODULE:PROCESSOR also
    names its databases and state_dir. The command lists what it will delete, and asks. It refuses
    while a worker runs or something needs its results, and is safe to repeat.

    \b
    Examples:
      aegis stream remove metrics:processor
      aegis stream remove metrics --into sqlite:report.db --yes
    """
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal
    from aegis_cluster.removal.processors import ExternalOutputs, plan_processor

    outputs = (
        ExternalOutputs.of(processor_maker(target)(engine))
        if ":" in target
        else ExternalOutputs(target)
    )
    outputs = outputs._replace(
        databases=[*outputs.databases, *map(_address, into)],
        state_dirs=[*outputs.state_dirs, *filter(None, [state_dir])],
        node_dirs=_node_directories(engine),
    )
    removal = Removal(f"the processor {outputs.application_id}")
    consumers = await ConsumerIndex.of(engine)
    with users_code(target):
        await plan_processor(removal, engine, consumers, outputs, drops_tables=not keep_tables)
    return removal


@click.command("remove")
@given_views
@click.option(
    "--into",
    required=True,
    envvar="AEGIS_VIEW_INTO",
    metavar="URL",
    help="The database with the views' tables.  [or AEGIS_VIEW_INTO]",
)
@name_option
@state_dir_option
@_KEEP_TABLES
@removal_command
async def remove_views(
    engine: StreamingEngine,
    given: GivenViews,
    into: str,
    name: str | None,
    state_dir: Path | None,
    keep_tables: bool,
) -> Removal:
    """Remove all that `aegis view run` has set up with the same arguments.

    That is the views' tables, state and feed, and its triggers or its slot and publication. The
    command lists what it will delete, and asks. It refuses while the views run or something needs
    them. It restores replaced materialized views, changes none of the source's rows, and is safe to
    repeat.

    \b
    Example:
      aegis view remove views.sql --source sqlite:shop.db --into sqlite:report.db
    """
    from aegis_cluster.cdc.configuration import source_at
    from aegis_cluster.cli.programs.view_replacement import ViewReplacement
    from aegis_cluster.cli.programs.views import feed_of
    from aegis_cluster.removal.capture import plan_feed
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal
    from aegis_cluster.removal.processors import ExternalOutputs, plan_processor

    name = given.application_id(name)
    removal = Removal(f"the views of {name!r}")
    replacement = await asyncio.to_thread(ViewReplacement.of, given, into, name)
    outputs = ExternalOutputs(
        name,
        [replacement.staging_address if replacement else _address(into)],
        state_dirs=[*filter(None, [state_dir])],
        node_dirs=_node_directories(engine),
    )
    consumers = await ConsumerIndex.of(engine)
    await plan_processor(removal, engine, consumers, outputs, drops_tables=not keep_tables)
    if not removal.obstacles:
        await plan_feed(removal, engine, consumers, source_at(given.source, name=feed_of(name)))
    if replacement is not None:
        replacement.plan_restoration(removal, keeps_tables=keep_tables)
    return removal


@click.command("reset")
@given_views
@name_option
@removal_command
async def reset_views(engine: StreamingEngine, given: GivenViews, name: str | None) -> Removal:
    """Let stopped views begin again with another server, or a restored one.

    This removes their feed, their state, and the capture in --source: name the old server while it
    exists. Their tables keep their rows until the next `aegis view run` has computed new ones.

    \b
    Example:
      aegis view reset views.sql --source postgresql://app@old/shop
    """
    from aegis_cluster.cdc.configuration import source_at
    from aegis_cluster.cli.programs.views import feed_of
    from aegis_cluster.removal.capture import plan_feed
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Artifact, Removal
    from aegis_cluster.stream import reset_application

    app = given.application_id(name)
    removal = Removal(f"the feed and the state of the views of {app!r}")
    consumers = await ConsumerIndex.of(engine)
    # Include the views' processor in the removal, which is refused while that processor runs.
    consumers.claim(removal, consumers.where(lambda c: c.consumer_id == ("processor", "", app)))
    await plan_feed(removal, engine, consumers, source_at(given.source, name=feed_of(app)))
    if not removal.obstacles:
        with suppress(GroupNotFound):
            await reset_application(engine, app, dry_run=True)
            removal.add([Artifact("state of", app)], lambda: reset_application(engine, app))
    return removal


@click.command("remove-projection")
@click.argument("target", metavar="MODULE:PROJECTION")
@click.option("--file", "path", type=UserPath(dir_okay=False), help="The SQLite file.")
@click.option("--postgres", metavar="ADDRESS", help="The PostgreSQL database, instead of a file.")
@click.option(
    "--drop-tables/--keep-tables",
    default=None,
    show_default=False,
    help="By default they are dropped, unless the store has lost some of their events.",
)
@removal_command
async def remove_projection(
    engine: StreamingEngine,
    target: str,
    path: str | None,
    postgres: str | None,
    drop_tables: bool | None,
) -> Removal:
    """Remove the tables and the position of one projection or several. All events stay.

    The command lists what the projection's `drop` will delete, and asks. It refuses while the
    projection runs or something needs its tables, and is safe to repeat.

    \b
    Example:
      aegis event remove-projection views:balances --file views.sqlite
    """
    from aegis_cluster.cli.programs.projections import load_projections
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal
    from aegis_cluster.removal.projections import plan_projection

    address = projection_address(path, postgres)
    projections = load_projections(target)
    removal = Removal(f"the projection {', '.join(projection.name for projection in projections)}")
    consumers = await ConsumerIndex.of(engine)
    with users_code(target):
        for projection in projections:
            await plan_projection(
                removal, engine, consumers, projection, address, drops_tables=drop_tables
            )
    return removal


@click.command("remove")
@click.argument("topic")
@click.argument("name")
@removal_command
async def remove_schedule(engine: StreamingEngine, topic: str, name: str) -> Removal:
    """Remove the schedule NAME of TOPIC, and with the last one the topic that stores them.

    The command lists what it will delete, and asks. It refuses while a process runs the schedule,
    and is safe to repeat. The messages and tasks of past ticks stay.

    \b
    Example:
      aegis schedule remove reports nightly
    """
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.removal.plan import Removal
    from aegis_cluster.removal.schedules import plan_schedule

    removal = Removal(f"the schedule {name} of {topic}")
    await plan_schedule(removal, engine, await ConsumerIndex.of(engine), topic, name)
    return removal
