"""A shard's requests to remote storage, and the problems that they show.

The rule it protects: each request runs on a thread of its own, so nothing else waits for the store.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from aegis_cluster import versions
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.broker.tiering.marked_store import MarkedStore
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    Corruption,
    CorruptLog,
    NotReady,
    StorageFailed,
)
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.storage.objects.log_objects import decode_index
from aegis_cluster.wire.messages.records import REMOTE_PROBLEM

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.integrity import RunInThread
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.objects.log_objects import ObjectIndex, RemoteObject
    from aegis_cluster.storage.types import LogPoint

T = TypeVar("T")

REPORT_AFTER_MS: Final = 5_000
"""Shorter failures are usual for an object store."""
SLOW_MS: Final = 15_000
FORGET_MS: Final = 120_000
"""A failure that no request has repeated for this time is no longer reported."""
WITNESSES: Final = 4

log = logging.getLogger(__name__)


class RemoteAccess(NamedTuple):
    """The store, and a way to run a blocking job at once, beside all others.

    open: raises `ConfigError` while it cannot log in.
    """

    open: Callable[[], Archive]
    run: RunInThread


class _Failure(NamedTuple):
    since_ms: int
    last_ms: int
    error: AegisError


class RemoteStore:
    """Makes the requests of one shard.

    access: None on a node without the setting `remote_storage`.
    """

    def __init__(self, env: Environment, access: RemoteAccess | None) -> None:
        self._env = env
        self._access = access
        self._numbers = itertools.count()
        self._started_ms: dict[int, int] = {}
        """The requests in flight, oldest first."""
        self._failures: dict[str, _Failure] = {}
        """By purpose, since a store may allow one kind of request and refuse another."""
        env.registry.register(report=self._report)

    def __str__(self) -> str:
        return f"remote storage {self._env.context.remote_storage}".strip()

    def run(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        """Run local work for an upload, which would delay the shard's own thread for reads."""
        assert self._access is not None
        self._access.run(job, done)

    @property
    def is_marked(self) -> bool:
        """Whether the metadata says that the store has this cluster's mark."""
        return self._env.metadata.store_mark == self._env.context.cluster_id

    @property
    def may_have_objects(self) -> bool:
        return self._access is not None or self.is_marked

    def _witnesses(self) -> list[str]:
        lists = (partition.state.remote.objects for partition in self._env.partitions.values())
        return [objects[-1].name for objects in itertools.islice(filter(None, lists), WITNESSES)]

    def request(
        self, purpose: str, job: Callable[[MarkedStore], T], done: Callable[[T | AegisError], None]
    ) -> None:
        """Run a job with the store. `done` gets its result, `NotReady` if the store has failed, or
        the job's `Corruption`.

        purpose: completes "cannot", as in "upload records".
        """
        access = self._access
        if access is None:
            done(NotReady(self._lacks_setting(), remote_storage=True))
            return
        number = next(self._numbers)
        self._started_ms[number] = self._env.now_ms
        cluster_id = self._env.context.cluster_id
        is_marked = self.is_marked
        witnesses = [] if is_marked else self._witnesses()
        has_marks = versions.supports_feature(versions.STORE_MARKS, self._env.metadata.release)
        location = _location_of(self._env.context) if has_marks else ""

        def attempt() -> T | AegisError:
            try:
                store = MarkedStore(access.open(), cluster_id, is_marked, witnesses, location)
                return store.proven(partial(job, store))
            except Corruption as error:
                return error
            except (StorageFailed, ConfigError) as error:
                return self._unavailable(purpose, error)

        def finish(result: T | AegisError) -> None:
            del self._started_ms[number]
            if isinstance(result, NotReady):
                self.note_failure(purpose, result)
            else:
                self._note_success(purpose)
            done(result)

        access.run(attempt, finish)

    def damaged(self, partition: Partition, stored: RemoteObject, error: Corruption) -> CorruptLog:
        """Return the error that names an object, and says what to do."""
        return CorruptLog(
            f"Offsets {stored.begin.offset} to {stored.end.offset - 1} of {partition.name} cannot"
            f" be read from the object {stored.name} in {self}: {error.message}. Check that all"
            " nodes have the same store. Then restore the object there, or the topic from a"
            f" backup; or let readers continue at offset {stored.end.offset}.",
            object=stored.name,
            topic=partition.name.topic,
            partition=partition.name.partition,
            resume_at=resume_at(stored.end),
        )

    def _unavailable(self, purpose: str, error: AegisError) -> NotReady:
        reason = error.details.get("reason", error.message)
        message = f"{self._env.context.name} cannot {purpose} in {self}: {reason}."
        return NotReady(f"{message} {error.details.get('advice', '')}".strip(), remote_storage=True)

    def _lacks_setting(self) -> str:
        return (
            f"{self._env.context.name} lacks the setting `remote_storage`, so it neither uploads"
            " nor reads the old records of tiered topics. Set it on all nodes, and restart them."
        )

    # ---- problems

    def note_failure(self, purpose: str, error: AegisError) -> None:
        """Report a failure until a request with the same purpose succeeds, or none is made."""
        self._forget_old_failures()
        now_ms = self._env.now_ms
        earlier = self._failures.get(purpose)
        if earlier is None:
            log.warning("%s", error)
        self._failures[purpose] = _Failure(earlier.since_ms if earlier else now_ms, now_ms, error)

    def _note_success(self, purpose: str) -> None:
        if self._failures.pop(purpose, None) is not None:
            log.info("%s can %s again.", self._env.context.name, purpose)

    def _forget_old_failures(self) -> None:
        oldest_ms = self._env.now_ms - FORGET_MS
        self._failures = {key: it for key, it in self._failures.items() if it.last_ms > oldest_ms}

    def _report(self) -> list[dict[str, Any]]:
        env = self._env
        if self._access is None:
            is_needed = any(topic.settings.is_tiered for topic in env.metadata.topics.values())
            return [problem(self._lacks_setting())] if is_needed else []
        self._forget_old_failures()
        problems = [
            problem(str(error), error.details.get("topic", ""))
            for since_ms, _, error in self._failures.values()
            if isinstance(error, Corruption) or env.now_ms - since_ms >= REPORT_AFTER_MS
        ]
        waited_ms = env.now_ms - next(iter(self._started_ms.values()), env.now_ms)
        if waited_ms >= SLOW_MS and not problems:
            waited = duration_text(waited_ms // 1_000 * 1_000)
            problems.append(problem(f"A request to {self} has had no answer for {waited}."))
        return problems


def _location_of(context: ShardContext) -> str:
    """A copy of a directory has another inode, and one of a whole disk has another address."""
    where = f"{context.address} {context.inode}".encode()
    return f"{context.me.incarnation}-{hashlib.blake2b(where, digest_size=8).hexdigest()}"


def resume_at(point: LogPoint) -> list[Any]:
    """Return the detail of an error that tells a backup where the readable frames go on."""
    return [point.index, point.term, point.chain.hex(), point.offset]


def problem(why: str, topic: str = "") -> dict[str, Any]:
    """Return a problem for a status answer.

    topic: the one that the text names, which ACLs may hide.
    """
    return {"group": METADATA_LOG, "topic": topic, "about": REMOTE_PROBLEM, "why": why}


def read_range(archive: Archive, name: str, start: int, size: int) -> bytes:
    """Read a part of an object. Raises `CorruptLog`."""
    data = archive.read_range(name, start, size)
    if data is None:
        raise CorruptLog("it is missing")
    if len(data) != size:
        raise CorruptLog("it is cut off")
    return data


def read_index(stored: RemoteObject, archive: Archive) -> ObjectIndex:
    """Read the index of an object. Raises `CorruptLog`."""
    data = read_range(archive, stored.name, stored.index_position, stored.index_size)
    return decode_index(data, stored.name)


def write_verified(name: str, data: bytes | bytearray, archive: Archive) -> None:
    """Write an object, and read it back."""
    archive.write(name, data)
    if archive.read(name) != data:
        raise StorageFailed("an object differs from what was written")
