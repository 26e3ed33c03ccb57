"""Restores the state of tasks from their changelog, and selects the workers for standby copies.

The changelog is a compacted topic with one partition for each task. The key of a record is the
state's key as Latin-1 text, so that whole batches can be encoded at once; a null value is a
deletion. There is one writer at a time, and each commit writes the task's progress too. Compaction
removes deletions after a while, so a copy that was not updated for half that time is rebuilt.

A standby copy is a file that a worker keeps up to date for a task of another worker, so that the
task can move without a long restore.

A file's checkpoint is a `Point`: an offset with a fingerprint of the record before it, which
reveals a changelog that has diverged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.continuity import check
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.errors import StateDamaged
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.limits import STREAM_RESTORE_ROWS
from aegis_cluster.stream.common.reading import last_values, stored_offsets
from aegis_cluster.stream.stores.state import APPEND_TIME_KEY, CHECKPOINT_KEY
from aegis_cluster.wire import fingerprint

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.publish.outcome import BatchLocation
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.stores.sqlite_store import SqliteStore
    from aegis_cluster.wire.descriptions import TopicInfo

ENCODING = "latin-1"
WAIT_S = 0.5


class Progress(NamedTuple):
    """The progress of a restore, in offsets of the task's changelog."""

    done: int
    total: int


def record_key(key: bytes) -> bytes:
    """Encode a state's key as a record's key, which is text."""
    return key.decode(ENCODING).encode()


def to_bytes(key: bytes | None) -> bytes:
    """Decode a record's key to the state's key."""
    return (key or b"").decode().encode(ENCODING)


async def restore(
    cluster: ClusterClient,
    changelog: TopicPartition,
    store: SqliteStore,
    on_progress: Callable[[Progress], object],
    timeout_s: float,
) -> None:
    """Update a store to the current end of its partition of the changelog, and commit it.

    Raises `TopicNotFound`, `RequestTimeout`, `StorageFailed`.
    """
    deadline = cluster.deadline(timeout_s)
    now = now_ms()
    info = await cluster.topic(changelog.topic, deadline)
    is_unsaved = not (store.checkpoint or store.is_empty)  # as the file of an idle task is
    if is_unsaved or abs(now - store.deletions_seen_ms) > info.settings.tombstone_retention_ms // 2:
        store.clear(now)
    elif reason := await _mismatch(cluster, info, changelog.partition, store, deadline):
        store.warn(reason)
        store.clear(now)
    offsets = (await list_offsets(cluster, changelog.topic, deadline))[changelog.partition]
    end = offsets.high_watermark
    begin = max(store.checkpoint, offsets.log_start)
    if begin >= end:
        store.commit(known_ms=now)
        return
    fetcher = Fetcher(cluster, required=[changelog.topic])
    tasks = Tasks()
    last = Point(store.checkpoint, store.fingerprint)
    rows: dict[bytes, bytes | None] = {}
    loading: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    loading.set_result(None)
    try:
        fetcher.add(info, {changelog.partition: begin})
        # The reader stops at open transactions, so this waits until they have ended.
        while (at := fetcher.positions[changelog]) < end:
            await call(discard_result, on_progress, Progress(at - begin, end - begin))
            batches = await fetcher.next_batches(cluster.now() + WAIT_S)
            if batches is not None:
                for columns in batches[1]:
                    rows.update(zip(map(to_bytes, columns.keys), columns.values, strict=True))
                    last = Point(columns.last_offset + 1, columns.fingerprint)
            if len(rows) >= STREAM_RESTORE_ROWS:
                await loading  # one part is written while the next one is read
                load = partial(store.load, rows, last.offset, None, last.fingerprint)
                loading = tasks.start_awaited(in_thread_to_end(load))
                rows = {}
    finally:
        await asyncio.gather(loading, return_exceptions=True)
        await fetcher.close()
    await loading
    await in_thread_to_end(partial(store.load, rows, last.offset, now, last.fingerprint))
    await call(discard_result, on_progress, Progress(end - begin, end - begin))


async def upgrade_state_file(
    engine: StreamingEngine, changelog: TopicPartition, store: SqliteStore
) -> None:
    """Give a file of a release up to 0.3 a fingerprint, if its progress is the changelog's last.
    That has the offset and the times of the last record, which another history does not repeat."""
    if store.fingerprint:
        return
    bookkeeping = {
        record_key(key): value
        for key in (CHECKPOINT_KEY, APPEND_TIME_KEY)
        if (value := store.get(key))
    }
    if not bookkeeping:
        return
    end = {changelog.partition: (await stored_offsets(engine, changelog)).stop}
    if bookkeeping == await last_values(engine, changelog, bookkeeping):
        (point,) = (await engine.check_checkpoint(changelog.topic, end)).require().points.values()
        store.commit(point.offset, None, point.fingerprint)


async def _mismatch(
    cluster: ClusterClient, info: TopicInfo, partition: int, store: SqliteStore, deadline: float
) -> str:
    """Why a file cannot be continued; empty if it can."""
    if not store.fingerprint:
        return "" if store.is_empty else "It is from an earlier release, and is not current."
    checkpoint = Checkpoint({partition: Point(store.checkpoint, store.fingerprint)})
    return (await check(cluster, info, checkpoint, deadline)).reason


def written_to(store: SqliteStore, batches: Sequence[BatchLocation]) -> Point:
    """Return the checkpoint of a file once these batches of its changelog are committed. Raises
    `StateDamaged` if the changelog has gone back under its running task."""
    if min(batch.base_offset for batch in batches) < store.checkpoint:
        raise StateDamaged("A changelog has lost records, so its task is restored from it.")
    last = max(batches, key=lambda batch: batch.base_offset)
    seen = fingerprint.of_time(last.time_ms) | fingerprint.COMMITTED
    return Point(last.base_offset + last.count, seen)


def copied_here(
    tasks: Iterable[str],
    owners: dict[str, str],
    members: Iterable[str],
    me: str | None,
    replicas: int,
) -> list[str]:
    """Return the names of the tasks of which the member `me` keeps a copy.

    owners: the member that runs each task, if known. A task's owner keeps no copy of it. All
        members get the same result without communication (rendezvous hashing), and a member that
        joins or leaves moves few copies.
    """
    everyone = sorted(set(members))
    copies = []
    for task in tasks:
        others = [member for member in everyone if member != owners.get(task)]
        others.sort(key=lambda member: blake2b(f"{task} {member}".encode(), digest_size=8).digest())
        if me in others[:replicas]:
            copies.append(task)
    return copies
