"""Tiered topics under the faults of nodes and of their object store."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.broker.tiering import cache, cleanup, planning, writers
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import Corruption, OffsetOutOfRange, TopicNotFound
from aegis_cluster.storage.objects import log_objects
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import Plan, draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.object_store import SimulatedStore, StoreFaults
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import patiently
from chaos.tiering_watch import TieringWatch, listed_names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import ReceivedMessage, StreamingEngine
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import SimulatedNode

KEPT: Final = "history"
EXPIRING: Final = "recent"
DELETED: Final = "passing"
TINY_OBJECTS: Final = (
    (planning, "OBJECT_BYTES", 2_000),
    (planning, "PAGE_OBJECTS", 2),
    (log_objects, "BLOCK_BYTES", 600),
    (cache, "REMOTE_CACHE_BYTES", 40_000),
    (writers, "PAUSE_MS", 300),
    (cleanup, "PAUSES", Backoff(1, 4, jitter=0)),
)
"""With these, a few seconds of writes fill both levels of pages, and the cache."""
STORE_FAULTS: Final = (
    StoreFaults(),
    StoreFaults(stalls=0.03),
    StoreFaults(refusals=0.1, lost_replies=0.1),
    StoreFaults(late=0.15, cut_writes=0.05),
    StoreFaults(0.02, 0.03, 0.03, 0.03, 0.03),
)


class Aborts(Exception):
    """Ends a transaction on purpose."""


def leaders(nodes: Iterable[SimulatedNode], *topics: str) -> list[Partition]:
    replicas = (partition for node in nodes for _, partition in node.partitions())
    return [each for each in replicas if each.is_ready_leader and each.name.topic in topics]


def _time_ms(message: ReceivedMessage) -> int:
    assert message.timestamp is not None
    return round(message.timestamp.timestamp() * 1_000)


class Tiering(Workload):
    """One topic keeps everything, one expires, and one is deleted again and again."""

    knobs: tuple[tuple[Any, str, Any], ...] = TINY_OBJECTS
    fault_every_us = 3 * SECOND
    needs_right_clocks = True
    store: SimulatedStore
    nodes: list[SimulatedNode]

    async def prepare(self, engine: StreamingEngine) -> None:
        self._numbers = itertools.count()
        self._acknowledged: set[int] = set()
        self._aborted: set[int] = set()
        self._seen: dict[tuple[str, int, int], int] = {}
        local: dict[str, Any] = self.rng.choice(
            ({"local_retention": "1s"}, {"local_retention_bytes": "5KB"})
        )
        await engine.create_topic(KEPT, partitions=2, retention="unlimited", **local)
        await engine.create_topic(EXPIRING, retention="6s", **local)

    def begin(self) -> None:
        self.store.faults = self.rng.choice(STORE_FAULTS)
        self.keep("writer-plain", self._publish)
        for number in range(2):
            self.keep(f"writer-{number}", partial(self._transact, number=number))
        self.keep("writer-topics", self._delete_topics)
        self.keep("writer-settings", self._disturb_store)
        self.keep("reader", self._replay)

    def _payload(self) -> list[Any]:
        return [next(self._numbers), "x" * self.rng.randrange(300)]

    async def _publish(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            payload = self._payload()
            await engine.publish(KEPT, payload, timeout=3)
            self._acknowledged.add(payload[0])
            await engine.publish(EXPIRING, self._payload(), timeout=3)
            await asyncio.sleep(self.rng.random() / 20)

    async def _transact(self, engine: StreamingEngine, number: int) -> None:
        async with engine.producer(transactional_id=f"t{number}", transaction_timeout=2) as writer:
            while not self.have_faults_ended:
                payloads = [self._payload() for _ in range(self.rng.randint(1, 4))]
                aborts = self.rng.random() < 0.4
                if aborts:
                    self._aborted.update(payload[0] for payload in payloads)
                with contextlib.suppress(Aborts):
                    async with writer.transaction() as transaction:
                        for payload in payloads:
                            await (await transaction.send(KEPT, payload))
                            await asyncio.sleep(self.rng.random() / 10)
                        if aborts:
                            raise Aborts
                    self._acknowledged.update(payload[0] for payload in payloads)

    async def _delete_topics(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await engine.create_topic(DELETED, local_retention="1s", exist_ok=True)
            for _ in range(10):
                await engine.publish(DELETED, "x" * 600, timeout=3)
                await asyncio.sleep(self.rng.random() / 3)
            await engine.delete_topic(DELETED)

    async def _disturb_store(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() * 3)
            self.store.is_down = self.rng.random() < 0.15
            state: Literal["on", "off"] = "off" if self.rng.random() < 0.15 else "on"
            await engine.alter_topic(self.rng.choice((KEPT, EXPIRING)), remote_storage=state)

    async def _replay(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() * 2)
            with contextlib.suppress(TimeoutError, OffsetOutOfRange):
                async with asyncio.timeout(3):
                    await self._read(engine, self.rng.choice((KEPT, EXPIRING)))

    async def _read(self, engine: StreamingEngine, topic: str) -> list[ReceivedMessage]:
        read: list[ReceivedMessage] = []
        try:
            async with engine.subscribe(topic, start="earliest") as reader:
                while any((await reader.lag()).values()):
                    for message in await reader.poll(timeout=0.2):
                        self._check_message(topic, message, read)
                        read.append(message)
        except Corruption as error:
            if "object" in error.details:  # the faults may damage a disk, but never an object
                self.report_violation(f"unreadable: {error}")
                return read
            raise
        return read

    def _check_message(
        self, topic: str, message: ReceivedMessage, earlier: list[ReceivedMessage]
    ) -> None:
        number = message.payload[0]
        if number in self._aborted:
            self.report_violation(f"the aborted record {number} was read")
        if self._seen.setdefault((topic, message.partition, message.offset), number) != number:
            self.report_violation(f"offset {message.offset} of {topic} has changed")
        if topic == EXPIRING and earlier and message.offset != earlier[-1].offset + 1:
            self.report_violation(f"{topic} has a gap before offset {message.offset}")

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not any(n.startswith("writer") for n in self.running_programs))
        self.store.faults = StoreFaults()
        self.store.is_down = False
        for topic in (KEPT, EXPIRING):
            await patiently(partial(engine.alter_topic, topic, remote_storage="on"))
        await patiently(lambda: self._delete_last_topic(engine))
        await patiently(lambda: engine.alter_topic(KEPT, local_retention="1s"))
        await self.until(self._is_all_remote)
        read = await patiently(lambda: self._read(engine, KEPT))
        counts = Counter(message.payload[0] for message in read)
        if lost := self._acknowledged - counts.keys():
            self.report_violation(f"{len(lost)} acknowledged records are lost, such as {min(lost)}")
        if repeated := [number for number, count in counts.items() if count > 1]:
            self.report_violation(f"record {repeated[0]} is there twice")
        for message in self.rng.sample(read, min(5, len(read))):
            await self._check_time(engine, message, read)
        await self._check_objects()
        self._check_frames()
        await self._check_disks()
        self.counts |= {"records": len(read), "objects": len(self.store.files)}

    async def _delete_last_topic(self, engine: StreamingEngine) -> None:
        with contextlib.suppress(TopicNotFound):
            await engine.delete_topic(DELETED)

    def _is_all_remote(self) -> bool:
        partitions = leaders(self.nodes, KEPT, EXPIRING)
        return len(partitions) == 3 and all(
            each.high_watermark
            == (each.local_start_offset if each.name.topic == KEPT else each.log_start_offset)
            for each in partitions
        )

    async def _check_time(
        self, engine: StreamingEngine, message: ReceivedMessage, read: list[ReceivedMessage]
    ) -> None:
        time_ms = _time_ms(message)
        found = await patiently(
            lambda: list_offsets(engine.cluster, KEPT, engine.deadline(10), time_ms=time_ms)
        )
        offset = found[message.partition].at_time
        same = [each for each in read if each.partition == message.partition]
        first = next(each for each in same if _time_ms(each) >= time_ms)
        if offset is None or offset > first.offset:  # an aborted record may match before it
            self.report_violation(f"a search for the time of {first.offset} has found {offset}")

    async def _check_disks(self) -> None:
        """Each replica keeps at most the segment with the last records."""

        def stale_segments() -> int:
            replicas = (each for node in self.nodes for _, each in node.partitions())
            return sum(
                following.header.before.offset < each.high_watermark
                for each in replicas
                if each.name.topic == KEPT and each.integrity.is_usable
                for following in each.log.segments[1:]
            )

        for _ in range(100):
            if not stale_segments():
                return
            await asyncio.sleep(0.2)
        self.report_violation(f"replicas keep {stale_segments()} segments that are uploaded")

    def _check_frames(self) -> None:
        """A backup needs every frame, also those without records."""
        for leader in leaders(self.nodes, KEPT):
            objects = leader.state.remote.objects
            if any(one.end != other.begin for one, other in itertools.pairwise(objects)):
                self.report_violation(f"frames are missing between the objects of {leader.name}")
            for replica in filter(None, (node.partition(leader.log_id) for node in self.nodes)):
                if objects and replica.log.begin > objects[-1].end:
                    self.report_violation(f"frames of {leader.name} are gone before their upload")

    async def _check_objects(self) -> None:
        await self.until(lambda: not self.store.late_changes)
        for _ in range(150):
            partitions = leaders(self.nodes, KEPT, EXPIRING)
            objects = (stored for each in partitions for stored in each.state.remote.objects)
            needed = set(listed_names(self.store, objects))
            expired = [each.state.remote.objects for each in leaders(self.nodes, EXPIRING)]
            if len(partitions) == 3 and not any(expired) and needed == self.store.files.keys():
                break
            await asyncio.sleep(0.2)
        if leaked := sorted(self.store.files.keys() - needed):
            self.report_violation(f"{len(leaked)} objects are leaked, such as {leaked[0]}")
        if missing := sorted(needed - self.store.files.keys()):
            self.report_violation(f"the object {missing[0]} is missing")
        if any(expired):
            self.report_violation("expired objects are still listed")


class TieringSimulation(Simulation):
    workload_kinds = {"tiering": Tiering}  # noqa: RUF012 - as in the base class

    def __init__(self, seed: int, plan: Plan) -> None:
        super().__init__(seed, plan)
        workload = self.workloads["tiering"]
        assert isinstance(workload, Tiering)
        workload.store = SimulatedStore(self.scheduler, random.Random(f"store {self.seed}"))
        workload.nodes = self.nodes
        for node in self.nodes:
            node.remote_storage = workload.store
        watch = TieringWatch(workload.store, workload.report_violation, self._is_lasting)
        workload.knobs = (*TINY_OBJECTS, *watch.knobs())

    def _is_lasting(self, log_id: Any) -> bool:
        replicas = filter(None, (node.partition(log_id) for node in self.nodes))
        return any(replica.name.topic in (KEPT, EXPIRING) for replica in replicas)


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    rng = random.Random(f"tiering {seed}")
    plan = draw_plan(rng)
    while plan.nodes > 4 or plan.shards > 2:
        plan = draw_plan(rng)
    plan.workloads = ("tiering",)
    plan.producers = plan.readers = plan.partitions = 1
    plan.safety_us = 12 * SECOND
    plan.heal_us = 60 * SECOND
    plan.fault_every_us = rng.choice((700, 1_500, 3_000)) * MS
    plan.write_every_us = 2 * SECOND
    plan.lease_us = plan.down_after_heal = plan.pause_from_us = plan.pause_to_us = 0
    return TieringSimulation(seed, plan).run()
