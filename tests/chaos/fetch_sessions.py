"""A simulated run for fetch sessions: readers of every kind, while fetches and replies get lost.

Transactions write to a topic, and some are aborted. Each reader seeks and pauses at random. It has
to get exactly the committed message that follows its position, and to reach the end once the faults
are over, without a seek that would wake it.
"""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_left
from contextlib import closing, suppress

from aegis_cluster import StreamingEngine, limits
from aegis_cluster.client.connection.link import Link
from aegis_cluster.client.read import sessions
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.records import (
    FetchPartition,
    FetchRequest,
    FetchTopic,
    ForgottenTopic,
)
from aegis_cluster.testing import simulated
from aegis_cluster.testing.load.clients import keys_for
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.protocol import Api
from chaos.gateways.kafka.requests.conversation import Interrupted, PipelinedConnection

TOPIC = "t"
PARTITIONS = range(6)
KEYS = keys_for(len(PARTITIONS))
STORM_S = 4.0
CALM_S = 20.0
LAST = b"last"


class Run:
    def __init__(self, seed, patch):
        self.rng = random.Random(seed)
        self.is_stormy = False
        self.problems = []
        self._seed = seed
        self._committed, self._aborted = set(), set()
        patch.setattr(sessions, "REQUEST_PARTS_MAX", self.rng.choice((2, 1_024)))
        patch.setattr(limits, "FETCH_ITEMS_IDLE_MAX", self.rng.choice((8, 1_000)))
        patch.setattr(limits, "KAFKA_FETCH_PARTITIONS_MAX", self.rng.choice((50, 1_000, 1_000)))
        patch.setattr(Link, "send", self._unreliable(Link.send))

    def play(self):
        """Return what has gone wrong."""
        faults = {"kill": 2, "cut_leader": 1, "kill_gateway": 1} if self._seed % 3 == 2 else None
        with simulated(self._seed, shards=1 + self._seed % 2, faults=faults) as self.world:
            self.world.run(self._main())
        return self.problems

    def _unreliable(self, send):
        def again(link, api, fields):
            with suppress(AegisError):
                send(link, api, fields, deadline=link._loop.time() + 4, done=lambda _: None)

        def unreliable(link, api, fields, parts=(), *, deadline, done):
            chance = self.rng.uniform(0.0 if self.is_stormy else 0.1, 1.0)
            chance = chance if api is Api.FETCH else 1.0
            later, then = link._loop.call_later, done
            if chance < 0.002:
                return link.new_number()
            if chance < 0.004:
                then = lambda _: None  # noqa: E731
            elif chance < 0.1:
                later(self.rng.random(), again, link, api, fields)
            elif chance < 0.7:
                then = lambda reply: later(self.rng.random() / 10, done, reply)  # noqa: E731
            return send(link, api, fields, parts, deadline=deadline, done=then)

        return unreliable

    async def _main(self):
        async with StreamingEngine.connect(self.world.bootstrap, request_timeout=120) as engine:
            await engine.create_topic(TOPIC, partitions=len(PARTITIONS))
            readers = [Ours(self), *(Kafkas(self, kind) for kind in Kafkas.KINDS)]
            tasks = [self.world.program(reader.name).start(reader.read()) for reader in readers]
            self.is_stormy = True
            passing = asyncio.create_task(self._pass(engine))
            await self._write(engine)
            self.is_stormy = False
            self.world.heal()
            await passing
            await asyncio.sleep(1)
            for partition in PARTITIONS:
                await engine.publish(TOPIC, LAST, key=KEYS[partition])
            until = self.world.now + CALM_S
            while self.world.now < until and not all(reader.is_done for reader in readers):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            stored = await self._stored(engine)
        for reader, task in zip(readers, tasks, strict=True):
            self.problems += [f"{reader.name}: {problem}" for problem in reader.check(stored)]
            if task.done():
                self.problems.append(f"{reader.name} has ended: {task.exception()!r}")
        for node in self.world.nodes:
            self.problems += [failure for gateway in node.gateways for failure in gateway.failures]

    async def _write(self, engine):
        until, number = self.world.now + STORM_S, 0
        while self.world.now < until:
            with suppress(AegisError):
                async with engine.producer(transactional_id="writer") as producer:
                    while self.world.now < until:
                        number += 1
                        await self._transaction(producer, number)

    async def _transaction(self, producer, number):
        is_aborted = self.rng.random() < 0.3
        values = [b"%d %d" % (number, count) for count in range(self.rng.randint(1, 3))]
        if is_aborted:
            self._aborted.update(values)
        with suppress(InterruptedError):
            async with producer.transaction() as transaction:
                for value in values:
                    await transaction.send(TOPIC, value, key=self.rng.choice(KEYS))
                await asyncio.sleep(self.rng.random() / 20)
                if is_aborted:
                    raise InterruptedError
            self._committed.update(values)
        await asyncio.sleep(self.rng.random() / 3)

    async def _pass(self, engine):
        """Another topic comes and goes, which our reader reads in the same sessions."""
        with suppress(AegisError):
            await engine.create_topic(f"{TOPIC}-passing", partitions=3)
            await engine.publish(f"{TOPIC}-passing", b"passing")
            await asyncio.sleep(STORM_S / 2)
            await engine.delete_topic(f"{TOPIC}-passing")

    async def _stored(self, engine):
        stored, left = {partition: {} for partition in PARTITIONS}, set(PARTITIONS)
        async with engine.subscribe(TOPIC, start="earliest") as messages:
            while left and (some := await messages.poll(timeout=CALM_S)):
                for message in some:
                    stored[message.partition][message.offset] = message.payload
                    left -= {message.partition} if message.payload == LAST else set()
        values = {value for partition in stored.values() for value in partition.values()}
        if left or self._committed - values or self._aborted & values:
            self.problems.append("A new reader does not get just what was committed.")
        return stored


