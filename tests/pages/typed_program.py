"""What type checkers know of payloads. A line with `ignore` has to be an error."""

from dataclasses import dataclass
from typing import Any, assert_type

from aegis_cluster import LeasedMessage, ReceivedMessage, StreamingEngine, Subscriber, sync
from aegis_cluster.event import Event


@dataclass
class Order:
    id: int


async def typed(engine: StreamingEngine) -> None:
    async with engine.subscribe("t", type=Order, group="g") as orders:
        async for message in orders:
            assert_type(message.payload, Order)
            message.payload.idd  # type: ignore[attr-defined]  # noqa: B018
        assert_type((await orders.poll())[0].payload, Order)
        async for batch in orders.batches():
            assert_type(batch.values, list[Order])
    async for job in engine.persistent_subscription("t", "q", type=Order | None):
        assert_type(job.payload, Order | None)
    async for several in engine.channel("t", type=list[Order]).subscribe(start="earliest"):
        assert_type(several.payload, list[Order])
    assert_type((await engine.channel("t").history(1, type=Order))[0].payload, Order)
    assert_type(Event("Placed").data_as(Order), Order)


def typed_and_blocking(engine: sync.StreamingEngine) -> None:
    for message in engine.subscribe("t", type=Order):
        assert_type(message.payload, Order)
    with engine.channel("t", type=Order).persistent_subscription("q") as jobs:
        assert_type(next(jobs).payload, Order)
        assert_type(jobs.poll()[0].payload, Order)
    assert_type(engine.history("t", 1, type=Order)[0].payload, Order)
    engine.subscribe("t", type=Order, start="earlist")  # type: ignore[arg-type]


async def untyped(engine: StreamingEngine, blocking: sync.StreamingEngine) -> list[ReceivedMessage]:
    reader = engine.subscribe("t")
    annotated: Subscriber = engine.subscribe("t", type=Order)
    job: LeasedMessage = await anext(engine.channel("t").persistent_subscription("q"))
    channel = blocking.channel("t")
    assert_type((await anext(reader)).payload, Any)
    assert_type(next(channel.subscribe()).payload, Any)
    assert_type(next(blocking.subscribe("t")).payload, Any)
    return [job, *await annotated.poll()]
