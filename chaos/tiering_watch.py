"""Checks each upload and deletion of a tiered topic when it happens, before any reader could."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from aegis_cluster.broker.maintenance.retention import Retention
from aegis_cluster.broker.replica.remote_log import RemoteLog
from aegis_cluster.broker.replica.timeline import is_aborted
from aegis_cluster.errors import Corruption
from aegis_cluster.storage.objects.log_objects import BlockFrames, decode_index
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.markers import decode_marker

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.objects.log_objects import RemoteObject
    from aegis_cluster.testing.simulator.object_store import SimulatedStore


def listed_names(store: SimulatedStore, objects: Iterable[RemoteObject]) -> Iterator[str]:
    """Yield the names of these objects, and of all in their pages."""
    for stored in objects:
        yield stored.name
        if stored.level and stored.name in store.files:
            page = decode_index(store.files[stored.name][0], stored.name)
            yield from listed_names(store, page.objects)


class TieringWatch:
    """Follows the committed list of each log, as the first replica applies it.

    is_lasting: whether the topic of a log is never deleted. Only those are watched.
    """

    def __init__(
        self,
        store: SimulatedStore,
        report: Callable[[str], None],
        is_lasting: Callable[[int], bool],
    ) -> None:
        self._store = store
        self._report = report
        self._is_lasting = is_lasting
        self._indexes: dict[int, int] = {}
        self._needed: dict[int, set[str]] = {}
        self._claims: dict[tuple[int, int], set[bool]] = {}
        """By log and producer, whether the objects call its open transaction aborted."""

    def knobs(self) -> list[tuple[Any, str, Any]]:
        """Return the replacements by which this watches."""
        apply = RemoteLog.apply
        drop = Retention._delete_uploaded
        delete = MemoryArchive.delete

        def applied(remote: RemoteLog, *arguments: Any) -> None:
            before = remote.objects
            apply(remote, *arguments)
            if remote.objects != before:
                self._check_list(remote, before)

        def dropped(retention: Retention, partition: Partition) -> None:
            drop(retention, partition)
            self._check_local_start(partition)

        def deleted(archive: MemoryArchive, *names: str, **options: Any) -> None:
            for name in names:
                if name in self._needed.get(_log_of(name), ()):
                    self._report(f"the listed object {name} is deleted")
            delete(archive, *names, **options)

        return [
            (RemoteLog, "apply", applied),
            (Retention, "_delete_uploaded", dropped),
            (MemoryArchive, "delete", deleted),
        ]

    def _check_list(self, remote: RemoteLog, before: tuple[RemoteObject, ...]) -> None:
        objects = remote.objects
        log_id = _log_of((objects or before)[0].name)
        if remote.index <= self._indexes.get(log_id, 0) or not self._is_lasting(log_id):
            return
        self._indexes[log_id] = remote.index
        try:
            self._needed[log_id] = set(listed_names(self._store, objects))
            for stored in objects:
                if not before or stored.end.index > before[-1].end.index:
                    self._check_upload(log_id, stored)
        except (Corruption, KeyError) as error:
            self._report(f"an object of log {log_id} is cut off or missing when listed: {error}")
        kept_from = objects[0].begin.offset if objects else before[-1].end.offset
        if before and kept_from > max(remote.start, before[0].begin.offset):
            self._report(f"objects up to offset {kept_from} are unlisted before they expire")
        for one, other in pairwise(objects):
            if one.end != other.begin and other.begin.offset > remote.start:
                self._report(f"frames are missing before {other.name}")

    def _check_upload(self, log_id: Any, stored: RemoteObject) -> None:
        """What an index says of a transaction has to agree with its marker, wherever that is."""
        data = self._store.files[stored.name][0]
        index = decode_index(data[stored.index_position :], stored.name)
        for block in index.blocks:
            frames = data[block.position : block.position + block.size]
            BlockFrames(log_id, block, frames)
            for position, header in iter_frames(frames):
                if header.kind is not FrameKind.DATA:
                    continue
                payload = frame_payload(frames, header, position)
                batch = batch_header(payload)
                key = log_id, batch.producer_id
                if batch.is_control:
                    if decode_marker(payload).committed in self._claims.pop(key, ()):
                        self._report(f"the aborted records before {stored.name} are listed wrongly")
                elif batch.is_transactional:
                    self._claims.setdefault(key, set()).add(is_aborted(batch, index.aborted))

    def _check_local_start(self, partition: Partition) -> None:
        remote = partition.state.remote
        begin = partition.log.begin
        if remote.objects and begin > remote.objects[-1].end and begin.offset > remote.start:
            self._report(f"frames of {partition.name} are gone before their upload")


def _log_of(name: str) -> int:
    return int(name.split("/")[1])
