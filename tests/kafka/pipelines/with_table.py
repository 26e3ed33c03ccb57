"""FastStream or Quix Streams: reads so many records of a topic, and prints them as a table."""

import asyncio
import json
import sys

framework, bootstrap, topic, count = sys.argv[1:]
table = {}


async def with_faststream() -> None:
    from faststream import Context
    from faststream.kafka import KafkaBroker

    broker, done = KafkaBroker(bootstrap, logger=None), asyncio.Event()

    @broker.subscriber(topic, group_id=framework, auto_offset_reset="earliest")
    async def note(record=Context("message.raw_message")) -> None:  # noqa: B008 - as its manual says
        table[record.key.decode()] = record.value.decode()
        if len(table) == int(count):
            done.set()

    await broker.start()
    try:
        await done.wait()
    finally:
        await broker.stop()


def with_quix() -> None:
    from quixstreams import Application

    def note(value, key, _time, _headers):
        table[key.decode()] = value

    options = {"auto_offset_reset": "earliest", "loglevel": "WARNING"}
    app = Application(bootstrap, consumer_group=framework, **options)
    app.dataframe(app.topic(topic, value_deserializer="str")).update(note, metadata=True)
    app.run(count=int(count))


with_quix() if framework == "quix" else asyncio.run(with_faststream())
print(json.dumps(table))
