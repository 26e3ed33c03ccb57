"""Keeps the blocks and indexes that a shard has read from remote storage, up to a total size.

A lookup never waits. If its value is not here, it starts a load and raises `Loading`. The reader
tries again when it is woken, and then sees the partition as it is by that time.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import AegisError, Corruption, NotLeader
from aegis_cluster.limits import REMOTE_CACHE_BYTES

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.objects.log_objects import RemoteObject

LOADS_MAX = 24
UNUSED_MS: Final = 30_000
_READING: Final = "read old records"
_Key = tuple[str, int]


class Loading(Exception):
    """The value is on its way from remote storage."""


class Load(NamedTuple):
    """A range of an object.

    size: what it counts against the cache's limit while it is read.
    read: returns the value, and its size in memory.
    """

    stored: RemoteObject
    position: int
    size: int
    read: Callable[[Archive], tuple[Any, int]]

    @property
    def key(self) -> _Key:
        return self.stored.name, self.position


class _Cached(NamedTuple):
    value: Any
    size: int
    used_ms: int


class RemoteCache:
    """The cache of one shard. Its owner calls `tick` a few times a second.

    wake: gets a log whose readers should try again.
    """

    def __init__(self, env: Environment, store: RemoteStore, wake: Callable[[LogId], None]) -> None:
        self._env = env
        self._store = store
        self._wake = wake
        self._bytes_max = int(REMOTE_CACHE_BYTES * env.context.memory_share)
        self._cached: OrderedDict[_Key, _Cached] = OrderedDict()
        """The least recently used first."""
        self.size = 0
        self._loading: dict[_Key, int] = {}
        self._unread: dict[_Key, int] = {}
        """The ranges that are read ahead, and that no reader has asked for yet."""
        self._queued: dict[LogId, None] = {}
        """The logs whose readers wait for other loads to end."""
        self._failed: list[tuple[LogId, _Key, AegisError]] = []
        """Failures wait for the next tick, or readers would ask a failing store without a pause."""
        self._errors: dict[_Key, AegisError] = {}

    def get(self, partition: Partition, load: Load) -> Any:
        """Return a value. Raises `Loading`, or the error of its last load."""
        key = load.key
        self._unread.pop(key, None)
        if (cached := self._cached.pop(key, None)) is not None:
            self._cached[key] = cached._replace(used_ms=self._env.now_ms)
            return cached.value
        if (error := self._errors.pop(key, None)) is not None:
            raise error
        if key in self._loading:
            raise Loading
        if self._has_capacity(LOADS_MAX):
            self._start(partition, load)
        else:
            self._queued[partition.log_id] = None
        raise Loading

    def read_ahead(self, partition: Partition, load: Load) -> Any:
        """Return a value, or else None, and load it if that delays no reader."""
        key = load.key
        if (cached := self._cached.get(key)) is not None:
            return cached.value
        is_new = key not in self._loading and key not in self._errors
        has_space = sum(self._unread.values()) + load.size <= self._bytes_max // 2
        if is_new and has_space and not self._queued and self._has_capacity(LOADS_MAX * 2 // 3):
            self._unread[key] = load.size
            self._start(partition, load)
        return None

    def finished_with(self, load: Load) -> None:
        """Let a value be the next to go."""
        if load.key in self._cached:
            self._cached.move_to_end(load.key, last=False)

    def _has_capacity(self, loads: int) -> bool:
        """At most half of the cache is on its way, so that a value stays until it is used."""
        return len(self._loading) < loads and sum(self._loading.values()) <= self._bytes_max // 2

    def _start(self, partition: Partition, load: Load) -> None:
        self._loading[load.key] = load.size
        self._store.request(_READING, load.read, partial(self._loaded, partition, load))

    def _loaded(
        self, partition: Partition, load: Load, result: tuple[Any, int] | AegisError
    ) -> None:
        if isinstance(result, Corruption):
            self._confirm_damage(partition, load, result)
        elif isinstance(result, AegisError):
            self._failed.append((partition.log_id, load.key, result))
        else:
            del self._loading[load.key]
            self._add(load.key, _Cached(*result, self._env.now_ms))
            self._wake(partition.log_id)
            self._wake_queued()

    def _confirm_damage(self, partition: Partition, load: Load, error: Corruption) -> None:
        """A later leader may have deleted the object, and this one may have done so meanwhile."""

        def fail(error: AegisError) -> None:
            self._failed.append((partition.log_id, load.key, error))

        try:
            damage = self._store.damaged(partition, load.stored, error)
            partition.after_read_index(partial(fail, damage), fail)
        except AegisError:
            fail(NotLeader("This node no longer leads the partition."))

    def _add(self, key: _Key, cached: _Cached) -> None:
        # A huge block must not evict the indexes that lead to it, or they take turns for ever.
        space = min(cached.size, self._bytes_max // 2)
        while self._cached and self.size + space > self._bytes_max:
            self._evict(next(iter(self._cached)))
        self._cached[key] = cached
        self.size += cached.size

    def _evict(self, key: _Key) -> None:
        self.size -= self._cached.pop(key).size
        self._unread.pop(key, None)

    def _wake_queued(self) -> None:
        for log_id in list(self._queued)[: LOADS_MAX - len(self._loading)]:
            del self._queued[log_id]
            self._wake(log_id)

    def tick(self) -> None:
        """Pass on failures, and free what is not used."""
        failed = self._failed
        self._failed = []
        self._errors = {key: error for _, key, error in failed}
        for log_id, key, _ in failed:
            del self._loading[key]
            self._unread.pop(key, None)
            self._wake(log_id)
        self._wake_queued()
        oldest_ms = self._env.now_ms - UNUSED_MS
        for key in [key for key, cached in self._cached.items() if cached.used_ms < oldest_ms]:
            self._evict(key)
