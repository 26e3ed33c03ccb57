"""A directory that only short scripts open gets its overdue maintenance when they close it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker import loop
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.event import Event, EventStore
from aegis_cluster.node import shard_main

DAY_MS = 86_400_000


class Scripts:
    """Runs scripts on one directory, and moves the node's clocks between them."""

    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.ahead_ms = 0
        self.passes = []
        real = loop.this_machines_clock()
        monkeypatch.setattr(
            loop,
            "this_machines_clock",
            lambda: replace(
                real,
                read_wall_ms=lambda: time.time_ns() // 1_000_000 + self.ahead_ms,
                steady_ms=lambda: real.steady_ms() + self.ahead_ms,
                boot="one boot",
            ),
        )
        monkeypatch.setattr(shard_main.ChildCompactor, "__call__", self._compact)
        # However slow the machine is, no regular job helps, and no time limit ends the stop.
        monkeypatch.setattr(compaction, "EVERY_MS", DAY_MS)
        monkeypatch.setattr(loop, "STOP_MS", 60_000)

    def _compact(self, store, job):
        self.passes.append(job)
        return compaction.compact_here(store, job)

    def run(self, script, days=7):
        async def main():
            async with StreamingEngine.open(self.directory) as engine:
                return await script(engine)

        self.ahead_ms += days * DAY_MS
        return asyncio.run(main())

    def has(self, data):
        return any(data in path.read_bytes() for path in self.directory.rglob("*.log"))


@pytest.fixture
def scripts(tmp_path, monkeypatch):
    return Scripts(tmp_path, monkeypatch)


def publish(topic, *messages, **options):
    async def script(engine):
        await engine.create_topic(topic, exist_ok=True, **options)
        for key, value in messages:
            await engine.publish(topic, value, key=key)
        return [message.payload for message in await engine.history(topic, 100)]

    return script


def test_old_messages_are_deleted(scripts):
    for week in range(4):
        kept = scripts.run(publish("visits", (None, f"week {week}"), retention="1d"))
    assert kept in (["week 2", "week 3"], ["week 3"])
    assert not scripts.has(b"week 2")
    scripts.run(publish("visits"))
    assert not scripts.has(b"week 3")


def test_replaced_values_and_old_tombstones_are_removed_once(scripts):
    scripts.run(publish("prices", ("milk", "gone"), ("milk", None), cleanup="compact"))
    for week in range(3):
        scripts.run(publish("prices", ("tea", week)))
    scripts.run(publish("prices"))
    scripts.passes.clear()
    assert scripts.run(publish("prices")) == [2]
    assert scripts.passes == []


def test_the_tombstones_of_moved_keys_are_removed_with_their_values(scripts):
    keys = [f"item-{number}" for number in range(8)]
    scripts.run(publish("prices", *((key, "gone") for key in keys), cleanup="compact"))
    scripts.run(lambda engine: engine.alter_topic("prices", partitions=2))
    scripts.run(publish("prices", *((key, None) for key in keys)))
    for _ in range(5):
        left = scripts.run(publish("prices"))
    assert left == []
    assert not scripts.has(b"gone")


def test_deleted_events_are_scavenged(scripts):
    async def delete(engine):
        store = EventStore(engine, partitions=1)
        for name in ("ann", "bob"):
            await store.append(name, [Event("Joined", {"name": f"{name}'s address"})])
        await store.delete("ann")

    scripts.run(delete)
    assert scripts.has(b"ann's address")
    scripts.run(lambda engine: engine.list_topics())
    assert not scripts.has(b"ann's address")
    assert scripts.has(b"bob's address")


def test_a_backlog_is_compacted_in_steps_and_a_huge_one_is_reported(scripts, monkeypatch, caplog):
    monkeypatch.setattr(compaction, "SEGMENT_BYTES", 1_000)
    monkeypatch.setattr(compaction, "STOP_NEW_BYTES", 2_000)
    messages = [("tea", f"{number:500}") for number in range(12)]
    scripts.run(publish("prices", cleanup="compact"))
    scripts.run(publish("prices", *messages))
    with monkeypatch.context() as patch:
        patch.setattr(compaction, "STOP_BYTES", 100)
        scripts.run(publish("prices"))
    assert "too large to be compacted" in caplog.text
    assert scripts.passes == []
    scripts.run(publish("prices"))
    assert len(scripts.passes) > 1
    assert len(scripts.run(publish("prices"))) == 1
