"""Each kind of state fills a real disk, and the node's advice brings writes back."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
from contextlib import suppress

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.event import Event, EventStore
from aegis_cluster.limits import INTERNAL_PARTITIONS, MIB
from aegis_cluster.wire.partitioner import partition_for
from tests.needs import needs_root
from tests.small_disk import small_disk
from tests.waiting import WAIT_MAX_S

pytestmark = [needs_root, pytest.mark.timeout(300)]

VALUE = os.urandom(200_000)


class Messages:
    advice = "`aegis topic alter large --retention"

    def __init__(self, engine):
        self.engine = engine

    async def prepare(self):
        await self.engine.create_topic("large")

    async def add(self, number):
        await self.engine.publish("large", VALUE, key=str(number), timeout=1)

    async def free_space(self):
        await self.engine.alter_topic("large", retention="1s")

    async def check(self):
        pass


class Compacted(Messages):
    advice = "compacted, so retention does not apply; remove it with `aegis topic delete large`"

    async def prepare(self):
        await self.engine.create_topic("large", cleanup="compact")

    async def free_space(self):
        await self.engine.delete_topic("large")


class Delayed(Compacted):
    advice = "`aegis topic delete NAME` drops"

    async def prepare(self):
        """Another topic's message is at the start of the same log."""
        names = (f"kept-{number}" for number in itertools.count())
        self.kept = next(n for n in names if log_of(n) == log_of("large"))
        for name in ("large", self.kept):
            await self.engine.create_topic(name)
        await self.engine.publish(self.kept, "stays", delay="1d")
        self.ids = []

    async def add(self, _):
        self.ids.append((await self.engine.publish("large", VALUE, delay="1d", timeout=1)).id)

    async def check(self):
        assert len(await self.engine.list_delayed(self.kept)) == 1


class SmallDelayed(Delayed):
    async def add(self, _):
        sends = (
            self.engine.publish("large", VALUE[:500], delay="1d", timeout=1) for _ in range(500)
        )
        await asyncio.gather(*sends, return_exceptions=True)


class Cancelled(Delayed):
    advice = "`aegis delayed cancel ID`"

    async def free_space(self):
        assert all(await asyncio.gather(*map(self.engine.cancel, self.ids)))


class Events(Compacted):
    advice = "Delete or truncate some of its streams, or remove all with `aegis topic delete large`"

    async def prepare(self):
        await EventStore(self.engine, "large", partitions=1).append("kept", Event("Made", {}))

    async def add(self, _):
        store = EventStore(self.engine, "large", partitions=1)
        await store.append("stream", Event("Added", {"text": VALUE.hex()}), timeout=1)


class Streams(Events):
    async def free_space(self):
        await EventStore(self.engine, "large", partitions=1).delete("stream")


def state_bytes(disk):
    """The size of all logs and indexes."""
    with suppress(FileNotFoundError):
        return sum(
            path.stat().st_size for name in ("*.log", "*.sqlite*") for path in disk.rglob(name)
        )
    return float("inf")


def log_of(topic):
    return partition_for(topic.encode(), INTERNAL_PARTITIONS)


@pytest.mark.parametrize("last_byte", [True, False], ids=["to the last byte", "by itself"])
@pytest.mark.parametrize(
    "kind", [Delayed, SmallDelayed, Cancelled, Messages, Compacted, Events, Streams]
)
def test_the_advice_brings_writes_back(kind, last_byte, tmp_path, caplog):
    disk = tmp_path / "small"

    async def fill():
        await state.engine.create_topic("small")
        await state.prepare()
        for number in itertools.count():
            if "Delete topics" in caplog.text:
                break
            with suppress(AegisError):
                await state.add(number)
        assert state.advice in caplog.text

    async def free_space():
        if last_byte and kind is Streams:  # compaction needs more than a start has left free
            with suppress(OSError):
                (disk / "more").write_bytes(bytes(MIB))
        await state.free_space()
        await state.engine.publish("small", 1)
        await state.check()
        async with asyncio.timeout(WAIT_MAX_S):
            while state_bytes(disk) > 8 * MIB:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def use(*steps):
        async with StreamingEngine.open(disk / "data", request_timeout=WAIT_MAX_S) as state.engine:
            for step in steps:
                await step()

    state = kind(None)
    with small_disk(disk, 90 * MIB):
        if last_byte:
            asyncio.run(use(fill))
            (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free))
        asyncio.run(use(free_space) if last_byte else use(fill, free_space))
