"""Measures stream processing: filter and map, a keyed count in windows, and restoring a state.

Records have about 200 bytes of JSON. A processor with one worker reads a topic to its end, exactly
once, first on an embedded engine, then on the benchmark's three nodes (the `Stage`), and its
results are counted.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.data_path import sample_of
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.stage import Clock, Stage
from aegis_cluster.client.publish.columns import Columns
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.stream.stores.changelog import record_key, restore
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.stream.stores.state import key_bytes, prefix_of
from aegis_cluster.wire.values import pack

if TYPE_CHECKING:
    Build = Callable[[StreamProcessor], StreamProcessor]

MAP: Final = "embedded filter+map records/s"
COUNT: Final = "embedded count records/s"
MAP_CLUSTER: Final = "filter+map records/s"
COUNT_CLUSTER: Final = "count records/s"
RESTORE: Final = "keys restored/s"
RECORDS: Final = 400_000
CUSTOMERS: Final = 10_000
KEYS: Final = 1_000_000
CHUNK: Final = 20_000
SOURCE: Final = "bench-stream"
OUT: Final = "bench-stream-out"
LIMIT_S: Final = 300.0


def record(number: int) -> dict[str, Any]:
    """A record of about 200 bytes."""
    return {
        "id": f"event-{number:012d}",
        "type": "purchase" if number % 2 else "view",
        "customer_id": f"customer-{number * 7919 % CUSTOMERS:08d}",
        "total": number % 10_000 / 100,
        "created_at": 1_700_000_000 + number / 1_000,
        "note": "x" * 72,
    }


def filter_and_map(processor: StreamProcessor) -> StreamProcessor:
    """Keep the purchases, which are half of the records."""
    return (
        processor.source(SOURCE)
        .filter(lambda e: e["type"] == "purchase")
        .map(lambda e: {"customer": e["customer_id"], "amount": e["total"], "at": e["created_at"]})
        .sink(OUT)
    )


def count_by_key(processor: StreamProcessor) -> StreamProcessor:
    """Count the records of each customer and minute."""
    source = processor.source(SOURCE, timestamp="created_at")
    return source.window(timedelta(minutes=1), grace=0).aggregate(Count()).sink(OUT)


async def fill(engine: StreamingEngine, replicas: int) -> None:
    """Create the topics, and fill the source."""
    for name in (SOURCE, OUT):
        await engine.create_topic(name, TopicConfig(replication_factor=replicas))
    for start in range(0, RECORDS, CHUNK):
        records = [record(number) for number in range(start, start + CHUNK)]
        await engine.publish_many(SOURCE, records, keys=[r["customer_id"] for r in records])


async def processed(
    engine: StreamingEngine, name: str, build: Build, folder: Path, records: int = RECORDS
) -> float:
    """Records per second. Raises `WrongCount` unless all of them were processed."""
    processor = build(StreamProcessor(engine, name, state_dir=folder))
    begin = time.perf_counter()
    async with asyncio.timeout(LIMIT_S), await processor.start() as running:
        while running.stats.processed < records:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.02)
    took = time.perf_counter() - begin
    lag = sum((await (engine.group(name)).lag()).values())
    if lag:
        raise WrongCount(f"{lag} of {records} records were not processed.")
    return records / took


async def restored(engine: StreamingEngine, folder: Path) -> float:
    """Restore a state of a million keys; return keys per second."""
    topic = "bench-stream-changelog"
    await engine.create_topic(topic, TopicConfig(cleanup="compact"))
    before = prefix_of(1, b"a")
    async with engine.producer(ProducerConfig(transactional_id=topic)) as producer:
        for start in range(0, KEYS, CHUNK):
            numbers = [number * 7919 % KEYS for number in range(start, start + CHUNK)]
            keys = [record_key(before + key_bytes(f"customer-{number:08d}")) for number in numbers]
            async with producer.transaction() as tx:
                values = [pack([number]) for number in numbers]
                await tx._send_encoded(topic, Columns(0, keys, values, []))  # noqa: SLF001
    store = SqliteStore(folder / "restored.sqlite", "bench")
    begin = time.perf_counter()
    await restore(engine.cluster, TopicPartition(topic, 0), store, lambda _: None, LIMIT_S)
    took = time.perf_counter() - begin
    count = len(store.scan(b"", b"\xff"))
    store.close()
    if count != KEYS:
        raise WrongCount(f"{KEYS} keys were written, {count} restored.")
    return KEYS / took


async def stream(stage: Stage, seconds: float) -> Sample:
    """Run everything once; `seconds` has no effect."""
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="aegis-bench-stream-") as name:
        folder = Path(name)
        with Clock(stage) as clock:
            async with StreamingEngine.open(folder / "data") as engine:
                await fill(engine, 1)
                figures[MAP] = await processed(engine, "map", filter_and_map, folder)
                figures[COUNT] = await processed(engine, "count", count_by_key, folder)
                figures[RESTORE] = await restored(engine, folder)
            await fill(stage.engine, 3)
            figures[MAP_CLUSTER] = await processed(stage.engine, "map", filter_and_map, folder)
            figures[COUNT_CLUSTER] = await processed(stage.engine, "count", count_by_key, folder)
    return sample_of(clock, 4 * RECORDS, figures)
