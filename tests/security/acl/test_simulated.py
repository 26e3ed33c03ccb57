"""Rights are given and withdrawn while nodes fail."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from aegis_cluster.broker.acl.authorization import Authorization
from aegis_cluster.client.admin.acls import change_rules
from aegis_cluster.errors import AegisError, Refused
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult
from tests.planted import find
from tests.security.acl.cluster import allow, keyed

pytestmark = pytest.mark.usefixtures("quiet")

FAULTS = dict.fromkeys(("kill", "power", "pause", "cut_node", "cut_leader", "reset"), 1)
ACLS = allow("ann", "read", "topic", "news") + allow("ann", "write", "topic", "notes")
GRACE_S = 3.0
ROUNDS = 3


class History:
    """All times are those of the simulation."""

    def __init__(self, world, seed):
        self.world, self.rng, self.is_over = world, random.Random(seed), False
        self.without = []
        """The spans in which the rights were certainly withdrawn."""
        self.read = []
        """For each delivery: when its record was sent, and when it came."""
        self.sent = {}
        """By offset, when a record was sent."""
        self.fetched = []
        """For each fetch that was served: the newest offset, and when the answer came."""
        self.written = {}
        """By number: when it was sent, when it was answered, and whether it is stored."""

    async def change(self, engine, added, removed):
        while True:
            with suppress(AegisError):
                return await change_rules(engine.cluster, added, removed, engine.deadline(10))
            await asyncio.sleep(0.1)

    async def administer(self, engine):
        for _ in range(ROUNDS):
            await asyncio.sleep(self.rng.uniform(1, 4))
            await self.change(engine, [], ACLS)
            begun = self.world.now
            await asyncio.sleep(GRACE_S + self.rng.uniform(1, 3))
            self.without.append((begun + GRACE_S, self.world.now))
            await self.change(engine, ACLS, [])

    async def tell(self, engine):
        while not self.is_over:
            with suppress(AegisError):
                sent = self.world.now
                self.sent[(await engine.publish("news", sent, timeout=5)).offset] = sent
            await asyncio.sleep(0.3)

    async def listen(self, engine):
        while True:
            with suppress(AegisError):
                async with engine.subscribe("news") as subscriber:
                    async for message in subscriber:
                        self.read.append((message.payload, self.world.now))
            await asyncio.sleep(0.3)

    async def fetch_by_id(self, engine):
        """Ask every node for the log, as a client that does not care what its metadata says."""
        cluster = engine.cluster
        log = (await cluster.topic("news", engine.deadline(None))).partitions[0].log_id
        while True:
            for node in list(cluster.metadata.nodes.values()):
                endpoint = cluster.metadata.routes.data(node, node.shard_of(log))
                with suppress(AegisError):
                    asked = Fetch(0, [FetchItem(log, 0, 1)])
                    (result,) = (await cluster.ask(endpoint, asked, engine.deadline(0.5))).results
                    newest = read_result(FetchResult, result).high_watermark - 1
                    self.fetched.append((newest, self.world.now))
            await asyncio.sleep(0.3)

    async def write(self, engine):
        while not self.is_over:
            number, sent, is_stored = len(self.written), self.world.now, None
            try:
                await engine.publish("notes", number, timeout=5)
                is_stored = True
            except Refused:
                is_stored = False
            except AegisError:
                pass
            self.written[number] = sent, self.world.now, is_stored
            await asyncio.sleep(0.3)

    def is_without(self, first, last):
        return any(begun <= first and last <= ended for begun, ended in self.without)

    def faults(self, stored, healed):
        read = self.read + [(self.sent.get(offset, 0), at) for offset, at in self.fetched]
        faults = [f"read at {at}" for sent, at in read if self.is_without(sent, at)]
        for number, (sent, answered, is_stored) in self.written.items():
            if is_stored and self.is_without(sent, answered):
                faults.append(f"wrote {number} without the right")
            if stored.count(number) not in {True: [1], False: [0], None: [0, 1]}[is_stored]:
                faults.append(f"{number} is stored {stored.count(number)} times")
        if not any(sent > healed for sent, _ in self.read):
            faults.append("reads nothing in the end")
        if not any(sent > healed and is_stored for sent, _, is_stored in self.written.values()):
            faults.append("writes nothing in the end")
        return faults


def faults_of(seed):
    with keyed(seed, nodes=3, shards=1 + seed % 2) as cluster:
        world = cluster.world
        cluster.topics("news", "notes", partitions=1)
        cluster.enforce(ACLS)
        history = History(world, seed)
        writers = [cluster.start("admin", history.tell), cluster.start("ann", history.write)]
        cluster.start("ann", history.listen)
        cluster.start("ann", history.fetch_by_id)
        administrator = cluster.start("admin", history.administer)
        cluster.sleep(0.5)
        world._adversary = world._new_adversary(FAULTS)
        cluster.finish(administrator, timeout=1_000)
        world.heal()
        healed = world.now
        cluster.sleep(12)
        history.is_over = True
        for writer in writers:
            cluster.finish(writer)
        stored = cluster.run("admin", lambda engine: engine.history("notes", 10_000))
        assert all(set(ACLS) <= set(shard.table.acls.rules) for shard in cluster.shards)
        return history.faults([message.payload for message in stored], healed)


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(3))
def test_a_user_reads_and_writes_only_while_it_has_the_right(seed):
    assert faults_of(seed) == []


def a_gate_remembers_withdrawn_rights(patch):
    class Kept(set):
        def clear(self):
            pass

    begin = Authorization.__init__

    def keeping(authorization, *arguments):
        begin(authorization, *arguments)
        authorization._allowed = Kept()

    patch.setattr(Authorization, "__init__", keeping)


@pytest.mark.mistakes
def test_a_gate_that_remembers_withdrawn_rights_is_found():
    find(
        a_gate_remembers_withdrawn_rights,
        lambda seed: any(fault.startswith("read at") for fault in faults_of(seed)),
        seeds=30,
    )
