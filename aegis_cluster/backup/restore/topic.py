"""Restores the committed records of one topic into a running cluster, as a new topic.

The idea: batches are sent as they are stored, with their offsets. One without records stands for
the offsets of markers and of aborted or removed records. A leader takes a batch only at its offset,
and says how far it has them. So a repeated command goes on where the last one has ended.

A backup yields each log in runs of frames. `OpenWorkResolver` commits or aborts the transactions
that were open when the backup was taken.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.backup.restore.endings import OpenWorkResolver
from aegis_cluster.backup.restore.tasks import TaskRestore, read_tasks
from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.errors import InvalidTopic, TopicExists, TopicNotFound
from aegis_cluster.ids import SCHEMAS_TOPIC, TRANSACTIONS_TOPIC, is_internal_topic
from aegis_cluster.limits import MIB
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.descriptions import UNTIERED, TopicSettings, settings_to_fields
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import CONTROL_BIT, batch_header
from aegis_cluster.wire.messages.base import Message
from aegis_cluster.wire.messages.records import DeleteRecords, RestoreBatches
from aegis_cluster.wire.restored_batches import (
    BATCHES_MAX,
    RESTORE_TOKEN,
    as_restored,
    empty_batches,
)
from aegis_cluster.wire.rewrite import with_records

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import ArchiveSource
    from aegis_cluster.backup.restore.logs import Progress, SavedCluster
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.messages.base import Request


REQUEST_BYTES: Final = 1 * MIB
TRY_S: Final = 10.0

logger = logging.getLogger(__name__)


class CommittedPart(NamedTuple):
    """The part of one saved log that readers of committed records get.

    aborted: by producer, the last and the first offset of each aborted transaction, in order.
    """

    log_id: LogId
    start: int
    end: int
    aborted: dict[int, list[tuple[int, int]]]

    def has(self, batch: BatchHeader) -> bool:
        if (
            batch.attributes & CONTROL_BIT
            or batch.base_offset + batch.last_offset_delta < self.start
        ):
            return False
        ranges = self.aborted.get(batch.producer_id, []) if batch.is_transactional else []
        at = bisect_left(ranges, (batch.base_offset, 0))
        return at == len(ranges) or batch.base_offset < ranges[at][1]


class TopicRestore:
    """One topic of a backup on its way into a cluster."""

    def __init__(self, saved: SavedCluster, source: str, name: str, progress: Progress) -> None:
        """Look up the saved topic. Raises `TopicNotFound`, `InvalidTopic`."""
        self._saved = saved
        self._name = name
        self._progress = progress
        self._source = _restorable(saved, source, name)
        self._done = 0
        self._logs = [saved.log(placed.log_id) for placed in self._source.partitions]
        self.size = sum(log.size for log in self._logs)

    async def run(
        self,
        cluster: ClusterClient,
        timeout: float,
        replicas: int | None = None,
        source: ArchiveSource | None = None,
        tasks: TaskRestore | None = None,
    ) -> int:
        """Restore the topic, and return the number of its records.

        timeout: of each request.
        source: of the chunks, instead of the archive.
        tasks: restores their progress; see `read_tasks`.

        Raises `BackupDamaged` before anything is created; `TopicExists`.
        """
        backup = self._saved.backup
        with backup.reading(self._logs, source or backup.archive):
            kept = await self._committed_parts()
        info = await self._create(cluster, cluster.deadline(timeout), replicas)
        if tasks is not None:
            await tasks.create_queue(info)
        with backup.reading(self._logs, source or backup.archive):
            records = await self._send(cluster, info, kept, timeout)
        if tasks is not None:
            await tasks.finish(info)
        return records

    async def read_tasks(self, session: Session) -> TaskRestore | None:
        """Return None if the topic had no tasks. Raises `BackupDamaged`."""
        tasks = await asyncio.to_thread(read_tasks, self._saved, self._source)
        return None if tasks is None else TaskRestore(session, tasks, self._saved.backup.name)

    async def _send(
        self, cluster: ClusterClient, info: TopicInfo, kept: list[CommittedPart], timeout: float
    ) -> int:
        records = 0
        for number, log in enumerate(kept):
            ask = partial(_ask, cluster, info, number, timeout)
            reached = (await ask(RestoreBatches)).end
            requests = self._requests(log)
            while batches := await asyncio.to_thread(next, requests, None):
                headers = list(map(batch_header, batches))
                records += sum(header.count for header in headers)
                if headers[-1].base_offset >= reached:
                    reached = (await ask(RestoreBatches, batches)).end
                    if reached <= headers[-1].base_offset:
                        raise InvalidTopic(
                            f"{self._name}/{number} has changed while it was restored. Delete the"
                            " topic, and restore it again."
                        )
            if log.start and info.settings.deletes:
                await ask(partial(DeleteRecords, before=log.start))
        return records

    async def _committed_parts(self) -> list[CommittedPart]:
        """Read the topic once, which checks it and shows how its transactions end. A thread reads,
        so that the client answers its nodes; in short steps, so that the command can be stopped."""
        saved = self._saved
        endings = OpenWorkResolver(saved.table.next_producer_id)
        decisions = saved.table.topics.get(TRANSACTIONS_TOPIC)
        if decisions:
            for placed in decisions.partitions:
                endings.end(await asyncio.to_thread(saved.replay(placed.log_id).run))
        kept = []
        for placed in self._source.partitions:
            log = saved.replay(placed.log_id)
            runs = log.frames()
            while (frames := await asyncio.to_thread(next, runs, None)) is not None:
                self._count(sum(map(len, frames)))
            end = log.end.offset
            aborted = defaultdict(list)
            endings.end(log)
            for producer, first, last in log.state.producers.aborted:
                aborted[int(producer)].append((int(last), int(first)))
            kept.append(CommittedPart(log.log_id, log.start_offset, end, aborted))
        return kept

    def _count(self, size: int) -> None:
        self._done += size
        self._progress(self._done, 2 * self.size)

    async def _create(
        self, cluster: ClusterClient, deadline: float, replicas: int | None
    ) -> TopicInfo:
        """Create the topic, unless an earlier run of the same restore has."""
        settings = replace(
            self._source.settings, kind=TopicSettings().kind, is_importing=False, declared=""
        )
        try:
            return await self._create_with(settings, cluster, deadline, replicas)
        except InvalidTopic as error:
            if not error.details.get("lacks_remote_storage"):
                raise
        logger.warning("This cluster has no remote storage, so all of %s stays local.", self._name)
        local = replace(settings, **UNTIERED)
        return await self._create_with(local, cluster, deadline, replicas)

    async def _create_with(
        self, settings: TopicSettings, cluster: ClusterClient, deadline: float, replicas: int | None
    ) -> TopicInfo:
        source = self._source
        # An idempotency key, by which a repeated restore recognises its topic.
        token = f"{RESTORE_TOKEN}{self._saved.backup.name} {source.identity}"
        count = len(source.partitions)
        try:
            index = await cluster.request_creation(
                self._name,
                count,
                replicas,
                settings_to_fields(settings),
                deadline,
                token,
                boundaries=source.growth.boundaries,
            )
        except TopicExists as error:
            raise TopicExists(
                f"Topic {self._name!r} exists already, and is not from this backup of"
                f" {source.name!r}. Choose another name with --as, or delete that topic.",
                topic=self._name,
            ) from error
        await cluster.await_metadata([self._name], deadline, index)
        return await cluster.topic(self._name, deadline)

    def _requests(self, log: CommittedPart) -> Iterator[list[bytes]]:
        batches: list[bytes] = []
        size = 0
        for batch in self._batches(log):
            if batches and (size + len(batch) > REQUEST_BYTES or len(batches) == BATCHES_MAX):
                yield batches
                batches = []
                size = 0
            batches.append(batch)
            size += len(batch)
        if batches:
            yield batches

    def _batches(self, log: CommittedPart) -> Iterator[bytes]:
        """Yield batches for all offsets from 0 to the end of the log."""
        offset = 0
        for run in self._saved.backup.frames(self._saved.log(log.log_id)):
            for position, frame in iter_frames(run):
                if frame.kind is not FrameKind.DATA:
                    continue
                batch = bytes(frame_payload(run, frame, position))
                header = batch_header(batch)
                if not (header.count and log.has(header)):
                    continue
                if header.base_offset < log.start:
                    later = [record for record in decode_batch(batch) if record.offset >= log.start]
                    batch = with_records(batch, later) or batch
                yield from empty_batches(offset, header.base_offset)
                yield as_restored(batch)
                offset = header.base_offset + header.last_offset_delta + 1
            self._count(len(run))
        yield from empty_batches(offset, log.end)


def _restorable(saved: SavedCluster, source: str, name: str) -> TopicInfo:
    topics = {key: info for key, info in saved.table.topics.items() if not is_internal_topic(key)}
    if source not in topics:
        near = get_close_matches(source, topics, n=1)
        hint = f" Did you mean {near[0]!r}?" if near else ""
        raise TopicNotFound(f"The backup has no topic {source!r}.{hint}", topic=source)
    if topics[source].settings.holds_events:
        raise InvalidTopic(
            f"{source!r} is an event store, whose streams and versions are a state of its logs and"
            " cannot be sent as records. Restore the backup into a directory with --embedded, and"
            " read its events there."
        )
    if name == SCHEMAS_TOPIC:
        raise InvalidTopic(f"{name} belongs to the schema registry. Choose another name with --as.")
    return topics[source]


async def _ask[R: Message](
    cluster: ClusterClient,
    info: TopicInfo,
    partition: int,
    timeout: float,
    request_for: Callable[[LogId], Request[R]],
    parts: Sequence[bytes] = (),
) -> R:
    deadline = cluster.deadline(timeout)
    request = request_for(info.partitions[partition].log_id)
    return await ask_partition(
        cluster, info, partition, request, deadline, try_s=TRY_S, parts=parts
    )
