"""Takes a backup: a cut, then the entries and the state of each Raft log, and last the manifest.

Frames are
stored in runs of consecutive ones, each in a chunk: a file named by its hash. A state is a
snapshot, sent as a header (package) and parts (slices) by the shard that leads the log.

The idea: if the cluster loses a part of the cut meanwhile, as when a node restarts, a later cut is
taken. What was copied counts towards it, just as an earlier backup does.

The rule it protects: a manifest lists one cut, and only chunks that are stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.backup.chunks import ChunkStore
from aegis_cluster.backup.cut import CutCoordinator, ask_shard, decode_part
from aegis_cluster.backup.log_copy import CutLost, FrameRunBuilder, LogCopy, LogDiverged, point_of
from aegis_cluster.backup.manifest import (
    MANIFESTS,
    BackupChunk,
    Manifest,
    SavedState,
    digest_of,
    encode_manifest,
    encode_slices,
    number_of,
)
from aegis_cluster.backup.presence import CREATING, REMOVING, ArchiveLockFile
from aegis_cluster.backup.reader import backup_names, read_manifest
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.errors import (
    AegisError,
    CorruptLog,
    OffsetOutOfRange,
    RequestTimeout,
    StorageFailed,
    TopicNotFound,
    UnsupportedVersion,
)
from aegis_cluster.wire.messages.backups import CutFrames, ReadFrames, ReadState, StateChunk
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.protocol import buffer_at

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.backup.cut import ConsistentCut
    from aegis_cluster.backup.manifest import SavedLog
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.backups import LogCut
    from aegis_cluster.wire.protocol import Reply

LOGS_AT_ONCE: Final = 4
CUTS_MAX: Final = 20
REPLY_S: Final = 5.0


async def create_backup(
    cluster: ClusterClient,
    archive: Archive,
    *,
    timeout_s: float,
    full: bool = False,
    on_progress: Callable[[int, int], object] | None = None,
) -> Manifest:
    """Add a backup to an archive.

    timeout_s: the longest wait for a leader.
    full: rely on no earlier backup.
    on_progress: gets the bytes that were read, and an estimate of all.

    Raises `Refused`, `StorageFailed`; `CorruptLog` after a backup that lacks a remote object.
    """
    cutter = CutCoordinator(cluster)
    await cluster.refresh([], cluster.deadline_in(timeout_s))
    async with ArchiveLockFile(archive, CREATING).kept() as presence:
        await presence.wait_for_others(REMOVING)
        chunks = await asyncio.to_thread(ChunkStore, archive)
        copies = {}
        if not full:
            copies = await asyncio.to_thread(_earlier, archive, chunks, cluster.metadata.cluster_id)
        async with cutter.pinning():
            copying = _Copying(cutter, chunks, copies, timeout_s, on_progress)
            cut, logs = await copying.run()
        lacking = [log for log in logs if log.log_id in copying.unreadable]
        lacks = tuple(
            f"the records of {log.name} before offset {log.begin.offset}" for log in lacking
        )
        manifest = await asyncio.to_thread(
            _finish, archive, presence, cutter, cut, logs, chunks.written_bytes, lacks
        )
    if lacking:
        cause = copying.unreadable[lacking[0].log_id]
        raise CorruptLog(
            f"Backup {number_of(manifest.name)} was taken, but lacks {' and '.join(lacks)}."
            f" {cause.message}",
            backup=manifest.name,
        ) from cause
    return manifest


def _earlier(archive: Archive, chunks: ChunkStore, cluster_id: str) -> dict[LogId, LogCopy]:
    """Return what can be used of the cluster's newest backup that can be read."""
    times = {entry.name: entry.modified_s for entry in archive.entries(MANIFESTS)}
    for name in reversed(backup_names(archive)):
        with suppress(CorruptLog, UnsupportedVersion):
            manifest = read_manifest(archive, name)
            if manifest.cluster_id == cluster_id:
                is_sound = partial(chunks.is_sound, checked_s=times.get(f"{MANIFESTS}/{name}", 0))
                return {log.log_id: LogCopy.of(log, is_sound) for log in manifest.logs}
    return {}


