"""Topics after compaction and after retention."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from chaos.kafka import batches, topics
from chaos.kafka.batches import Record, Writer
from chaos.kafka.sessions.records import Partition
from chaos.kafka.sessions.transactions import producers_of

if TYPE_CHECKING:
    from chaos.kafka.pair import Broker, Pair

SEGMENT_MS: Final = 1_000


def _close_segment(pair: Pair, key: bytes) -> None:
    """Write a record that begins a new segment on both brokers. Kafka goes by the times of the
    records, and we by the clock. key: a new one, since the brokers compact this segment at other
    times."""
    time.sleep(1.1 * SEGMENT_MS / 1_000)
    batch = batches.built([Record(topics.now_ms(), key, b"")])
    pair.change("begin a segment", lambda broker: topics.produce(broker, pair.name, 0, batch, 9))


def compaction(pair: Pair) -> None:
    draw, topic = pair.random, pair.name
    keeps_tombstones = draw.random() < 0.5
    configs = {
        "cleanup.policy": "compact",
        "segment.ms": str(SEGMENT_MS),
        "min.cleanable.dirty.ratio": "0",
        "delete.retention.ms": "86400000" if keeps_tombstones else "0",
    }
    topics.create(pair, topic, 1, configs)
    producers, began_ms = producers_of(pair, 2), topics.now_ms()
    for last_key in (b"first", b"second"):
        for _ in range(draw.randint(3, 15)):
            records = batches.drawn(draw, topics.now_ms(), keyed=True)
            if draw.random() < 0.4:
                producer = draw.choice(producers)
                producer.write(0, records)
                if draw.random() < 0.6:
                    producer.end()
            else:
                batch = batches.built(records, draw.choice(batches.CODECS))
                pair.change(
                    f"produce {len(records)} records",
                    lambda broker, batch=batch: topics.produce(broker, topic, 0, batch, 9),  # type: ignore[misc]
                )
        for producer in producers:
            producer.start()
        _close_segment(pair, last_key)

    def is_compacted(answer: Any) -> bool:
        """Whether each key is there once."""
        kept = answer["records"].values()
        has_tombstones = any(value is None for _, _, value, _ in kept)
        is_once = len({key for _, key, _, _ in kept}) == len(kept)
        return is_once and (keeps_tombstones or not has_tombstones)

    def table(broker: Broker) -> Any:
        """Read uncommitted, so that aborted records count, too."""
        return topics.consume(broker, topic, 0, 0)

    def replayed(timestamp: int, broker: Broker) -> Any:
        """Kafka may name the offset of a marker before the first record of that time."""
        offset = topics.offset_at(broker, topic, 0, timestamp)["offset"]
        records = topics.consume(broker, topic, 0, offset)["records"]
        return {offset: record for offset, record in records.items() if record[0] >= timestamp}

    compacted = pair.read("wait for compaction", table, is_compacted)
    end, times = compacted["end"], [record[0] for record in compacted["records"].values()]
    for _ in range(10):
        topics.read(pair, topic, 0, draw.randint(0, end), committed=draw.random() < 0.5)
    for timestamp in (topics.EARLIEST, topics.LATEST):
        topics.look_up(pair, topic, 0, timestamp)
    for timestamp in (began_ms - 1_000, draw.choice(times)):
        pair.read(f"replay from {timestamp}", partial(replayed, timestamp))
    producers[0].write(0, batches.drawn(draw, topics.now_ms(), keyed=True))


def retention(pair: Pair) -> None:
    partition = Partition(pair, {"retention.ms": "3600000"})
    for step in pair.random.choices((partition.write, partition.write_idempotently), k=8):
        step()
    partition.send("a batch", [Record(partition.now_ms, None, b"")], Writer())
    topics.alter(pair, pair.name, "retention.ms", "1")
    pair.read(
        "wait for retention",
        lambda broker: topics.offset_at(broker, pair.name, 0, topics.EARLIEST),
        lambda answer: answer["offset"] == partition.end,
    )
    topics.alter(pair, pair.name, "retention.ms", "3600000")
    steps = partition.read, partition.look_up, partition.write, partition.write_idempotently
    for step in pair.random.choices((*steps, partition.write_again), (3, 3, 1, 1, 1), k=15):
        step()