class Reader:
    """seen: the position of each partition before each message, and the message."""

    def __init__(self, run, name):
        self.run, self.rng, self.name = run, run.rng, name
        self.positions = dict.fromkeys(PARTITIONS, 0)
        self.paused = set()
        self.seen = []
        self._ended = set()

    @property
    def is_done(self):
        return len(self._ended) == len(PARTITIONS)

    def got(self, partition, offset, value):
        self.seen.append((partition, self.positions[partition], offset, value))
        self.positions[partition] = offset + 1
        if value == LAST:
            self._ended.add(partition)

    def stir(self):
        """Seek or pause now and then. Returns the partition that has got another position."""
        partition, chance = self.rng.choice(PARTITIONS), self.rng.random()
        if not self.run.is_stormy:
            self.paused.clear()
        elif chance < 0.1:
            self.paused ^= {partition}
        elif chance < 0.6:
            self.positions[partition] = max(0, self.positions[partition] - self.rng.randrange(8))
            return partition
        return None

    def check(self, stored):
        for partition, position, offset, value in self.seen:
            offsets = list(stored[partition])
            right = offsets[bisect_left(offsets, position) :][:1]
            if [offset] != right or stored[partition][offset] != value:
                yield f"got {offset} of {partition} at position {position}, not {right}"
        if not self.is_done:
            yield f"has not reached the end of {sorted({*PARTITIONS} - self._ended)}"


class Ours(Reader):
    def __init__(self, run):
        super().__init__(run, "ours")

    async def read(self):
        async with (
            StreamingEngine.connect(self.run.world.bootstrap, request_timeout=120) as engine,
            engine.subscribe([TOPIC, f"{TOPIC}-*"], start="earliest") as messages,
        ):
            while True:
                for message in await messages.poll(2, timeout=self.rng.random() / 10):
                    if message.topic == TOPIC:
                        self.got(message.partition, message.offset, message.payload)
                before = set(self.paused)
                if (moved := self.stir()) is not None:
                    await messages.seek(TopicPartition(TOPIC, moved), self.positions[moved])
                for partition in sorted(before ^ self.paused):
                    change = messages.resume if partition in before else messages.pause
                    change([TopicPartition(TOPIC, partition)])