def _finish(
    archive: Archive,
    presence: ArchiveLockFile,
    cutter: CutCoordinator,
    cut: ConsistentCut,
    logs: list[SavedLog],
    written_bytes: int,
    lacks: tuple[str, ...],
) -> Manifest:
    number = 1 + max(map(number_of, backup_names(archive)), default=0)
    name = f"{number:06}-{cutter.token[:8]}"
    cluster_id = cutter.cluster.metadata.cluster_id
    manifest = Manifest(
        name,
        cluster_id,
        cut.time_ms,
        cut.release,
        versions.PROGRAM,
        written_bytes,
        logs,
        cutter.cluster.has_keys,
        lacks,
    )

    def check_chunks() -> None:
        presence.renew()
        is_overtaken = presence.has_lapsed and presence.others(REMOVING)
        if is_overtaken or not all(map(ChunkStore(archive).has, manifest.chunks())):
            raise RequestTimeout(
                f"No backup was taken: files were removed from {archive} meanwhile. Try again."
            )

    data = encode_manifest(manifest)
    archive.write(f"{MANIFESTS}/{name}", data, check_chunks)
    if archive.read(f"{MANIFESTS}/{name}") != data:  # a proxy may have answered for the store
        raise StorageFailed(f"No backup was taken: {archive} has not kept its manifest. Try again.")
    return manifest


