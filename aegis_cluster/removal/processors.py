"""Plans the removal of a stream processor."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from aegis_cluster.databases.address import Address
from aegis_cluster.databases.drivers import Connector
from aegis_cluster.databases.errors import is_driver_error, is_unavailable, wrap_error
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import GroupNotEmpty
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.removal.targets import plan_writer
from aegis_cluster.stream.admin.reset import delete_application, lost_state
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.node_specs import WriteTable
from aegis_cluster.stream.running import (
    durable_state_directory,
    embedded_state_directory,
    state_directory,
    temporary_state_directory,
)
from aegis_cluster.stream.sinks.fencing import FENCES
from aegis_cluster.stream.topology import own_topic

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.removal.consumers import ConsumerIndex
    from aegis_cluster.stream import StreamProcessor


class ExternalOutputs(NamedTuple):
    """Where an application writes outside of the cluster, which does not store addresses.

    databases: addresses, and functions that connect.
    shared_tables: those that have rows of others.
    node_dirs: the data directories of nodes, which an embedded engine may have used before.
    """

    application_id: str
    databases: Sequence[Address | Callable[[], Any]] = ()
    state_dirs: Sequence[str | Path] = ()
    shared_tables: Collection[str] = ()
    node_dirs: Sequence[Path] = ()

    @classmethod
    def of(cls, processor: StreamProcessor) -> ExternalOutputs:
        topology = processor.topology
        tables = [node.spec.target for node in topology.nodes if isinstance(node.spec, WriteTable)]
        connects = [getattr(sink, "connect", None) for sink in topology.database_sinks]
        databases = [sink.address for sink in tables]
        databases += [Address.of(connect) or connect for connect in connects if connect]
        state_dir = processor.settings.state_dir
        shared = [sink.table.lower() for sink in tables if sink.keep_rows]
        return cls(processor.application_id, databases, [state_dir] if state_dir else [], shared)


async def plan_processor(
    removal: Removal,
    engine: StreamingEngine,
    consumers: ConsumerIndex,
    footprint: ExternalOutputs,
    *,
    drops_tables: bool,
) -> None:
    app = footprint.application_id
    try:
        topics = await delete_application(engine, app, dry_run=True)
    except GroupNotEmpty as error:
        removal.obstacles.append(str(error))
        return
    if topics:
        await _plan_dead_letters(removal, engine, consumers, app)
        stored = await Application(engine, app).deployment()
        if not footprint.databases and any(step.is_table_sink for step in stored.steps):
            removal.notes.append(
                "The tables and positions of its sinks stay. To remove them, now or later, name"
                " MODULE:PROCESSOR, or their database with --into."
            )
        removal.notes += await lost_state(engine, app)
        # This comes first, since it keeps workers from starting.
        artifacts = [Artifact("group", app), *(Artifact("topic", topic) for topic in topics)]
        removal.add(artifacts, partial(delete_application, engine, app))
    for database in dict.fromkeys(footprint.databases):
        if isinstance(database, Address):
            await in_thread_to_end(
                partial(_plan_tables, removal, footprint, database, drops_tables)
            )
        await in_thread_to_end(partial(_plan_fences, removal, app, database))
    _plan_files(removal, engine, footprint)
    consumers.claim(removal, consumers.where(lambda c: c.consumer_id == ("processor", "", app)))
    consumers.refuse_readers(removal, topics)


async def _plan_dead_letters(
    removal: Removal, engine: StreamingEngine, consumers: ConsumerIndex, app: str
) -> None:
    topic = own_topic(app, ".dead")
    if topic not in engine.cluster.metadata.topics:
        return
    users = consumers.where(lambda c: topic in (*c.summary.reads, *c.summary.writes))
    if any(end.high_watermark > end.log_start for end in (await engine.offsets(topic)).values()):
        removal.notes.append(f"The topic {topic} stays, since it has dead letters.")
    elif all(consumer.consumer_id.name == app for consumer in users):
        removal.add_topic(engine, topic)


def _plan_tables(
    removal: Removal, footprint: ExternalOutputs, address: Address, drops_tables: bool
) -> None:
    app = footprint.application_id

    def is_key(key: str) -> bool:
        return key.startswith("sink:") and key.partition("/")[2] == app

    def table_of(key: str, _: int) -> str:
        return unquote(key.removeprefix("sink:").partition("/")[0])

    def keeps(table: str) -> str | None:
        if table.lower() in footprint.shared_tables:
            return "its sink has keep_rows=True"
        return None if drops_tables else "--keep-tables was given"

    plan_writer(removal, address, f"sink:{app}", is_key, table_of, keeps)


def _plan_files(removal: Removal, engine: StreamingEngine, footprint: ExternalOutputs) -> None:
    app = footprint.application_id
    paths = [state_directory(engine, app, given) for given in (*footprint.state_dirs, None)]
    paths += [embedded_state_directory(data, app) for data in footprint.node_dirs]
    paths += [temporary_state_directory(engine, app), durable_state_directory(engine, app)]
    for path in dict.fromkeys(paths):
        if path.is_dir():
            removal.add_blocking([Artifact("state directory", str(path))], partial(_delete, path))


def _delete(directory: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(directory)
    with suppress(OSError):  # other applications have their directories there
        directory.parent.rmdir()


# ---- the fences of a `DatabaseSink`


def _plan_fences(removal: Removal, app: str, database: Address | Callable[[], Any]) -> None:
    if isinstance(database, Address) and not (
        database.is_postgres or os.path.exists(database.place)
    ):
        return
    with _connected(database) as connector:
        tasks = [task for (task,) in _attempt(connector, f"SELECT task FROM {FENCES}") or ()]
    if mine := [task for task in tasks if re.fullmatch(rf"{re.escape(app)}/[\w./~-]*", task)]:
        kind = "table" if len(mine) == len(tasks) else f"rows of {app} in the table"
        artifact = Artifact(kind, FENCES, name_of(database))
        removal.add_blocking([artifact], partial(_delete_fences, database, mine))


def _delete_fences(database: Address | Callable[[], Any], tasks: Sequence[str]) -> None:
    listed = ", ".join(f"'{task}'" for task in tasks)
    with _connected(database) as connector:
        connector.begin()
        connector.execute(f"DELETE FROM {FENCES} WHERE task IN ({listed})")
        connector.commit()
        if _attempt(connector, f"SELECT task FROM {FENCES}") == []:
            _attempt(connector, f"DROP TABLE {FENCES}")  # an administrator may own it


def _attempt(connector: Connector, statement: str) -> list[tuple[Any, ...]] | None:
    """Return the rows of a statement; None if the database refuses it."""
    connector.begin()
    try:
        rows = connector.execute(statement)
    except Exception as error:
        if is_unavailable(error) or not is_driver_error(error):
            raise
        connector.rollback()
        return None
    connector.commit()
    return rows


@contextmanager
def _connected(database: Address | Callable[[], Any]) -> Iterator[Connector]:
    connector = Connector(database.place if isinstance(database, Address) else database)
    try:
        with connector.connected():
            yield connector
    except Exception as error:
        if not is_driver_error(error):
            raise
        raise wrap_error(error, name_of(database)) from error
