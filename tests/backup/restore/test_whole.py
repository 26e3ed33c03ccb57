"""A restored cluster equals its original as a whole, after random work and a chain of backups.

The model is the original, whose clients end what they had open at the last backup. Both clusters
are compared by all that their replicas store, and by what programs get that go on in them.
"""

from __future__ import annotations

import asyncio
import random
import re
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial

import pytest

from aegis_cluster.backup import log_copy
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.remove import plan_prune, remove
from aegis_cluster.backup.restore import topic
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.broker.maintenance import backups
from aegis_cluster.client.admin.acls import change_rules, set_mode
from aegis_cluster.client.admin.quotas import list_quotas, set_quotas
from aegis_cluster.client.admin.tokens import add_token
from aegis_cluster.cluster import controller
from aegis_cluster.event import Event, EventStore
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.logins.tokens import new_token
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.storage.files.checked_file import unpack_body
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.messages.quotas import Direction, Entity, QuotaChange
from aegis_cluster.wire.messages.records import DeleteRecords
from chaos.restore.run import ask, restore, start_from
from chaos.restore.shop import records
from tests.security.acl.cluster import allow

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

ABOUT_NODES = {
    "index",
    "nodes",
    "replica_counts",
    "leads",
    "widths",
    "changed_topics",
    "changed_logs",
}
"""Of the metadata. Every other field is compared, also one that is added in the future."""


def queue_of(engine):
    return engine.persistent_subscription("jobs", "workers", ack_timeout="1h", max_deliveries=3)


def member_of(engine, **options):
    return engine.subscribe("jobs", group="readers", session_timeout="10m", **options)


class Life:
    """Each method `do_…` is one thing that users do."""

    def __init__(self, engine, rng):
        self.engine, self.cluster, self.rng = engine, engine.cluster, rng

    def name(self):
        return self.rng.choice("abcd")

    def value(self):
        return self.rng.randbytes(self.rng.choice((1, 40, 900)))

    async def do_publish(self):
        for name in ("orders", "jobs") * 3:
            await self.engine.publish(name, self.value(), key=self.name(), headers={"h": "v"})
        await self.engine.publish_many("orders", range(4))

    async def do_compact(self):
        for _ in range(12):
            value = self.rng.choice((None, self.rng.randbytes(900), self.rng.randbytes(900)))
            await self.engine.publish("prices", value, key=self.name())
        await asyncio.sleep(self.rng.choice((0, 6)))

    async def do_truncate(self):
        info = await self.cluster.topic("orders", self.engine.deadline(5))
        before = self.rng.randint(0, (await self.engine.offsets("orders"))[0].high_watermark)
        await topic._ask(self.cluster, info, 0, 5, partial(DeleteRecords, before=before))

    async def do_change_topics(self):
        if (name := self.name()) in await self.engine.list_topics():
            await self.engine.delete_topic(name)
        await self.engine.create_topic(name, retention="3d")
        await self.engine.publish(name, self.value())
        await self.engine.alter_topic(name, partitions=2, max_message_size=5_000)

    async def do_delay(self):
        for delay in (0, "400d", "500d"):
            receipt = await self.engine.publish("orders", self.value(), delay=delay)
        await receipt.cancel()

    async def do_transactions(self):
        for aborts in self.rng.sample((False, True), 2):
            with suppress(InterruptedError):
                async with AsyncExitStack() as stack:
                    await self.begin_transaction(stack)
                    if aborts:
                        raise InterruptedError

    async def begin_transaction(self, stack):
        enter = stack.enter_async_context
        member = await enter(member_of(self.engine, delivery_mode="exactly_once"))
        producer = await enter(self.engine.producer(transactional_id=self.name()))
        await member.poll(2, timeout=0.2)
        transaction = await enter(producer.transaction())
        await transaction.send_offsets(member)
        for name, delay in (("orders", None), ("prices", None), ("orders", "600d")):
            await (await transaction.send(name, self.value(), key=self.name(), delay=delay))

    async def do_work(self):
        await self.engine.publish_many("jobs", range(4))
        async with queue_of(self.engine) as jobs:
            for job in await jobs.poll(100, timeout=0.2):
                await (job.ack, job.nack, partial(job.nack, "1d"), partial(job.park, "odd"))[
                    job.offset % 4
                ]()

    async def do_events(self):
        events = {
            name: Event("Paid", {"n": self.rng.random()}) for name in self.rng.sample("abcd", 2)
        }
        await EventStore(self.engine, partitions=2).append_many(events)

    async def do_administer(self):
        cluster, name, deadline = self.cluster, self.name(), self.engine.deadline(5)
        if not await cluster.users([name], deadline):
            await cluster.set_user(new_user(name, b"a password"), deadline, replace=False)
        await add_token(cluster, new_token(name, 0)[1], deadline)
        await change_rules(cluster, allow(name, "read", "topic", self.name()), [], deadline)
        await set_quotas(
            cluster, [QuotaChange(Entity(name), self.rng.choice([*Direction]), 10**6)], deadline
        )

    async def live(self, archive, *, is_busy):
        """is_busy: a transaction is open at the last backup, and a group has a member."""
        await self.engine.create_topic("orders", partitions=2)
        await self.engine.create_topic("jobs", retention="unlimited")
        await self.engine.create_topic("prices", cleanup="compact", tombstone_retention="1s")
        steps = [getattr(self, name) for name in dir(self) if name.startswith("do_")] * 2
        back_up = partial(create_backup, self.cluster, archive, timeout_s=10)
        for step in self.rng.sample(steps + [back_up] * 3, len(steps) + 3):
            await step()
        await set_mode(self.cluster, Mode.AUDIT, self.engine.deadline(5), without_keys=True)
        for queue in self.engine.session.append_queues.values():
            await queue.close()  # or closing the engine would release an id after the backup
        await asyncio.sleep(1)
        with suppress(InterruptedError):
            async with AsyncExitStack() as stack:
                if is_busy:
                    await self.begin_transaction(stack)
                await back_up()
                raise InterruptedError
        await remove(archive, lambda archive: plan_prune(archive, 1))
        await asyncio.sleep(0.5)


