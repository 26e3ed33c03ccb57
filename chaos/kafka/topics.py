"""The steps that all sessions take on topics: create, configure, write, read, look up."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aiokafka.record.memory_records import MemoryRecords

from aegis_cluster.kafka.messages import records as wire
from aegis_cluster.kafka.messages import topics as admin
from aegis_cluster.kafka.messages.cluster import MetadataRequest, MetadataRequestTopic
from chaos.kafka.answers import code_name, plain

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from chaos.kafka.pair import Broker, Pair

TIMEOUT_MS: Final = 60_000
EARLIEST, LATEST, NEWEST_TIME = -2, -1, -3
TOPIC: Final = 2
"""The type of resource."""
OPERATIONS: Final = ("set", "delete", "append", "subtract")
_SET_FOR_TOPIC: Final = 1
"""The source of a config."""
_APPEND_TIME: Final = 1
_FETCHES_MAX: Final = 1_000


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def create(pair: Pair, topic: str, partitions: int, configs: Mapping[str, str | None]) -> bool:
    """Create a topic, and return whether it is there."""
    listed = [admin.CreatableTopicConfig(*config) for config in configs.items()]
    wanted = admin.CreatableTopic(topic, partitions, -1, (), listed)
    request = admin.CreateTopicsRequest([wanted], TIMEOUT_MS)
    version = pair.version(admin.CreateTopicsRequest, 4)
    answer = pair.change(
        f"create {topic:.60} with {partitions} partitions and {dict(configs)}",
        lambda broker: plain(broker.ask(request, version).topics[0], "topic_id", "configs"),
    )
    if is_created := answer["error_code"] == "NONE":
        describe(pair, topic, until=lambda answer: answer["partitions"])
    return bool(is_created)


def describe(pair: Pair, topic: str, until: Callable[[Any], object] = lambda _: True) -> None:
    request = MetadataRequest([MetadataRequestTopic(name=topic)], allow_auto_topic_creation=False)
    version = pair.version(MetadataRequest, 4)

    def metadata(broker: Broker) -> Any:
        answer = plain(broker.ask(request, version).topics[0], "topic_id", "leader_epoch")
        answer["partitions"].sort(key=lambda partition: partition["partition_index"])
        return answer

    pair.read(f"metadata of {topic:.60}", metadata, until)


def describe_configs(pair: Pair, topic: str) -> None:
    """Compare the values that were set; of the others, only the names."""
    request = admin.DescribeConfigsRequest([admin.DescribeConfigsResource(TOPIC, topic, None)])
    version = pair.version(admin.DescribeConfigsRequest)

    def described(broker: Broker) -> Any:
        (result,) = broker.ask(request, version).results
        return {"error_code": code_name(result.error_code)} | {
            config.name: config.value if config.config_source == _SET_FOR_TOPIC else "default"
            for config in result.configs
        }

    pair.read("describe configs", described)


def alter(pair: Pair, topic: str, name: str, value: str, operation: str = "set") -> None:
    """Change one config by one of the `OPERATIONS`."""
    text = None if operation == "delete" else value
    config = admin.IncrementalAlterableConfig(name, OPERATIONS.index(operation), text)
    resource = admin.IncrementalAlterConfigsResource(TOPIC, topic, [config])
    request = admin.IncrementalAlterConfigsRequest([resource])
    version = pair.version(admin.IncrementalAlterConfigsRequest)
    pair.change(
        f"{operation} {name} {text!r:.40}",
        lambda broker: plain(broker.ask(request, version).responses[0]),
    )
    describe_configs(pair, topic)


def produce(
    broker: Broker,
    topic: str,
    partition: int,
    batch: bytes,
    version: int,
    transactional_id: str | None = None,
) -> Any:
    """Write a batch, and return the answer."""
    data = [wire.TopicProduceData(topic, [wire.PartitionProduceData(partition, memoryview(batch))])]
    response = broker.ask(wire.ProduceRequest(transactional_id, -1, TIMEOUT_MS, data), version)
    (result,) = response.responses[0].partition_responses
    if result.error_code:
        return {"error_code": code_name(result.error_code)}
    return {
        "error_code": "NONE",
        "base_offset": result.base_offset,
        "has_append_time": result.log_append_time_ms >= 0,
    }


def consume(
    broker: Broker,
    topic: str,
    partition: int,
    offset: int,
    *,
    committed: bool = False,
    max_bytes: int = 1 << 20,
    version: int = 12,
) -> dict[str, Any]:
    """Read to the end as Java's consumer does, and return the records by their offsets."""
    seen: dict[str, Any] = {"records": {}, "answers_of_empty_batches": 0}
    for _ in range(_FETCHES_MAX):
        wanted = wire.FetchPartition(partition, fetch_offset=offset, partition_max_bytes=max_bytes)
        topics = [wire.FetchTopic(topic, [wanted])]
        request = wire.FetchRequest(isolation_level=int(committed), topics=topics)
        (data,) = broker.ask(request, version).responses[0].partitions
        if data.error_code:
            return seen | {"error_code": code_name(data.error_code)}
        end = data.last_stable_offset if committed else data.high_watermark
        after, count = take_records(data, offset, seen["records"])
        if after >= end:
            bounds = data.log_start_offset, data.last_stable_offset, data.high_watermark
            return seen | dict(zip(("start", "stable", "end"), bounds, strict=True))
        if after == offset:
            break
        seen["answers_of_empty_batches"] += not count
        offset = after
    return seen | {"stuck_at": offset}


