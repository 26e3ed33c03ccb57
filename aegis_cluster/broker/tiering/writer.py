"""The work of one leader of a tiered partition on remote storage, one step at a time.

Each step ends with a committed change of the list of objects, or with a failure. So the leader
always decides on the committed list, and knows that none of its own uploads is under way.

The rule it protects: a change lists an object only after that was written and read back.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.replica.producers import aborted_between
from aegis_cluster.broker.replica.remote_log import RemoteChange
from aegis_cluster.broker.tiering import cleanup, planning
from aegis_cluster.broker.tiering.store import read_index, write_verified
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptLog,
    NotReady,
    OffsetOutOfRange,
    Refused,
)
from aegis_cluster.storage.objects.log_objects import (
    Authorship,
    Frames,
    ObjectIndex,
    RemoteObject,
    collect_frames,
    finish_object,
    folder_of,
    object_name,
    page_of,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.descriptions import TopicSettings

    Step = Callable[[], None]

UPLOADING: Final = "upload records"
CLEANING: Final = "delete old objects"
PAGE_RETRY_MS: Final = 10_000


class RemoteWriter:
    """The leader of one partition, in one term.

    number: random, for the names of its objects.
    on_done: gets this writer after each step, and whether that has succeeded.
    """

    def __init__(
        self,
        env: Environment,
        store: RemoteStore,
        partition: Partition,
        number: int,
        on_done: Callable[[RemoteWriter, bool], None],
    ) -> None:
        assert partition.replica.leadership is not None
        self.partition = partition
        self._env = env
        self._store = store
        self._leadership = partition.replica.leadership
        self._term = partition.replica.term
        self._remote = partition.state.remote
        self._folder = folder_of(env.context.cluster_id, partition.log_id)
        self._number = number
        self._on_done = on_done
        self._objects_named = 0
        self._object_bytes = int(planning.OBJECT_BYTES * env.context.memory_share)
        self._cleanups = cleanup.CleanupSchedule(env.now_ms)
        self._open_page_at_ms = 0
        self.may_have_unlisted = True
        """Whether its folder may have objects that the list lacks."""

    @property
    def leads(self) -> bool:
        partition = self.partition
        is_usable = self._env.has(partition) and partition.integrity.is_usable
        return is_usable and partition.replica.leadership is self._leadership

    def next_local_step(self, settings: TopicSettings) -> Step | None:
        """Return a step that needs no request, if one is due. Raises `Corruption`."""
        # A backup may still have to read the expired objects.
        expired = 0 if self._env.is_pinned else planning.count_expired(self._remote)
        local_start = planning.next_local_start(self.partition, settings)
        if expired or local_start > max(self._remote.local_start, self._remote.start):
            return partial(self._commit, removed=expired, local_start=local_start)
        return None

    def next_remote_step(self, settings: TopicSettings, *, may_write: bool) -> Step | None:
        """Return a step with requests, if one is due. Raises `Corruption`."""
        objects = self._remote.objects
        now_ms = self._env.now_ms
        if self._remote.writers and self._cleanups.is_due(now_ms):
            return self._list_folder
        if objects and objects[0].level and now_ms >= self._open_page_at_ms:
            return partial(self._open_page, objects[0])
        if not may_write:
            return None
        if (position := planning.next_page(objects)) is not None:
            step = partial(self._write_page, position)
        elif upload := planning.next_upload(self.partition, settings, self._object_bytes):
            step = partial(self._read_frames, upload)
        else:
            return None
        is_announced = any(writer.number == self._number for writer in self._remote.writers[-1:])
        return step if is_announced else partial(self._commit, writer=self._number)

    def _commit(self, **change: Any) -> None:
        partition = self.partition
        if not self.leads:
            self._fail()
            return
        partition.step()  # the log then has all starts that were proposed
        start = max([partition.log_start_offset, *(at for _, at in partition.log.log_starts)])
        entry = RemoteChange(self._env.context.cluster_id, start, **change)
        try:
            index = partition.append_state_entry(entry.encode(), frees_space=True)
        except Refused:
            self._fail()
            return
        if entry.removed:
            self._want_cleanup()
        partition.on_commit(index, partial(self._on_done, self, True), lambda _: self._fail())

    def _want_cleanup(self) -> None:
        self.may_have_unlisted = True
        self._cleanups.want(self._env.now_ms)

    def _fail(self) -> None:
        self._want_cleanup()
        self._on_done(self, False)

    # ---- writing

    def _new_name(self, begin: LogPoint, end: LogPoint) -> str:
        self._objects_named += 1
        author = Authorship(end.index, self._term, self._number)
        return object_name(self._folder, begin.offset, author, self._objects_named)

    def _read_frames(self, upload: planning.Upload) -> None:
        def collect() -> Frames | AegisError:
            try:
                return collect_frames(self.partition.log, *upload, self._object_bytes)
            except (Corruption, OffsetOutOfRange) as error:
                return error

        self._store.run(collect, self._write_frames)

    def _write_frames(self, frames: Frames | AegisError) -> None:
        partition = self.partition
        try:
            if isinstance(frames, AegisError):
                raise frames
            if not self.leads:
                raise partition.not_leader()
            stored = self._finish_object(frames)
        except Corruption as error:
            partition.integrity.record_corruption(error)
            self._fail()
        except Refused:
            self._fail()
        else:
            self._write(stored, frames.data, len(self._remote.objects), 0)

    def _finish_object(self, frames: Frames) -> RemoteObject:
        """Add the index to the frames. Raises `Corruption`."""
        partition = self.partition
        state = partition.state
        begin = frames.blocks[0].begin
        end = frames.blocks[-1].end
        aborted = aborted_between(state.producers.aborted_ranges, begin.offset, end.offset)
        records_end = partition.applier.timeline.find_removed_end(partition.log, state, end.offset)
        return finish_object(self._new_name(begin, end), frames, aborted, records_end)

    def _write_page(self, position: int) -> None:
        objects = self._remote.objects[position : position + planning.PAGE_OBJECTS]
        page, data = page_of(self._new_name(objects[0].begin, objects[-1].end), objects)
        self._write(page, data, position, len(objects))

    def _write(
        self, stored: RemoteObject, data: bytes | bytearray, position: int, removed: int
    ) -> None:
        def written(error: AegisError | None) -> None:
            if error is None:
                self._commit(position=position, removed=removed, added=(stored,))
            else:
                self._fail()

        self._store.request(UPLOADING, partial(write_verified, stored.name, data), written)

    def _open_page(self, page: RemoteObject) -> None:
        """Replace the first page by its objects, so that these can expire one by one."""

        def opened(index: ObjectIndex | AegisError) -> None:
            if not isinstance(index, AegisError):
                self._commit(removed=1, added=index.objects)
                return
            self._open_page_at_ms = self._env.now_ms + PAGE_RETRY_MS
            if isinstance(index, Corruption):
                self._confirm(partial(damaged, index))
            else:
                self._on_done(self, True)

        def damaged(error: Corruption) -> None:
            self._report_damage(page, error)
            self._on_done(self, True)

        self._store.request(CLEANING, partial(read_index, page), opened)

    def _report_damage(self, stored: RemoteObject, error: Corruption) -> None:
        damage = self._store.damaged(self.partition, stored, error)
        self._store.note_failure(f"read {self.partition.name}", damage)

    def _confirm(self, then: Step) -> None:
        """Go on if no later leader can have changed the objects that were just looked at."""
        if self.leads and self.partition.is_ready_leader:
            self.partition.after_read_index(then, lambda _: self._fail())
        else:
            self._fail()

    # ---- deleting

    def _list_folder(self) -> None:
        def listed(listing: cleanup.Listing | AegisError) -> None:
            if isinstance(listing, AegisError):
                self._deleted(listing)
                return
            self._cleanups.ended(self._env.now_ms, listing.listed)
            if listing.unlisted or listing.missing:
                self._confirm(partial(self._delete, listing))
            else:
                self._deleted(None)

        self._cleanups.began(self._env.now_ms)
        self.may_have_unlisted = False  # unless this step fails, or leaves some
        job = partial(cleanup.list_folder, self._folder, self._remote.objects)
        self._store.request(CLEANING, job, listed)

    def _delete(self, listing: cleanup.Listing) -> None:
        for stored in listing.missing[:1]:  # otherwise only a reader would find that out
            self._report_damage(stored, CorruptLog("it is missing"))
            self._cleanups.failed(self._env.now_ms)
        recovery = self._env.metadata.recoveries.get(self.partition.log_id)
        history = cleanup.WriterHistory(
            self._remote.writers,
            self._term,
            self._leadership.term_start,
            recovery.term if recovery else 0,
        )
        own, foreign = cleanup.split_by_history(listing.unlisted, history)
        if foreign:
            error = self._foreign_objects_error(foreign[0])
            self._store.note_failure(f"clean {self.partition.name}", error)
            self._deleted(error)
            return
        if len(own) > cleanup.DELETES_MAX:
            self._want_cleanup()
        names = own[: cleanup.DELETES_MAX]
        self._store.request(CLEANING, lambda archive: archive.delete(*names), self._deleted)

    def _deleted(self, error: AegisError | None) -> None:
        if error is not None:
            self.may_have_unlisted = True
            self._cleanups.failed(self._env.now_ms)
        self._on_done(self, True)

    def _foreign_objects_error(self, name: str) -> NotReady:
        return NotReady(
            f"No objects of {self.partition.name} are deleted, because a copy of this cluster with"
            f" the same id has written {name} in {self._store}. Give one of the two a copy of the"
            " store. Then delete the other's objects there.",
            topic=self.partition.name.topic,
        )
