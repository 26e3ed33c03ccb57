"""Sends 20,000 messages without waiting for each receipt, and reads them back in whole batches.

    python fast_producer.py

Use it for many messages. `send` waits only while the producer's buffer is full, and the end of the
producer's block waits until all messages are on disk. Batches have columns instead of messages,
which is the fastest way to read. The log is in ./fast-data.
"""

from __future__ import annotations

import asyncio
import sys
import time

from aegis_cluster import StreamingEngine

COUNT = 20_000


async def main() -> None:
    async with StreamingEngine.open("./fast-data") as engine:
        await engine.create_topic("clicks", partitions=3, exist_ok=True)
        before = {n: found.high_watermark for n, found in (await engine.offsets("clicks")).items()}

        began = time.monotonic()
        async with engine.producer(compression="lz4") as producer:
            for number in range(COUNT):
                await producer.send("clicks", number, key=f"user-{number % 100}")
        seconds = time.monotonic() - began  # the end of the block waits for every receipt
        sys.stdout.write(f"sent {COUNT:,} messages in {seconds:.1f} s\n")

        found = 0
        async with engine.subscribe("clicks", start="earliest") as clicks:
            for partition, offset in before.items():
                await clicks.seek(partition, offset)
            async for batch in clicks.batches():
                found += len(batch)
                if found >= COUNT:
                    break
        sys.stdout.write(f"read {found:,} of them back\n")
        if found != COUNT:
            sys.exit("that is not what was sent")


if __name__ == "__main__":
    asyncio.run(main())
