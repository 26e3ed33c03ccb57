"""Sums up orders, and continues after a restart where it has stopped.

    python orders.py

Use it if your program writes its results to a file of its own, and needs no consumer group. The
totals and the next offset are written together, so a crash counts no order twice. The log is in
./orders-data, and the file is ./orders-position.json.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path

from aegis_cluster import Offset, StreamingEngine

POSITION = Path("orders-position.json")


def load() -> tuple[int, dict[str, float]]:
    if not POSITION.exists():
        return 0, {}
    content = json.loads(POSITION.read_text())
    return content["offset"], content["totals"]


def save(offset: int, totals: dict[str, float]) -> None:
    aside = POSITION.with_suffix(".tmp")
    with aside.open("w") as file:
        json.dump({"offset": offset, "totals": totals}, file)
        file.flush()
        os.fsync(file.fileno())  # else a power cut may leave an empty file
    aside.replace(POSITION)


async def main() -> None:
    async with StreamingEngine.open("./orders-data") as engine:
        await engine.create_topic("orders", exist_ok=True)
        for number in range(100):
            await engine.publish("orders", {"amount": number}, key=f"customer-{number % 3}")

        offset, totals = load()
        async with engine.subscribe("orders", start=Offset.at(offset)) as orders:
            while any((await orders.lag()).values()):  # an empty poll may just be a slow one
                messages = await orders.poll(timeout=0.5)
                for message in messages:
                    key = str(message.key)
                    totals[key] = totals.get(key, 0.0) + message.payload["amount"]
                offset = orders.position(0)
                save(offset, totals)

    for customer, total in sorted(totals.items()):
        sys.stdout.write(f"{customer}: {total:.0f}\n")
    runs = offset // 100
    if sum(totals.values()) != runs * sum(range(100)):
        sys.exit("the totals do not add up")


if __name__ == "__main__":
    asyncio.run(main())
