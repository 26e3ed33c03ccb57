"""FastStream: flights go through one handler, and a second one counts the late ones by carrier."""

import asyncio
import csv
import json
import sys
from collections import Counter

from faststream.kafka import KafkaBroker

bootstrap, file = sys.argv[1:]
with open(file, newline="") as lines:
    flights = list(csv.DictReader(lines))
broker = KafkaBroker(bootstrap, logger=None, linger_ms=5)
seen, late, done = Counter(), Counter(), asyncio.Event()


@broker.subscriber("flights", group_id="delays", auto_offset_reset="earliest")
@broker.publisher("delays")
async def delay(flight: dict) -> dict:
    minutes = flight["dep_delay"]
    return {"carrier": flight["carrier"], "late": minutes not in ("", "NA") and float(minutes) > 15}


@broker.subscriber("delays", group_id="counts", auto_offset_reset="earliest")
async def count(payload: dict) -> None:
    seen[payload["carrier"]] += 1
    late[payload["carrier"]] += payload["late"]
    if seen.total() == len(flights):
        done.set()


async def main() -> None:
    await broker.start()
    try:
        for flight in flights:
            await broker.publish(flight, "flights", key=flight["carrier"].encode(), no_confirm=True)
        await done.wait()
    finally:
        await broker.stop()
    print(json.dumps(+late))


asyncio.run(main())
