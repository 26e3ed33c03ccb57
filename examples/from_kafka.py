"""Copies a topic from Apache Kafka, and follows it until Ctrl-C.

    python from_kafka.py localhost:9092 orders tcp://127.0.0.1:7101

Use it to move programs one by one: start it, move the consumers of the topic, then its producers,
and stop it. Each message is copied exactly once, with its key, headers and time, and messages of a
key stay in order. That holds whatever is killed, because messages and offsets are one transaction.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from aiokafka import AIOKafkaConsumer, ConsumerRecord  # comes with aegis-cluster

from aegis_cluster import Message, StreamingEngine

EPOCH = datetime.fromtimestamp(0, UTC)


def payload_of(value: bytes | None) -> Any:
    """JSON becomes a value, unless that would change it. Everything else stays bytes."""
    with suppress(ValueError, RecursionError):
        if value is not None:
            payload = json.loads(value.decode())
            again = json.dumps(payload, allow_nan=False, ensure_ascii=False).encode()
            is_same = json.loads(again, parse_float=Decimal) == json.loads(
                value, parse_float=Decimal
            )
            if is_same and not isinstance(payload, str | None):  # None would delete its key
                return payload
    return value


def message_of(record: ConsumerRecord) -> Message:
    """Of two headers with one name, the last one is kept."""
    key = record.key
    with suppress(UnicodeDecodeError):
        key = key if key is None else key.decode()
    return Message(
        key=key,
        payload=payload_of(record.value),
        headers={name: content or b"" for name, content in record.headers},
        timestamp=EPOCH + timedelta(milliseconds=max(record.timestamp or 0, 0)),
    )


async def copy(kafka: AIOKafkaConsumer, topic: str, engine: StreamingEngine) -> None:
    """kafka: a consumer of the topic without a group, so that it reads all partitions."""
    places = kafka.assignment()
    copied = f"{topic}.copied"  # the offsets in Kafka
    await engine.create_topic(topic, partitions=len(places), exist_ok=True)
    await engine.create_topic(copied, cleanup="compact", exist_ok=True)
    async with engine.producer(transactional_id=f"copy-{topic}") as producer:
        async with producer.transaction():
            pass  # from here on, an older process that still copies can write nothing
        offsets = {one.key: one.payload for one in await engine.history_after(copied, EPOCH)}
        for place in places:
            kafka.seek(place, offsets.get(str(place.partition), 0))
        while True:
            found = await kafka.getmany(timeout_ms=1000, max_records=1000)
            if found:
                async with producer.transaction() as tx:
                    for place, records in found.items():
                        await tx.send_many(topic, [message_of(record) for record in records])
                        await tx.send(copied, records[-1].offset + 1, key=str(place.partition))


async def main(servers: str, topic: str, address: str) -> None:
    """address: of a cluster, or a directory for an engine in this process."""
    is_cluster = address.startswith("tcp://")
    open_engine = StreamingEngine.connect if is_cluster else StreamingEngine.open
    async with (
        AIOKafkaConsumer(
            topic,
            bootstrap_servers=servers,
            auto_offset_reset="earliest",  # where the first messages are deleted already
            isolation_level="read_committed",
        ) as kafka,
        open_engine(address) as engine,
    ):
        await copy(kafka, topic, engine)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
