"""Hour after hour, a cluster delivers, lists and counts what a plain list of messages says.

Many messages become due at the same moment. Just then some are cancelled, and a leader changes.
"""

from __future__ import annotations

import asyncio
import random
from typing import NamedTuple

import pytest

from aegis_cluster.client.message import now_ms
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.wire.partitioner import partition_for
from tests.broker.delayed.cluster import site_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

FAULTS = ("hand over", "kill", "kill the receiver", "pause", "power", "lose the timetables")


class Waiting(NamedTuple):
    hour: int
    number: int
    key: str
    id: str


class Hours:
    def __init__(self, site, rng):
        self.site, self.rng = site, rng
        self.hour = self.count = 0
        self.waiting, self.partitions = [], [[]]

    async def change_topic(self, engine):
        if (chance := self.rng.random()) < 0.15:
            await engine.delete_topic("mail")
            await engine.create_topic("mail", partitions=1)
            await asyncio.sleep(0.2)  # until all nodes know the topic
            self.waiting, self.partitions = [], [[]]
        elif chance < 0.5:
            self.partitions.append([])
            await engine.alter_topic("mail", partitions=len(self.partitions))

    async def publish(self, engine):
        for number in range(self.count, self.count + 8):
            hours, key = self.rng.choice((1, 1, 2, 3)), self.rng.choice("abcd")
            receipt = await engine.publish("mail", number, key=key, delay=hours * 3_600 - 600)
            self.waiting.append(Waiting(self.hour + hours, number, key, receipt.id))
        self.count += 8
        self.waiting.sort()

    def pass_one(self, fault):
        world, site = self.site.world, self.site
        node = site.leader_of("mail" if fault == "kill the receiver" else "__later+")
        acts = {
            "hand over": [node.step_aside],
            "pause": [node.pause],
            "power": [each.lose_power for each in world.nodes],
            "lose the timetables": [each.timetable.file.delete for each in site.followers],
        }
        world.scheduler.skip(3_600 * SECOND)
        self.hour += 1
        after_us = self.rng.randrange(5_000)
        for act in acts.get(fault, [node.kill]):
            world.scheduler.after(after_us, act)
        for each in world.nodes:
            world.scheduler.after(2 * SECOND, each.resume if fault == "pause" else each.start)
        site.do(self.cancel)
        site.wait(6)
        while self.waiting and self.waiting[0].hour <= self.hour:
            _, number, key, _ = self.waiting.pop(0)
            self.partitions[partition_for(key.encode(), len(self.partitions))].append(number)

    async def cancel(self, engine):
        chosen = self.rng.sample(self.waiting, 3)
        answers = await asyncio.gather(*(engine.cancel(waiting.id) for waiting in chosen))
        for waiting, in_time in zip(chosen, answers, strict=True):
            assert in_time or waiting.hour == self.hour
            if in_time:
                self.waiting.remove(waiting)

    async def compare(self, engine):
        arrived = [[] for _ in self.partitions]
        for record in sorted(await engine.history("mail", 1_000), key=lambda r: r.offset):
            arrived[record.partition].append(record.payload)
        assert arrived == self.partitions
        listed = await engine.list_delayed("mail")
        hours = [round((w.due.timestamp() - now_ms() / 1_000) / 3_600) for w in listed]
        assert self.waiting == [
            (self.hour + left, w.message.payload, w.message.key, w.id)
            for left, w in zip(hours, listed, strict=True)
        ]
        counts = [
            (c.topic, c.messages, c.next_due.timestamp()) for c in await engine.count_delayed()
        ]
        first = [pytest.approx(w.due.timestamp(), abs=1) for w in listed[:1]]
        assert counts == [("mail", len(listed), due) for due in first]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_the_cluster_equals_a_list_of_messages(seed):
    rng = random.Random(seed)
    with site_of(seed) as site:
        hours = Hours(site, rng)
        for fault in rng.sample(FAULTS, len(FAULTS)):
            site.do(hours.change_topic)
            site.do(hours.publish)
            hours.pass_one(fault)
            site.do(hours.compare)
