"""The shortcuts of `send` and `post` for bare values store what the general way stores."""

from __future__ import annotations

import inspect
import random
from datetime import UTC, datetime

import pytest

from aegis_cluster import Message, Producer, StreamingEngine
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run, topic_info

OPTIONS = {"key": "k", "headers": {"h": "1"}, "timestamp": datetime(2020, 1, 1, tzinfo=UTC)}


def stored(call, wrap):
    """The outcomes and batches of the same calls. A `Message` always takes the general way."""
    seen = []

    async def test():
        rng = random.Random(1)
        async with (
            fake_node(topic_info(partitions=3)) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            async with engine.producer(batch_size=4_000) as producer:
                await (await producer.send("t", b"first"))
                for _ in range(300):
                    value = rng.randbytes(rng.choice([0, 5, 5, 5, 300, 1_000, 1_001]))
                    options = {name: it for name, it in OPTIONS.items() if rng.random() < 0.05}
                    try:
                        result = getattr(producer, call)("t", wrap(value), **options)
                        if call == "send":
                            await result
                    except MessageTooLarge as error:
                        seen.append(str(error))
            for request in node.requests:
                if request.api == Api.PRODUCE:
                    for partition, batch in zip(request.fields[0], request.parts, strict=True):
                        seen.append((partition, list(decode_batch(batch))))

    run(test())
    return seen


@pytest.mark.parametrize("call", ["send", "post"])
def test_bare_values_are_stored_like_messages(call):
    assert stored(call, bytes) == stored(call, lambda value: Message(payload=value))


@pytest.mark.parametrize("call", [Producer.send, Producer.post])
def test_the_comparison_has_every_option(call):
    """A shortcut must not drop a new one."""
    options = set(list(inspect.signature(call).parameters)[3:])
    assert options - {"timeout"} == OPTIONS.keys()
