"""Stores what connectors know about their feeds in one small compacted topic.

The key of a message is its kind, a slash, and a name that begins with the feed's. Readers pass over
kinds that they do not know.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.client.topics import UNLIMITED, TopicConfig
from aegis_cluster.errors import TopicNotFound
from aegis_cluster.ids import CDC_TOPIC

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

POLL_S: Final = 0.5


async def make_topic(engine: StreamingEngine) -> None:
    """Create the topic if it does not exist."""
    config = TopicConfig(partitions=1, retention=UNLIMITED, cleanup="compact")
    await engine.create_topic(CDC_TOPIC, config, exist_ok=True)


async def store(engine: StreamingEngine, kind: str, name: str, payload: dict[str, Any]) -> None:
    """Store a message, which replaces the one of the same kind and name."""
    await make_topic(engine)
    await engine.publish(CDC_TOPIC, Message(key=f"{kind}/{name}", payload=payload))


async def newest(engine: StreamingEngine, kind: str) -> dict[str, Any]:
    """Return the newest messages of a kind, by their names, which begin with the feed's."""
    by_key: dict[str, Any] = {}
    try:
        end = (await engine.offsets(CDC_TOPIC))[0].high_watermark
    except TopicNotFound:
        return by_key
    reading = SubscribeConfig(start=Offset.EARLIEST)
    async with engine.subscribe(CDC_TOPIC, reading) as subscriber:
        while end:
            messages = await subscriber.poll(timeout=POLL_S)
            for message in messages:
                of, _, name = str(message.key).partition("/")
                if of == kind and isinstance(message.payload, dict):
                    by_key[name] = message
                elif of == kind:
                    by_key.pop(name, None)
            if not messages or messages[-1].offset >= end - 1:
                break
    return by_key
