"""Finds and deletes the objects that no log needs: expired, replaced, or left by a crash.

The idea: a leader that has committed a frame of its term knows all objects that earlier leaders
will ever have recorded, and names are never used again. So what it finds unlisted stays unlisted,
also if it is deposed meanwhile.

The rule it protects: a cluster deletes only in the folder of its own id, and nothing of a log whose
folder has objects from another history, as a clone with the same id would write. See also
`marked_store`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.broker.replica.remote_log import WRITERS_MAX
from aegis_cluster.broker.tiering.store import read_index
from aegis_cluster.errors import AegisError, Corruption, StorageFailed
from aegis_cluster.storage.objects.log_objects import author_of, folder_of

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.remote_log import Writer
    from aegis_cluster.broker.tiering.marked_store import MarkedStore
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.storage.objects.log_objects import Authorship, RemoteObject

PAUSES = Backoff(5, 6 * 3_600, jitter=0)
"""Between searches that nothing has asked for. They find the writes that have completed late."""
RETRY_MS: Final = 10_000
MS_PER_OBJECT: Final = 20
"""A search lists all objects of a log. So many of them have a longer pause between searches."""
DELETES_MAX: Final = 5_000
"""For one log at a time, whose uploads wait meanwhile."""
EVERY_MS: Final = 1_000


class CleanupSchedule:
    """When the next search is due."""

    def __init__(self, now_ms: int) -> None:
        self._searches = 0
        self._least_ms = now_ms
        self._due_ms = now_ms + self._pause_ms()

    def _pause_ms(self) -> int:
        return int(1_000 * PAUSES.pause_s(self._searches))

    def is_due(self, now_ms: int) -> bool:
        return now_ms >= max(self._due_ms, self._least_ms)

    def want(self, now_ms: int) -> None:
        """Note that there may be something to delete."""
        self._searches = 0
        self._due_ms = min(self._due_ms, now_ms + self._pause_ms())

    def began(self, now_ms: int) -> None:
        self._due_ms = now_ms + self._pause_ms()
        self._searches += 1

    def ended(self, now_ms: int, objects: int) -> None:
        self._least_ms = now_ms + objects * MS_PER_OBJECT

    def failed(self, now_ms: int) -> None:
        self.want(now_ms)
        self._least_ms = max(self._least_ms, now_ms + RETRY_MS)


class Listing(NamedTuple):
    """How a log's folder differs from its list, which has `listed` objects."""

    unlisted: list[str]
    missing: list[RemoteObject]
    listed: int


def list_folder(folder: str, objects: Sequence[RemoteObject], archive: Archive) -> Listing:
    needed = {stored.name: stored for stored in _with_contents(objects, archive)}
    names = {entry.name for entry in archive.entries(folder)}
    own = (stored for stored in needed.values() if stored.name.startswith(f"{folder}/"))
    missing = [stored for stored in own if stored.name not in names]
    return Listing(sorted(names - needed.keys()), missing, len(needed))


def _with_contents(objects: Sequence[RemoteObject], archive: Archive) -> Iterator[RemoteObject]:
    for stored in objects:
        yield stored
        if stored.level:
            try:
                listed = read_index(stored, archive).objects
            except Corruption as error:
                raise StorageFailed(f"{stored.name}: {error.message}") from error
            yield from _with_contents(listed, archive)


class WriterHistory(NamedTuple):
    """The writers of a log, as its leader knows them.

    term, term_start: the leader's term, and its first frame.
    recovered_term: that of the last recovery from a lost majority, which may have lost writers.
    """

    writers: Sequence[Writer]
    term: int
    term_start: int
    recovered_term: int = 0

    def includes(self, author: Authorship) -> bool:
        """Whether a leader of this history can have written such an object."""
        is_forgotten = len(self.writers) == WRITERS_MAX and author.term < self.writers[0].term
        if is_forgotten or author.term < self.recovered_term:
            return True
        end = self.term_start
        for writer in reversed(self.writers):
            if writer.number == author.writer:
                return writer.term == self.term or author.last_index < end
            end = writer.since
        return False


def split_by_history(names: Sequence[str], history: WriterHistory) -> tuple[list[str], list[str]]:
    """Return the objects of this history, and those of others. Other files are left out."""
    own: list[str] = []
    foreign: list[str] = []
    for name in names:
        if (author := author_of(name)) is not None:
            (own if history.includes(author) else foreign).append(name)
    return own, foreign


class DeletedLogs:
    """Deletes the folders of deleted topics. The first shard of each node does so, which also shows
    early whether the node reaches the store. A log id is never used again."""

    def __init__(self, env: Environment, store: RemoteStore) -> None:
        self._env = env
        self._store = store
        self._changes = ChangeCursor()
        self._schedule = CleanupSchedule(env.now_ms)
        self._is_busy = False
        if env.context.shard == 0:
            env.registry.register(jobs=[(EVERY_MS, self._tick)])

    def _tick(self) -> None:
        env = self._env
        table = env.metadata
        changed = self._changes.take(table.changed_logs)
        if changed is None or any(log_id not in table.logs() for log_id in changed):
            self._schedule.want(env.now_ms)
        if not self._is_busy and self._schedule.is_due(env.now_ms):
            self._is_busy = True
            self._schedule.began(env.now_ms)
            existing = set(table.logs())
            next_log_id = table.next_log_id
            cluster_id = env.context.cluster_id

            def job(store: MarkedStore) -> None:
                delete_folders(
                    cluster_id, lambda it: it < next_log_id and it not in existing, store
                )
                store.renew_location()

            self._store.request("list and delete objects", job, self._done)

    def _done(self, result: AegisError | None) -> None:
        self._is_busy = False
        if result is not None:
            self._schedule.failed(self._env.now_ms)


def delete_folders(cluster_id: str, is_deleted: Callable[[int], bool], archive: Archive) -> None:
    for name in archive.folders(cluster_id):
        if name.isascii() and name.isdecimal() and is_deleted(int(name)):
            folder = folder_of(cluster_id, int(name))
            archive.delete(*filter(author_of, (entry.name for entry in archive.entries(folder))))
            archive.forget_folder(folder)
