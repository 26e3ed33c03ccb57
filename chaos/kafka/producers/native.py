"""The same program on the project's own client; a setting here is a variable of its environment."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import threading
from typing import Final

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.partitioner import partition_for

WAIT_MAX_S: Final = 600


async def main(bootstrap: str, topic: str, name: str, pause_ms: str, *settings: str) -> None:
    os.environ.update(dict(setting.split("=", 1) for setting in settings))
    reading = threading.Thread(target=sys.stdin.read, daemon=True)
    reading.start()
    numbers = itertools.count()

    async def write(partition: int) -> None:
        keys = (b"%d" % number for number in itertools.count())
        key = next(key for key in keys if partition_for(key, partitions) == partition)
        while reading.is_alive():
            number = next(numbers)
            try:
                receipt = await engine.publish(topic, f"{name}-{number}", key=key)
                print("ok", number, receipt.partition, receipt.offset, flush=True)
            except AegisError as error:
                print("failed", number, partition, type(error).__name__, flush=True)
            await asyncio.sleep(partitions * int(pause_ms) / 1_000)

    async with StreamingEngine.connect(bootstrap, request_timeout=WAIT_MAX_S) as engine:
        partitions = (await engine.describe_topic(topic)).partitions
        await asyncio.gather(*map(write, range(partitions)))
    print("sent", next(numbers), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
