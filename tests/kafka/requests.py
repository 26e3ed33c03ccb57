"""Short forms of the requests that many tests send."""

from __future__ import annotations

from aegis_cluster.kafka.messages.cluster import MetadataRequest, MetadataRequestTopic
from aegis_cluster.kafka.messages.records import (
    FetchPartition,
    FetchRequest,
    FetchTopic,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsTopic,
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from aegis_cluster.kafka.messages.topics import (
    CreatableTopic,
    CreatableTopicConfig,
    CreateTopicsRequest,
)
from aegis_cluster.wire.batch import decode_batch, encode_batch
from aegis_cluster.wire.layout import batch_header


def batch(*values: bytes, times=None, key=None, **producer) -> bytes:
    times = times or [1_000] * len(values)
    rows = [(time, key, value, []) for time, value in zip(times, values, strict=True)]
    return encode_batch(rows, **producer)


def values_in(records) -> list[bytes]:
    found, data = [], memoryview(records)
    while data:
        size = batch_header(data).size
        found += [record.value for record in decode_batch(data[:size])]
        data = data[size:]
    return found


def create(name, partitions=1, replicas=-1, configs=None, **options) -> CreateTopicsRequest:
    listed = [CreatableTopicConfig(*config) for config in (configs or {}).items()]
    return CreateTopicsRequest([CreatableTopic(name, partitions, replicas, (), listed)], **options)


def metadata(*names, creates=False) -> MetadataRequest:
    return MetadataRequest([MetadataRequestTopic(name=name) for name in names], creates)


def produce(topic, records, partition=0, acks=-1) -> ProduceRequest:
    data = [TopicProduceData(topic, [PartitionProduceData(partition, records)])]
    return ProduceRequest(None, acks, 30_000, data)


def fetch(topic, *offsets, partition_bytes=2**20, first=0, **options) -> FetchRequest:
    """Read the partitions from `first` on, each from its offset."""
    partitions = [
        FetchPartition(number, fetch_offset=offset, partition_max_bytes=partition_bytes)
        for number, offset in enumerate(offsets, start=first)
    ]
    return FetchRequest(topics=[FetchTopic(topic, partitions)], **options)


def offset_at(topic, time_ms, partition=0) -> ListOffsetsRequest:
    asked = ListOffsetsPartition(partition, timestamp=time_ms)
    return ListOffsetsRequest(topics=[ListOffsetsTopic(topic, [asked])])


def produced(response):
    """Return the outcome of the only batch."""
    ((partition,),) = [topic.partition_responses for topic in response.responses]
    return partition


def fetched(response):
    """Return the data of each partition."""
    return [partition for topic in response.responses for partition in topic.partitions]
