"""Creates and deletes a topic again and again during a simulation.

The idea: one client creates a topic, writes to it, reads it, deletes it, and creates it again under
the same name. So replicas are removed while nodes fail, logs are read, snapshots are made and
members change; and late messages for the old topic reach the new one.

The rule it protects: a new topic is empty and then holds all acknowledged records. A deleted one
disappears, from every disk too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import EPOCH, Message
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.load.clients import Client, keys_for

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import LogId

SHORT_LIVED_TOPIC: Final = "passing"
"""The topic's name."""
PARTITIONS: Final = 2
WRITES: Final = (0, 1, 6)
"""The numbers of writes to choose from, for each partition of each topic."""
CALL_S: Final = 60.0
"""The timeout of calls, longer than any fault lasts."""
KEYS: Final = keys_for(PARTITIONS)


class ShortLivedTopic(Client):
    """The client of the short-lived (passing) topic. Each violation adds to `problems`.

    deleted: this set gets the logs of each deleted topic. The `topic` argument is kept up to date,
        and has no partitions while the topic does not exist.
    """

    def __init__(self, *, deleted: set[LogId], **rest: Any) -> None:
        self.problems: list[str] = []
        self.made = 0
        """The number of topics created so far."""
        self.stopping = False
        self.has_stopped = False
        self._deleted = deleted
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        """Create and delete topics. The last one stays, so that its replicas are compared at the
        end."""
        while True:
            await self._make(engine)
            numbers = range(PARTITIONS)
            written = await asyncio.gather(*(self._write(engine, number) for number in numbers))
            await self._read(engine, written)
            if self.stopping:
                self.has_stopped = True
                return
            await asyncio.sleep(self._rng.random() * 0.3)
            await self._delete(engine)

    # ---- the topic

    async def _make(self, engine: StreamingEngine) -> None:
        self.made += 1
        config = TopicConfig(partitions=PARTITIONS, retention="unlimited")
        try:
            await engine.create_topic(SHORT_LIVED_TOPIC, config, exist_ok=True, timeout=CALL_S)
            await engine.cluster.refresh([SHORT_LIVED_TOPIC], engine.deadline(CALL_S))
        except AegisError as error:
            self.problems.append(f"topic {self.made} could not be made: {error}")
            raise
        self._topic.take(engine.cluster.metadata)
        if self._deleted.intersection(self._topic.log_ids):
            self.problems.append(f"topic {self.made} has partitions of one that was deleted")

    async def _delete(self, engine: StreamingEngine) -> None:
        self._deleted.update(self._topic.log_ids)
        self._topic.log_ids = []
        self._topic.replicas = []
        try:
            await engine.delete_topic(SHORT_LIVED_TOPIC, timeout=CALL_S)
        except AegisError as error:
            self.problems.append(f"topic {self.made} could not be deleted: {error}")
            raise

    # ---- its records

    async def _write(self, engine: StreamingEngine, partition: int) -> list[bytes]:
        """Write some records; return the acknowledged ones."""
        key = KEYS[partition]
        acknowledged = []
        for number in range(self._rng.choice(WRITES)):
            value = b"%d.%d.%d" % (self.made, partition, number)
            try:
                await engine.publish(
                    SHORT_LIVED_TOPIC, Message(key=key, payload=value), timeout=CALL_S
                )
            except AegisError:
                continue
            acknowledged.append(value)
        return acknowledged

    async def _read(self, engine: StreamingEngine, written: Sequence[Sequence[bytes]]) -> None:
        read: list[list[bytes]] = [[] for _ in written]
        try:
            for message in await engine.history_after(SHORT_LIVED_TOPIC, EPOCH, timeout=CALL_S):
                read[message.partition].append(message.payload)
        except AegisError as error:
            self.problems.append(f"topic {self.made} cannot be read: {error}")
            return
        for partition, (values, there) in enumerate(zip(written, read, strict=True)):
            self.problems += wrong_records(self.made, partition, values, there)


def wrong_records(
    generation: int, partition: int, written: Sequence[bytes], read: Sequence[bytes]
) -> list[str]:
    """Check that a topic has all acknowledged records in order, and none of an earlier topic."""
    prefix = b"%d.%d." % (generation, partition)
    problems = [
        f"topic {generation} holds {value!r} in partition {partition}"
        for value in read
        if not value.startswith(prefix)
    ]
    problems += [
        f"topic {generation} has lost {value!r} from partition {partition}"
        for value in written
        if value not in read
    ]
    first = [value for index, value in enumerate(read) if value not in read[:index]]
    if not problems and first != sorted(first, key=lambda value: int(value.split(b".")[2])):
        problems.append(f"partition {partition} of topic {generation} is out of order: {first}")
    return problems