class _Copying:
    """Copies all logs, up to one cut after the other, until one is complete."""

    def __init__(
        self,
        cutter: CutCoordinator,
        chunks: ChunkStore,
        copies: dict[LogId, LogCopy],
        timeout_s: float,
        on_progress: Callable[[int, int], object] | None,
    ) -> None:
        self._cutter = cutter
        self._cluster = cutter.cluster
        self._chunks = chunks
        self._copies = copies
        self._timeout_s = timeout_s
        self._on_progress = on_progress or (lambda _done, _total: None)
        self._done_bytes = self._total_bytes = 0
        self._lost: str | None = None
        """Why the present cut cannot be completed."""
        self.unreadable: dict[LogId, CorruptLog] = {}
        """The logs whose copy begins after an object that remote storage has lost."""

    def _deadline(self) -> float:
        return self._cluster.deadline_in(self._timeout_s)

    async def run(self) -> tuple[ConsistentCut, list[SavedLog]]:
        for _ in range(CUTS_MAX):
            cut = await self._cutter.cut(self._deadline())
            await self._cluster.refresh(None, self._deadline(), cut.metadata_index)
            self._plan_copies(cut)
            await self._progress(0)
            saved: list[SavedLog] = []
            left = iter(cut.logs)
            async with background_tasks(
                *(self._copy_logs(cut, left, saved) for _ in range(LOGS_AT_ONCE))
            ) as workers:
                await asyncio.gather(*workers)
            if self._lost is None:
                await call(discard_result, self._on_progress, self._done_bytes, self._done_bytes)
                return cut, sorted(saved, key=lambda log: log.log_id)
        raise RequestTimeout(
            f"No backup was taken: {CUTS_MAX} times, the cluster lost a part of it before that was"
            f" copied. The last one was {self._lost}. Try again when the nodes run steadily and"
            " their disks have room."
        )

    def _plan_copies(self, cut: ConsistentCut) -> None:
        earlier = self._copies
        self._copies = {}
        self._lost = None
        self.unreadable = {}
        self._total_bytes = self._done_bytes
        for log_id, (log, _) in cut.logs.items():
            copy = earlier[log_id].towards(log) if log_id in earlier else LogCopy.empty(log)
            self._copies[log_id] = copy
            self._total_bytes += max(0, log.size - copy.size)

    async def _progress(self, size: int) -> None:
        self._done_bytes += size
        total_bytes = max(self._done_bytes, self._total_bytes)
        await call(discard_result, self._on_progress, self._done_bytes, total_bytes)

    async def _copy_logs(
        self, cut: ConsistentCut, left: Iterator[LogId], saved: list[SavedLog]
    ) -> None:
        for log_id in left:
            log, shard = cut.logs[log_id]
            try:
                copy = await self._copy_frames(cut, log)
                if self._lost is None:
                    if copy.state is None or copy.needs_state():
                        copy.state = await self._copy_state(cut, log, shard)
                    saved.append(copy.saved(log, copy.state))
            except CutLost as why:
                self._lost = f"{log.topic}/{log.partition}: {why}"

    # ---- frames

    async def _copy_frames(self, cut: ConsistentCut, log: LogCut) -> LogCopy:
        for _ in ("after the earlier frames", "from the beginning"):
            try:
                return await self._extend(self._copies[log.log], cut, log)
            except LogDiverged:
                self._copies[log.log] = LogCopy.empty(log)
        raise CutLost("its frames have changed")

    async def _extend(self, copy: LogCopy, cut: ConsistentCut, log: LogCut) -> LogCopy:
        runs = FrameRunBuilder(copy, log)
        while not runs.is_done:
            request = ReadFrames(
                self._cutter.token, cut.number, log.log, runs.end.index + 1, log.end[0]
            )
            try:
                reply = await self._ask_leader(log, request)
            except CorruptLog as error:
                if "resume_at" not in error.details:
                    raise
                index, term, chain, offset = error.details["resume_at"]
                begin = point_of((index, term, bytes.fromhex(chain), offset))
                copy = self._copies[log.log] = LogCopy(begin, doubtful_from=log.doubtful_from)
                runs = FrameRunBuilder(copy, log)
                self.unreadable[log.log] = error
                continue
            data = bytes(buffer_at(reply.parts, 0, "frames"))
            # Up to this index, compaction has used nothing that came after the cut.
            trusted_to = read(CutFrames, reply.fields).trusted_to
            await asyncio.to_thread(self._store_frames, copy, runs, data, trusted_to)
            await self._progress(len(data))
        return copy

    def _store_frames(
        self, copy: LogCopy, runs: FrameRunBuilder, data: bytes, trusted_to: int
    ) -> None:
        for run, frames in runs.add(data, trusted_to):
            self._chunks.store(run, frames)
            copy.runs.append(run)
            copy.compacted_to = runs.compacted_to

    async def _ask_leader(self, log: LogCut, request: ReadFrames) -> Reply:
        cluster = self._cluster
        deadline = self._deadline()

        async def find() -> TopicInfo:
            info = await cluster.topic(log.topic, deadline)
            if [p.log_id for p in info.partitions[log.partition : log.partition + 1]] != [log.log]:
                raise cluster.topic_gone_error(log.topic)
            return info

        async def ask(leader: ShardAddress, _: LogId, until: float) -> Reply:
            return await ask_shard(cluster, leader.endpoint, request, until)

        try:
            return await ask_leader(
                cluster, find, log.partition, ask, deadline, try_s=REPLY_S, is_read=True
            )
        except (OffsetOutOfRange, TopicNotFound) as error:
            raise CutLost("its records were deleted meanwhile") from error

    # ---- states

    async def _copy_state(self, cut: ConsistentCut, log: LogCut, shard: str) -> SavedState:
        package = b""
        chunks = []
        number = 0
        is_last = False
        while not is_last:
            request = ReadState(self._cutter.token, cut.number, log.log, number)
            try:
                reply = await ask_shard(
                    self._cluster, shard, request, self._cluster.now() + REPLY_S
                )
            except AegisError as error:
                if not is_transient(error):
                    raise
                raise CutLost("its leader did not keep its state") from error
            slices = decode_part(reply, list[bytes])
            is_last = read(StateChunk, reply.fields).is_last
            if number == 0:
                package, *slices = slices
            if slices:
                chunks.append(await asyncio.to_thread(self._store_slices, slices))
            number += 1
        return SavedState(log.end[0], package, chunks)

    def _store_slices(self, slices: list[bytes]) -> BackupChunk:
        data = encode_slices(slices)
        chunk = BackupChunk(digest_of(data), len(data))
        self._chunks.store(chunk, data)
        return chunk