class Kafkas(Reader):
    """Reads from all gateways, and tries the next one for a partition that has an error."""

    KINDS = ("sessions", "librdkafka", "plain")

    def __init__(self, run, kind):
        super().__init__(run, kind)
        self._homes = dict.fromkeys(PARTITIONS, 0)
        self._servers = run.world.kafka.split(",")

    async def read(self):
        await asyncio.gather(*map(self._read_at, range(len(self._servers))))

    async def _read_at(self, home):
        host, _, port = self._servers[home].rpartition(":")
        while True:
            with suppress(OSError, EOFError, Interrupted):
                reader, writer = await asyncio.open_connection(host, int(port))
                with closing(writer):
                    await self._fetch_over(PipelinedConnection(reader, writer, {}), home)
            await asyncio.sleep(0.2)

    async def _fetch_over(self, line, home):
        await line.ask("versions", ApiVersionsRequest(self.name, "1"))
        session, epoch, reported, turn = 0, 0, {}, 0
        limits_in_bytes = self.rng.choice((1, 1, 300, 10_000)), self.rng.choice((1, 400, 2**20))
        while True:
            self.stir()
            mine = [p for p in PARTITIONS if self._homes[p] == home and p not in self.paused]
            if not mine:
                await asyncio.sleep(0.1)
                continue
            turn = (turn + 1) % len(mine)
            asked = {p: self.positions[p] for p in mine[turn:] + mine[:turn]}
            request = FetchRequest(-1, 500, *limits_in_bytes, isolation_level=1)
            if self.name == "sessions":
                request.session_id, request.session_epoch = session, epoch
            reported = reported if epoch else {}
            request.topics = [FetchTopic(TOPIC, _rows(asked, reported))]
            request.forgotten_topics_data = [
                ForgottenTopic(TOPIC, partitions=[*{*reported} - {*asked}])
            ]
            line.send(request, 12)
            response = await line.receive_any()
            session, reported = response.session_id, asked
            epoch = epoch + 1 if session else 0
            if response.error_code not in (0, ErrorCode.FETCH_SESSION_ID_NOT_FOUND):
                self.run.problems.append(f"{self.name}: error {response.error_code}")
            rows = [row for topic in response.responses for row in topic.partitions]
            self._check_rows(request, asked, [row.partition_index for row in rows])
            for row in rows:
                self._take(row, asked[row.partition_index], home)
            if self.rng.random() < 0.3 or any(row.error_code for row in rows):
                await asyncio.sleep(self.rng.random() / 5)

    def _check_rows(self, request, asked, answered):
        is_full = self.name == "plain" or request.session_epoch == 0
        if answered != list(asked) if is_full else len({*answered} & {*asked}) < len(answered):
            self.run.problems.append(f"{self.name}: rows {answered} for {list(asked)}")

    def _take(self, row, offset, home):
        partition = row.partition_index
        if row.error_code:
            self._homes[partition] = (home + 1) % len(self._servers)
        if row.error_code or self.positions[partition] != offset:
            return
        data, hidden = memoryview(row.records), set()
        aborted = list(row.aborted_transactions)
        while data:
            header = batch_header(data)
            last = header.base_offset + header.last_offset_delta
            while aborted and aborted[0].first_offset <= last:
                hidden.add(aborted.pop(0).producer_id)
            if header.is_control:
                hidden.discard(header.producer_id)
            elif header.producer_id not in hidden:
                for record in decode_batch(data[: header.size]):
                    if record.offset >= offset:
                        self.got(partition, record.offset, bytes(record.value))
            data = data[header.size :]
        if row.records:
            self.positions[partition] = last + 1


def _rows(asked, reported):
    return [
        FetchPartition(partition, fetch_offset=offset, partition_max_bytes=1_000)
        for partition, offset in asked.items()
        if reported.get(partition) != offset
    ]