def take_records(data: wire.PartitionData, offset: int, records: dict[int, Any]) -> tuple[int, int]:
    """Add the records of an answer. Returns the next offset, and the records in its batches."""
    aborted = sorted(data.aborted_transactions or (), key=lambda listed: listed.first_offset)
    aborting: set[int] = set()
    batches, count = MemoryRecords(bytes(data.records or b"")), 0  # type: ignore[arg-type]
    while batches.has_next():
        batch: Any = batches.next_batch()
        assert batch.validate_crc(), f"The batch at offset {batch.base_offset} is damaged."
        while aborted and aborted[0].first_offset < batch.next_offset:
            aborting.add(aborted.pop(0).producer_id)
        is_hidden = batch.is_transactional and batch.producer_id in aborting
        for record in batch:
            count += 1
            if batch.is_control_batch:
                aborting.discard(batch.producer_id)
            elif record.offset >= offset and not is_hidden:
                time_ms = "appended" if record.timestamp_type == _APPEND_TIME else record.timestamp
                records[record.offset] = time_ms, record.key, record.value, list(record.headers)
        offset = max(offset, batch.next_offset)
    return offset, count


def read(pair: Pair, topic: str, partition: int, offset: int, *, committed: bool = False) -> Any:
    """Read from an offset to the end, in any version and in pieces of any size."""
    options = {
        "committed": committed,
        "max_bytes": pair.random.choice((1, 200, 1 << 20)),
        "version": pair.version(wire.FetchRequest, 5, 12),
    }
    return pair.read(
        f"fetch {topic}/{partition} from {offset} with {options}",
        partial(consume, topic=topic, partition=partition, offset=offset, **options),  # type: ignore[arg-type]
    )


def offset_at(
    broker: Broker, topic: str, partition: int, timestamp: int, *, committed: bool = False
) -> Any:
    topics = [wire.ListOffsetsTopic(topic, [wire.ListOffsetsPartition(partition, -1, timestamp)])]
    response = broker.ask(wire.ListOffsetsRequest(-1, int(committed), topics), 7)
    return plain(response.topics[0].partitions[0], "leader_epoch")


def look_up(
    pair: Pair, topic: str, partition: int, timestamp: int, *, committed: bool = False
) -> Any:
    """Ask for the offset of a time, or for `EARLIEST`, `LATEST` or `NEWEST_TIME`."""
    return pair.read(
        f"offset of {topic}/{partition} at {timestamp}, committed: {committed}",
        lambda broker: offset_at(broker, topic, partition, timestamp, committed=committed),
    )


def delete_records(pair: Pair, topic: str, partition: int, offset: int) -> None:
    topics = [wire.DeleteRecordsTopic(topic, [wire.DeleteRecordsPartition(partition, offset)])]
    request = wire.DeleteRecordsRequest(topics, TIMEOUT_MS)
    version = pair.version(wire.DeleteRecordsRequest)
    pair.change(
        f"delete records of {topic}/{partition} before {offset}",
        lambda broker: plain(broker.ask(request, version).topics[0].partitions[0]),
    )