def metadata_of(world):
    table = next(world.nodes[0].running()).table
    fields = {name: value for name, value in vars(table).items() if name not in ABOUT_NODES}
    topics = {n: (t.settings, [p.log_id for p in t.partitions]) for n, t in table.topics.items()}
    acls = table.acls.mode, set(table.acls.rules)
    return fields | {"topics": topics, "acls": acls, "quotas_index": table.quotas_index > 0}


def states_of(world):
    """All states but those that a restore begins anew, or that change with time and compaction."""
    states = {}
    for node in world.nodes:
        for _, replica in node.partitions():
            if replica.name.topic not in ("__cluster", "__transactions", "__audit", "prices"):
                parts = [unpack_body(data)[1:] for data in replica.state.slices()]
                parts = [part for part in parts if part[0] not in ("settled", "later")]
                if replica.name.topic == "__subscriptions":  # the age of the backup ends no delay
                    parts = re.sub(r"\b\d{13}\b", "a time", repr(parts))
                assert states.setdefault(replica.name, parts) == parts
    return states


async def content_of(engine, name):
    read = await records(engine, name)
    rows = [(r.partition, r.offset, r.key, r.payload, r.headers, r.timestamp) for r in read]
    if name.startswith("prices"):
        return sorted(row for row in {row[2]: row for row in rows}.values() if row[3])
    return rows


async def go_on(engine):
    seen = {"quotas": set(map(repr, await list_quotas(engine.cluster, engine.deadline(5))))}
    for name in sorted({*await engine.list_topics()} - {"__audit"}):
        seen[name], seen[name, "offsets"] = (
            await content_of(engine, name),
            await engine.offsets(name),
        )
    seen["waiting"] = [(w.id, w.message) for w in await engine.list_delayed("orders")]
    seen["transactions"] = [(t.transactional_id, t.state) for t in await engine.list_transactions()]
    await engine.publish("jobs", "new")
    async with member_of(engine, ack_mode="manual") as member, queue_of(engine) as jobs:
        seen["group"] = (await anext(aiter(member))).offset
        seen["parked"] = [(parked.offset, parked.reason) for parked in await jobs.parked()]
        seen["lag"] = await jobs.lag()
    for name in "abcd":
        await EventStore(engine).append(name, Event("Closed", {}))
        seen[name, "events"] = [(e.version, e.data) async for e in EventStore(engine).read(name)]
    return seen


async def restore_topics(saved, seen, engine):
    for name in ("orders", "prices"):
        steps, again = [], f"{name}-again"
        command = topic.TopicRestore(saved, name, again, lambda *step, to=steps: to.append(step))
        count = await command.run(engine.cluster, 10)
        assert await content_of(engine, again) == seen[name]
        assert count == len(seen[name]) or name == "prices"
        settings = replace(saved.table.topics[name].settings, declared="")
        assert engine.cluster.metadata.topic(again).settings == settings
        logs = [log for log in saved.backup.manifest.logs if log.topic == name]
        assert [o.high_watermark for o in (await engine.offsets(again)).values()] == [
            log.end.offset for log in logs
        ]
        runs = sum(run.size for log in logs for run in log.runs)
        assert steps[-1] == (2 * runs, 2 * sum(log.size for log in logs))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_a_restored_cluster_equals_its_original(seed, monkeypatch):
    rng, archive, is_busy = random.Random(seed), MemoryArchive(), seed % 2 == 1
    monkeypatch.setattr(controller, "INTERNAL_PARTITIONS", 2)
    monkeypatch.setattr(log_copy, "RUN_BYTES", (1_000, 10**6)[seed // 2 % 2])
    monkeypatch.setattr(backups, "FRAMES_BYTES", 4_000)
    monkeypatch.setattr(topic, "REQUEST_BYTES", rng.choice((1, 2_000)))
    old_nodes, nodes = ((1, 1), (1, 3), (3, 1))[seed % 3]
    with simulated(seed, nodes=old_nodes) as world:
        ask(world, lambda engine: Life(engine, rng).live(archive, is_busy=is_busy))
        metadata, states, seen = metadata_of(world), states_of(world), ask(world, go_on)
    saved, disk = SavedCluster(Backup(archive)), new_disk()
    restore(saved, disk, nodes)
    disk.crash(rng)
    metadata["next_producer_id"] += 2**32 + len(seen["transactions"])
    with simulated(-1 - seed, nodes=nodes) as world:
        start_from(world, disk)
        restored = metadata_of(world)
        if nodes != old_nodes:  # only topics with fewer than three replicas wait for more nodes
            assert bool(restored["following"]) == (nodes < 3)
            metadata["following"] = restored["following"]
        assert restored == metadata
        assert states_of(world) == states or is_busy
        assert ask(world, go_on) == seen
        ask(world, partial(restore_topics, saved, seen))
