"""An embedded engine needs little disk space at first, and can free space on a full disk."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import MIB
from tests.needs import needs_root
from tests.small_disk import small_disk
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from pathlib import Path


def test_an_empty_engine_takes_little_space(tmp_path: Path) -> None:
    async def use() -> None:
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("t")
            await engine.publish("t", "one message")

    asyncio.run(use())
    files = [path.stat() for path in tmp_path.rglob("*") if path.is_file()]
    assert sum(max(file.st_size, 512 * file.st_blocks) for file in files) < 40_000_000


async def fill(engine: StreamingEngine, topic: str) -> None:
    """Publish until the disk is full."""
    while True:
        try:
            await engine.publish_many(topic, [os.urandom(100_000) for _ in range(10)], timeout=1)
        except AegisError as error:
            if "is full" in str(error):
                return


@needs_root
@pytest.mark.parametrize("way_out", ["delete", "retention"])
def test_a_full_disk_still_accepts_deletions_and_commits(tmp_path: Path, way_out: str) -> None:
    async def use() -> None:
        async with StreamingEngine.open(tmp_path / "small" / "data") as engine:
            for topic in ("large", "small"):
                await engine.create_topic(topic)
            await engine.publish("small", 1)
            await fill(engine, "large")
            async with engine.subscribe("small", group="new", start="earliest") as subscriber:
                assert [message.payload for message in await subscriber.poll()] == [1]
                await subscriber.commit()
            assert list((await engine.group("new").positions()).values()) == [1]
            if way_out == "delete":
                await engine.delete_topic("large")
            else:
                await engine.alter_topic("large", retention="1s")
            await engine.publish("small", 2, timeout=WAIT_MAX_S)
            assert [message.payload for message in await engine.history("small", 9)] == [1, 2]

    with small_disk(tmp_path / "small", 64 * MIB):
        asyncio.run(use())
