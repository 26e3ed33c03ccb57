"""The states and results of Celery's tasks, and waiting for them without polling.

The rule it protects: a task's first success stands, until it is forgotten or has expired. A success
is written without a look at what is there, and readers take the first of several.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import Tasks, together
from aegis_cluster.client.connection.retries import outlast
from aegis_cluster.client.message import now_ms
from aegis_cluster.integrations.celery.records import Place, Record, Records, stream_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.store import EventStore

SUCCEEDED: Final = "Succeeded"
SET: Final = "Set"
FORGOTTEN: Final = "Forgotten"

SCAN_EVENTS: Final = 1_000
SCAN_WAIT_MS: Final = 2_000
LINGER_S: Final = 5.0
"""A partition is followed for this time after its last watch, since the next one often comes."""


def is_present(record: Record) -> bool:
    ttl_s = record.marks.get("ttl_s")
    return record.kind != FORGOTTEN and not (ttl_s and now_ms() / 1000 > record.time_s + ttl_s)


class Results:
    """Belongs to the engine's event loop. ttl_s: for how long a value can be read; 0: for ever."""

    def __init__(self, engine: StreamingEngine, place: Place) -> None:
        self._records = Records(engine, place)
        self._watches: defaultdict[str, list[_Watch]] = defaultdict(list)
        self._watched: Counter[int] = Counter()
        """By partition: the number of its watches."""
        self._followed_until: dict[int, float] = {}
        self._starting = asyncio.Lock()
        self._tasks = Tasks()

    async def set(self, key: str, value: bytes, ttl_s: int) -> None:
        await self._records.add(key, SET, value, ttl_s=ttl_s)

    async def set_state(
        self, key: str, value: bytes, ttl_s: int, timeout: float | None, *, is_success: bool
    ) -> None:
        if not is_success:
            async with aclosing(self._present(key, timeout)) as records:
                if (newest := await anext(records, None)) and newest.kind == SUCCEEDED:
                    return
        await self._records.add(key, SUCCEEDED if is_success else SET, value, timeout, ttl_s=ttl_s)

    async def forget(self, key: str) -> None:
        await self._records.add(key, FORGOTTEN)

    async def get(self, key: str) -> bytes | None:
        success = None
        async with aclosing(self._present(key)) as records:
            async for record in records:
                if record.kind != SUCCEEDED:
                    return (success or record).value
                success = record
        return success.value if success else None

    async def get_many(self, keys: Collection[str]) -> list[bytes | None]:
        return await together(self.get, keys)

    async def _present(self, key: str, timeout: float | None = None) -> AsyncGenerator[Record]:
        """The records of a key since it was forgotten or had expired, the newest first."""
        async for record in self._records.newest_first(key, timeout):
            if not is_present(record):
                return
            yield record

    # ---- waiting

    async def watch(
        self,
        keys: Collection[str],
        tell: Callable[[str, list[bytes]], None],
        on_current: Callable[[], None],
    ) -> None:
        """Until cancelled, `tell` the values of keys: those so far, and then each new one.

        on_current: called once all so far are told.
        """
        store = await outlast(self._records.store)
        partitions = {await outlast(partial(store.partition_of, stream_of(key))) for key in keys}
        watch, loop = _Watch(keys, tell), asyncio.get_running_loop()
        for key in keys:
            self._watches[key].append(watch)
        self._watched.update(partitions)
        try:
            await outlast(partial(self._follow_all, store, partitions))
            await together(lambda key: outlast(partial(self._look_up, key, watch)), keys)
            on_current()
            await watch.failure
        finally:
            self._watched.subtract(partitions)
            for partition in partitions & self._followed_until.keys():
                self._followed_until[partition] = loop.time() + LINGER_S
            for key in keys:
                self._watches[key].remove(watch)
                if not self._watches[key]:
                    del self._watches[key]

    async def _look_up(self, key: str, watch: _Watch) -> None:
        watch.begin(key, [record async for record in self._present(key)][::-1])

    async def _follow_all(self, store: EventStore, partitions: Collection[int]) -> None:
        async with self._starting:
            if new := [one for one in partitions if one not in self._followed_until]:
                ends = await store.ends()
                for partition in new:
                    self._followed_until[partition] = 0
                    self._tasks.start(self._follow(store, partition, ends[partition]))

    async def _follow(self, store: EventStore, partition: int, offset: int) -> None:
        now = asyncio.get_running_loop().time
        try:
            while self._watched[partition] or now() < self._followed_until[partition]:
                scan = partial(store.scan, partition, offset, SCAN_EVENTS, wait_ms=SCAN_WAIT_MS)
                for event in await outlast(scan):
                    offset = (event.offset or 0) + 1
                    for watch in self._watches.get(event.metadata.get("key", ""), ()):
                        watch.add(Record.of(event))
        except Exception as error:  # noqa: BLE001 - those who wait get it
            for watch in {one for watches in self._watches.values() for one in watches}:
                watch.fail(error)
        finally:
            del self._followed_until[partition]


class _Watch:
    """Joins the records that were looked up and those that arrive, without gaps or repeats."""

    def __init__(self, keys: Collection[str], tell: Callable[[str, list[bytes]], None]) -> None:
        self.failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tell = tell
        self._early: dict[str, list[Record]] = {key: [] for key in keys}
        self._told: dict[str, int] = {}

    def begin(self, key: str, so_far: list[Record]) -> None:
        successes = (n for n, record in enumerate(so_far) if record.kind == SUCCEEDED)
        if so_far and so_far[-1].kind == SUCCEEDED:
            so_far = so_far[: next(successes) + 1]
        if so_far:
            self._told[key] = so_far[-1].version
            self._tell(key, [record.value for record in so_far])
        for record in self._early.pop(key):
            self.add(record)

    def add(self, record: Record) -> None:
        if record.key in self._early:
            self._early[record.key].append(record)
        elif record.version > self._told.get(record.key, -1) and record.kind != FORGOTTEN:
            self._tell(record.key, [record.value])

    def fail(self, error: Exception) -> None:
        if not self.failure.done():
            self.failure.set_exception(error)
