"""An engine that keeps messages in lists and implements only what the commands call."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from aegis_cluster import (
    BatchReceipt,
    GroupDescription,
    GroupListing,
    Message,
    Offset,
    PartitionOffsets,
    ReceivedMessage,
    TopicConfig,
    TopicDescription,
)
from aegis_cluster.client.message import to_ms
from aegis_cluster.errors import TopicExists, TopicNotFound

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import SubscribeConfig

TIME = datetime(2026, 1, 31, 12, tzinfo=UTC)


class FakeEngine:
    """An engine whose topics have two partitions; a key's first letter chooses the partition."""

    request_timeout = 30.0
    session = None
    cluster = SimpleNamespace(metadata=SimpleNamespace(has_acls=False))

    def __init__(self) -> None:
        self.topics: dict[str, list[list[ReceivedMessage]]] = {}
        self.configs: dict[str, TopicConfig] = {}
        self.committed: dict[int, int] = {}
        """The committed positions of every group, by partition."""
        self.groups: list[GroupListing] = []
        self.chunks: list[int] = []
        self.fail_at: int | None = None
        """The number of the chunk whose publication fails, counted from 0."""
        self.failure: BaseException = TopicNotFound("it is gone")

    async def __aenter__(self) -> FakeEngine:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    def messages(self, topic: str) -> list[ReceivedMessage]:
        return [message for partition in self.topics[topic] for message in partition]

    async def create_topic(
        self, name: str, config: TopicConfig | None = None, *, exist_ok: bool
    ) -> None:
        config = config or TopicConfig()
        config.settings()
        if name in self.topics and not exist_ok:
            raise TopicExists(f"topic {name} exists")
        self.topics.setdefault(name, [[], []])
        self.configs[name] = config

    async def describe_topic(self, name: str) -> TopicDescription:
        settings = self.configs.get(name, TopicConfig()).settings()
        return TopicDescription(name, len(self._topic(name)), 1, settings, {})

    async def alter_topic(self, name: str, config: TopicConfig) -> None:
        self._topic(name)
        config._changed_settings()
        self.configs[name] = config

    def deadline(self, _timeout: None) -> float:
        return self.request_timeout

    async def count_delayed(self, *_: object) -> int:
        return 0

    async def delete_topic(self, name: str) -> None:
        self._topic(name)
        del self.topics[name]

    async def list_groups(self) -> list[GroupListing]:
        return self.groups

    async def describe_groups(self, *_: object) -> list[GroupDescription]:
        return [await self.group(listed.name).describe() for listed in self.groups]

    async def list_subscriptions(self, **_: object) -> list[object]:
        return []

    def group(self, name: str) -> Any:
        async def describe() -> GroupDescription:
            return GroupDescription(name, "empty", 1, "node-1", (), {})

        return SimpleNamespace(describe=describe)

    async def list_topics(self) -> list[str]:
        return sorted(self.topics)

    def _topic(self, name: str) -> list[list[ReceivedMessage]]:
        if name not in self.topics:
            raise TopicNotFound(f"there is no topic {name}")
        return self.topics[name]

    async def publish_many(self, topic: str, messages: Iterable[Message]) -> list[BatchReceipt]:
        partitions = self._topic(topic)
        if self.fail_at == len(self.chunks):
            raise self.failure
        receipts = []
        count = 0
        for given in messages:
            message = given if isinstance(given, Message) else Message(payload=given)
            count += 1
            number = ord(str(message.key)[0]) % 2 if message.key else 0
            partition = partitions[number]
            receipts.append(BatchReceipt(number, len(partition), 1))
            partition.append(
                ReceivedMessage(
                    message.key, message.payload, message.headers, TIME, topic, number,
                    len(partition),
                )
            )  # fmt: skip
        self.chunks.append(count)
        return receipts

    async def offsets(self, topic: str) -> dict[int, PartitionOffsets]:
        return {
            number: PartitionOffsets(0, len(partition), len(partition))
            for number, partition in enumerate(self._topic(topic))
        }

    def subscribe(self, topic: str, config: SubscribeConfig) -> FakeSubscriber:
        subscriber = FakeSubscriber(self._topic(topic), config.start)
        if config.group_id is not None:
            subscriber.positions |= self.committed
        return subscriber


def _first_since(partition: list[ReceivedMessage], start: Offset) -> int | None:
    times = [to_ms(message.timestamp or TIME) for message in partition]
    return next((n for n, time in enumerate(times) if time >= (start.time_ms or 0)), None)


class FakeSubscriber:
    def __init__(self, partitions: list[list[ReceivedMessage]], start: Offset) -> None:
        self._partitions = partitions
        self.positions = {
            number: start.resolve(
                log_start=0, high_watermark=len(partition), at_time=_first_since(partition, start)
            )
            for number, partition in enumerate(partitions)
        }

    async def __aenter__(self) -> FakeSubscriber:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def lag(self, timeout: float) -> dict[int, int]:
        return {n: len(self._partitions[n]) - at for n, at in self.positions.items()}

    async def poll(self, max_records: int, timeout: float) -> list[ReceivedMessage]:
        for number, partition in enumerate(self._partitions):
            position = self.positions[number]
            found = partition[position : position + max_records]
            if found:
                self.positions[number] = position + len(found)
                return found
        return []


def status(*topics: str) -> dict[str, Any]:
    """Return a status in the form that `cluster_status` returns."""
    partition = {
        "partition": 0,
        "leader": "node-1",
        "replicas": ["node-1", "node-2", "node-3"],
        "in_sync": ["node-1", "node-2"],
        "log_start": 0,
        "high_watermark": 42,
        "bytes": 1536,
    }
    nodes = [
        {"name": f"node-{n}", "endpoint": f"tcp://127.0.0.1:7{n}01", "alive": n < 3, "shards": [{}]}
        for n in (1, 2, 3)
    ]
    return {
        "controller": "node-2",
        "nodes": nodes,
        "topics": [
            {"name": name, "partitions": [partition], "internal": name.startswith("__")}
            for name in topics
        ],
    }
