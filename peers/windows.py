"""The same windowed count, exactly once: with our processor, and with Quix Streams on Kafka.

One worker counts the records of each customer and minute. The committed results of both must equal
a plain computation.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import confluent_kafka

from aegis_cluster.bench import stream
from aegis_cluster.bench.data_path import EARLIEST
from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.errors import Unavailable
from peers import install
from peers.kafka import CONSUMER, PRODUCER

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage
    from peers.kafka import Kafka

    Result = tuple[str, int, int]
    """A customer, the start of a window in seconds, and the count."""

VERSION: Final = "3.28.1"
RECORDS: Final = 220_000
"""Every customer is in the last window, which stays open."""
PARTITIONS: Final = 3
WINDOW_S: Final = 60
LIMIT_S: Final = 600.0


def prepare() -> str:
    """Install Quix Streams, and return its version. Raises `ConfigError`."""
    _libraries()
    return f"Quix Streams {VERSION}"


def _libraries() -> Path:
    """It needs an older confluent-kafka than the rest of the comparison."""
    pip = (sys.executable, "-m", "pip", "install", f"quixstreams=={VERSION}", "--target")
    return install.installed(f"quix-{VERSION}", sys.executable, lambda to: install.run(*pip, to))


def expected(records: list[dict[str, Any]]) -> list[Result]:
    """Return the results of all windows but the last."""
    counts = Counter(
        (record["customer_id"], int(record["created_at"] // WINDOW_S * WINDOW_S))
        for record in records
    )
    last = max(start for _, start in counts)
    return sorted((key, start, count) for (key, start), count in counts.items() if start < last)


def check(who: str, results: list[Result], wanted: list[Result]) -> None:
    """Raise `WrongCount` unless each wanted result is there once, and no other."""
    if sorted(results) != wanted:
        wrong = len(set(results) ^ set(wanted))
        raise WrongCount(f"{who} has {len(results)} results for {len(wanted)}; {wrong} differ.")


def _records() -> list[dict[str, Any]]:
    return [stream.record(number) for number in range(RECORDS)]


async def ours(stage: Stage) -> float:
    """Return records a second. The start of the processor counts."""
    engine, records = stage.engine, _records()
    for name in (stream.SOURCE, stream.OUT):
        await stage.make_topic(name, PARTITIONS)
    await engine.publish_many(stream.SOURCE, records, keys=[r["customer_id"] for r in records])
    rate = await stream.processed(engine, "count", stream.count_by_key, stage.directory, RECORDS)
    results: list[Result] = []
    async with engine.subscribe(stream.OUT, EARLIEST) as subscriber:
        while messages := await subscriber.poll(timeout=1):
            for message in messages:
                start = datetime.fromisoformat(str(message.headers["window-start"]))
                results.append((str(message.key), int(start.timestamp()), message.payload))
    check("Our processor", results, expected(records))
    return rate


async def quix(kafka: Kafka, directory: Path) -> float:
    """Return records a second, from the first record on."""
    records = _records()
    await kafka.create(dict.fromkeys((stream.SOURCE, stream.OUT), PARTITIONS))
    producer = confluent_kafka.Producer({**kafka.at, **PRODUCER})
    for record in records:
        value = json.dumps(record, separators=(",", ":"))
        producer.produce(stream.SOURCE, value, record["customer_id"])
    await asyncio.to_thread(producer.flush, LIMIT_S)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", Path(__file__).with_name("quix_count.py")),
        *(kafka.at["bootstrap.servers"], stream.SOURCE, stream.OUT, str(RECORDS), directory),
        env=os.environ | {"PYTHONPATH": str(_libraries())},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        said, _ = await asyncio.wait_for(process.communicate(), LIMIT_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise Unavailable(f"Quix Streams has ended with {process.returncode}.")
    check("Quix Streams", await asyncio.to_thread(_committed, kafka), expected(records))
    return RECORDS / float(said)


def _committed(kafka: Kafka) -> list[Result]:
    consumer = confluent_kafka.Consumer({**kafka.at, **CONSUMER})
    first = confluent_kafka.OFFSET_BEGINNING
    consumer.assign(
        [confluent_kafka.TopicPartition(stream.OUT, n, first) for n in range(PARTITIONS)]
    )
    results: list[Result] = []
    try:
        while messages := consumer.consume(10_000, 2.0):
            for message in messages:
                key, value = (message.key() or b"").decode(), json.loads(message.value() or b"")
                results.append((key, value["start"] // 1_000, value["count"]))
    finally:
        consumer.close()
    return results
