"""Copies a topic from Apache Kafka, and follows it until Ctrl-C.

    python from_kafka.py localhost:9092 orders tcp://127.0.0.1:7101

Use it to move programs one by one: start it, move the consumers of the topic, then its producers,
and stop it. Each message is copied exactly once into the partition of the same number, with its
time and the bytes of its key, value and headers. That holds whatever is killed, because messages
and offsets are one transaction. A new topic gets the cleanup, retention and size limit of the old.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, cast

from aiokafka import AIOKafkaConsumer, ConsumerRecord  # comes with aegis-cluster
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType

from aegis_cluster import KafkaHeaders, Message, StreamingEngine

EPOCH = datetime.fromtimestamp(0, UTC)
MESSAGE_BYTES_MAX = 8 * 1024 * 1024
SET_FOR_THE_TOPIC = 1
COPIED = {
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.message.bytes",
    "retention.bytes",
    "retention.ms",
}


def message_of(record: ConsumerRecord) -> Message:
    """Readers get the payload as bytes. To give them values, decode it here."""
    time_ms = record.timestamp
    time = None if time_ms is None else EPOCH + timedelta(milliseconds=max(time_ms, 0))
    return Message(record.key, record.value, KafkaHeaders(record.headers), time)


async def options_of(servers: str, topic: str) -> dict[str, Any]:
    """Return the configs of a topic in Kafka as options of ours, and name those that are lost."""
    admin = AIOKafkaAdminClient(bootstrap_servers=servers)
    try:
        await admin.start()
        (reply,) = await admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, topic)])
    finally:
        await admin.close()
    ((code, why, _, _, rows),) = cast("Any", reply).resources
    if code:
        raise SystemExit(f"Kafka does not tell the configs of {topic} (error {code}): {why}")
    configs = {name: value for name, value, *_ in rows}
    for name, value, _, source, *_ in rows:
        if source == SET_FOR_THE_TOPIC and name not in COPIED:
            print(f"The config {name}={value} is not copied.", file=sys.stderr)

    def limit(name: str, unit: str) -> str:
        is_limited = configs["cleanup.policy"] and 0 <= int(configs[name]) < 2**53
        return f"{max(1, int(configs[name]))}{unit}" if is_limited else "unlimited"

    codec = configs["compression.type"]
    return {
        "cleanup": configs["cleanup.policy"] or "delete",
        "compression": "none" if codec in ("producer", "uncompressed") else codec,
        "max_message_size": min(int(configs["max.message.bytes"]), MESSAGE_BYTES_MAX),
        "retention": limit("retention.ms", "ms"),
        "retention_bytes": limit("retention.bytes", "B"),
        "tombstone_retention": f"{min(int(configs['delete.retention.ms']), 2**53)}ms",
    }


async def copy(
    kafka: AIOKafkaConsumer, topic: str, engine: StreamingEngine, **options: Any
) -> None:
    """kafka: a consumer of the topic without a group, so that it reads all partitions."""
    copied = f"{topic}.copied"  # the offsets in Kafka
    await engine.create_topic(topic, partitions=len(kafka.assignment()), exist_ok=True, **options)
    await engine.create_topic(copied, cleanup="compact", exist_ok=True)
    async with engine.producer(transactional_id=f"copy-{topic}") as producer:
        async with producer.transaction():
            pass  # from here on, an older process that still copies can write nothing
        offsets = {
            message.key: message.payload for message in await engine.history_after(copied, EPOCH)
        }
        places = None
        while True:
            found = await kafka.getmany(timeout_ms=1000 if places else 0, max_records=1000)
            if places != kafka.assignment():  # at the start, and when Kafka's topic has grown
                places = kafka.assignment()
                for place in places:
                    kafka.seek(place, offsets.get(str(place.partition), 0))
                if (await engine.describe_topic(topic)).partitions < len(places):
                    await engine.alter_topic(topic, partitions=len(places))
            elif found:
                async with producer.transaction() as tx:
                    for place, records in found.items():
                        number = str(place.partition)
                        await tx.send_many(
                            topic, map(message_of, records), partition=place.partition
                        )
                        await tx.send(copied, records[-1].offset + 1, key=number)
                        offsets[number] = records[-1].offset + 1


async def main(servers: str, topic: str, address: str) -> None:
    """address: of a cluster, or a directory for an engine in this process."""
    is_cluster = address.startswith("tcp://")
    open_engine = StreamingEngine.connect if is_cluster else StreamingEngine.open
    options = await options_of(servers, topic)
    async with (
        AIOKafkaConsumer(
            topic,
            bootstrap_servers=servers,
            auto_offset_reset="earliest",  # where the first messages are deleted already
            isolation_level="read_committed",
        ) as kafka,
        open_engine(address) as engine,
    ):
        await copy(kafka, topic, engine, **options)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
