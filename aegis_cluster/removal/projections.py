"""Plans the removal of a projection. Only its own `drop` knows its tables, so that is tried and
undone."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.read.continuity import check, has_lost_records
from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.databases.errors import error_line, is_driver_error, wrap_error
from aegis_cluster.databases.names import name_of
from aegis_cluster.event import TOPIC, PostgresTarget
from aegis_cluster.event.projections.decoding import Decoding
from aegis_cluster.event.target import PROGRESS_TABLE, BuiltinTarget, SQLiteTarget
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.removal.targets import reading, refuse_dependents

if TYPE_CHECKING:
    from aegis_cluster.databases.address import Address
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event import Projection
    from aegis_cluster.removal.consumers import ConsumerIndex, KnownConsumer


class _DryRunDone(Exception):
    """Rolls back the transaction of a dry run."""


def own_target(address: Address) -> BuiltinTarget:
    return PostgresTarget(address.place) if address.is_postgres else SQLiteTarget(address.place)


async def plan_projection(
    removal: Removal,
    engine: StreamingEngine,
    consumers: ConsumerIndex,
    projection: Projection,
    address: Address,
    *,
    drops_tables: bool | None,
) -> None:
    """Plan for one projection in one database.

    drops_tables: None: if the store still has all events from which they were built.
    """
    database = name_of(address)
    drops = drops_tables is not False

    def is_there(consumer: KnownConsumer) -> bool:
        kind, _, name = consumer.consumer_id
        if kind != "projection" or not name.startswith(f"{projection.name}@"):
            return False
        # A running one may know the server under another name.
        is_similar = name.endswith(database.rpartition("/")[2])
        return database in consumer.summary.sinks or (is_similar and consumer.is_running)

    runners = consumers.where(is_there)
    if not any(runner.is_running for runner in runners):  # a dry run would block them
        read = await in_thread_to_end(partial(_plan_target, removal, projection, address, drops))
        if read is not None and drops_tables is None and await _has_lost_events(engine, *read):
            removal.obstacles.append(
                f"The store {read[0]} no longer has all events of projection {projection.name!r},"
                " so its tables may be the only copy. Add --keep-tables, or --drop-tables."
            )
    consumers.claim(removal, runners)


def _plan_target(
    removal: Removal, projection: Projection, address: Address, drops: bool
) -> tuple[str, Checkpoint] | None:
    """Plan the removal from the target. Return the store and the position of the projection, if the
    database has it."""
    name = projection.name
    database = name_of(address)
    with reading(address) as reader:
        if reader is None or reader.key_of(PROGRESS_TABLE) is None:
            return None
    with closing(own_target(address)) as target:
        target.open()
        if (progress := target.progress(name)) is None:
            target.undo_open()
            return None
        decoding = target.note("decoding", name, progress[0])
        try:
            with suppress(_DryRunDone), target.transaction() as db:
                gone = target.relations()
                _delete_in(target, db, projection, drops)
                gone -= target.relations()
                raise _DryRunDone
        except Exception as error:
            if not (is_driver_error(error) or isinstance(error, NotImplementedError)):
                raise
            removal.obstacles.append(
                f"Projection {name!r} cannot drop its tables: {error_line(error)}. Remove the"
                " cause, or add --keep-tables."
            )
            return None
    if not address.is_postgres:
        with reading(address) as reader:
            assert reader is not None
            refuse_dependents(removal, address, reader, [table for _, table in sorted(gone)])
    artifacts = [Artifact(kind, table, database) for kind, table in sorted(gone)]
    artifacts.append(Artifact("position of projection", name, database))
    removal.add_blocking(artifacts, partial(_delete, projection, address, drops))
    if not drops:
        removal.notes.append(f"The tables of projection {name!r} in {database} stay.")
    return TOPIC if decoding is None else Decoding.read(decoding).topic, Checkpoint.of(progress[1])


def _delete(projection: Projection, address: Address, drops: bool) -> None:
    try:
        with closing(own_target(address)) as target:
            target.open()
            with target.transaction() as db:
                _delete_in(target, db, projection, drops)
    except Exception as error:
        if not is_driver_error(error):
            raise
        raise wrap_error(error, name_of(address)) from error


def _delete_in(target: BuiltinTarget, db: object, projection: Projection, drops: bool) -> None:
    target.forget(projection.name)
    if drops:
        call_sync(discard_result, projection.drop, db)
    target.drop_if_empty()


async def _has_lost_events(engine: StreamingEngine, topic: str, checkpoint: Checkpoint) -> bool:
    cluster = engine.cluster
    read = [number for number, offset in checkpoint.offsets.items() if offset]
    if not read or (info := cluster.metadata.topics.get(topic)) is None:
        return bool(read)
    deadline = engine.deadline(None)
    status = await check(cluster, info, checkpoint, deadline)
    return bool(status.reason) or await has_lost_records(cluster, info, read, deadline)
