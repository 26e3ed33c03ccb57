"""Restores the old records of tiered topics into remote storage, so that the disks can be small.

Each run of the backup becomes a block of an object, in the folder of the new cluster's id.
"""

from __future__ import annotations

import random
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.broker.replica.producers import aborted_between
from aegis_cluster.broker.replica.remote_log import RemoteChange
from aegis_cluster.broker.tiering import planning
from aegis_cluster.broker.tiering.cleanup import delete_folders
from aegis_cluster.broker.tiering.store import write_verified
from aegis_cluster.errors import StorageFailed
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.objects.log_objects import (
    Authorship,
    Frames,
    RemoteObject,
    finish_object,
    folder_of,
    object_name,
    page_of,
)
from aegis_cluster.wire.frame import FrameKind

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.backup.restore.replay import Replay
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.types import LogPoint


class NewRemoteStorage(NamedTuple):
    """The remote storage of a new cluster.

    staging: a folder of `disk` for objects that have to wait.
    """

    archive: Archive
    cluster_id: str
    disk: Disk
    staging: str

    def clear(self) -> None:
        """Delete what an earlier attempt has written."""
        delete_folders(self.cluster_id, lambda _: True, self.archive)

    def write(self, name: str, data: bytes | bytearray) -> None:
        try:
            write_verified(name, data, self.archive)
        except StorageFailed as error:
            raise StorageFailed(
                f"The restore has stopped, because remote storage {self.archive} cannot be written:"
                f" {error.details.get('reason', error.message)}. Fix that, and run the command"
                " again."
            ) from error


class RemoteRestore:
    """The objects of one log.

    An object's index lists its aborted transactions, so it waits on disk until these have ended.
    """

    def __init__(self, storage: NewRemoteStorage, log: Replay) -> None:
        self._storage = storage
        self._log = log
        self._folder = folder_of(storage.cluster_id, log.log_id)
        self._writer = random.getrandbits(62) + 1
        self._objects: list[RemoteObject] = []
        self._names = 0
        self._open = Frames()
        self._waiting: deque[tuple[str, Frames]] = deque()

    def add(self, before: LogPoint, run: bytes) -> None:
        """Add frames that the log has just applied."""
        self._open.add(before, run)
        if len(self._open.data) >= planning.OBJECT_BYTES:
            self._end_object()
        self._write_decided()

    def finish(self) -> None:
        """List the objects in the log, once all its transactions have ended."""
        if self._open.blocks:
            self._end_object()
        self._write_decided()
        if self._objects:
            log = self._log
            end = self._objects[-1].end.offset
            change = RemoteChange(self._storage.cluster_id, log.start_offset, end)
            change = change._replace(added=tuple(self._objects), writer=self._writer)
            log.add(FrameKind.POSITION, change.encode())
            log.state.producers.forget_below(end)

    def _end_object(self) -> None:
        frames = self._open
        self._open = Frames()
        if not self._waiting and self._log.is_decided_below(frames.blocks[-1].end.offset):
            self._write(frames)
            return
        path = f"{self._storage.staging}/undecided-{frames.blocks[-1].end.index}"
        with closing(self._storage.disk.open(path, create=True)) as file:
            file.pwrite(bytes(frames.data), 0)
        frames.data = bytearray()
        self._waiting.append((path, frames))

    def _write_decided(self) -> None:
        disk = self._storage.disk
        while self._waiting:
            path, frames = self._waiting[0]
            if not self._log.is_decided_below(frames.blocks[-1].end.offset):
                return
            frames.data = bytearray(read_file(disk, path))
            self._write(frames)
            disk.remove(path)
            self._waiting.popleft()

    def _write(self, frames: Frames) -> None:
        begin = frames.blocks[0].begin
        end = frames.blocks[-1].end
        aborted = aborted_between(self._log.aborted, begin.offset, end.offset)
        stored = finish_object(self._new_name(begin, end), frames, aborted, end.offset)
        self._storage.write(stored.name, frames.data)
        objects = self._objects
        objects.append(stored)
        while (position := planning.next_page(objects)) is not None:
            listed = objects[position : position + planning.PAGE_OBJECTS]
            page, data = page_of(self._new_name(listed[0].begin, listed[-1].end), listed)
            self._storage.write(page.name, data)
            objects[position : position + len(listed)] = [page]

    def _new_name(self, begin: LogPoint, end: LogPoint) -> str:
        self._names += 1
        author = Authorship(end.index, end.term, self._writer)
        return object_name(self._folder, begin.offset, author, self._names)
