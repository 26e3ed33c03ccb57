"""Every public call ends in time while the whole cluster is down, and works again afterwards."""

from __future__ import annotations

import asyncio
import signal
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.node.free_ports import free_base_port
from tests.cluster_directory import Directory

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from pathlib import Path

    from aegis_cluster import Subscriber

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

TIMEOUT_S = 0.5
HANG_S = 60.0
"""Only a call that ignores its own deadline takes this long, because the engine's is longer."""

CALLS: dict[str, Callable[[StreamingEngine, Subscriber], Awaitable[Any]]] = {
    "create_topic": lambda e, _: e.create_topic("new", timeout=TIMEOUT_S),
    "delete_topic": lambda e, _: e.delete_topic("t", timeout=TIMEOUT_S),
    "list_topics": lambda e, _: e.list_topics(timeout=TIMEOUT_S),
    "describe_topic": lambda e, _: e.describe_topic("t", timeout=TIMEOUT_S),
    "offsets": lambda e, _: e.offsets("t", timeout=TIMEOUT_S),
    "stats": lambda e, _: e.stats(timeout=TIMEOUT_S),
    "publish": lambda e, _: e.publish("t", Message(payload=1), timeout=TIMEOUT_S),
    "publish_many": lambda e, _: e.publish_many("t", [1, 2], timeout=TIMEOUT_S),
    "publish_to_many": lambda e, _: e.publish_to_many(
        ["t", "u"], Message(payload=1), timeout=TIMEOUT_S
    ),
    "history": lambda e, _: e.history("t", 1, timeout=TIMEOUT_S),
    "history_after": lambda e, _: e.history_after("t", datetime.now(UTC), timeout=TIMEOUT_S),
    "subscribe": lambda e, _: e.subscribe("t", timeout=TIMEOUT_S).__aenter__(),
    "lag": lambda _, s: s.lag(timeout=TIMEOUT_S),
    "seek": lambda _, s: s.seek(0, Offset.LATEST, timeout=TIMEOUT_S),
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Directory]:
    directory = Directory(tmp_path, free_base_port())
    directory.up()
    yield directory
    directory.run("cluster", "down")


async def ends_in_time(name: str, call: Awaitable[Any]) -> None:
    task = asyncio.ensure_future(call)
    await asyncio.wait([task], timeout=HANG_S)
    assert task.done(), f"{name} ignores its deadline"
    with pytest.raises((Refused, OutcomeUnknown)):
        await task


async def stopped_for_a_while(
    cluster: Directory, engine: StreamingEngine, subscriber: Subscriber
) -> None:
    """Stop all processes for a while. Connections stay open, and requests are handled later."""
    processes = [p for number in (1, 2, 3) for p in cluster.processes(f"node-{number}")]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        for name, call in CALLS.items():
            if name == "delete_topic":
                continue  # the cluster would carry it out later
            await ends_in_time(name, call(engine, subscriber))
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)
    await engine.publish("t", Message(payload="between"), timeout=30)


def test_every_call_ends_in_time_and_works_again_with_the_cluster(cluster: Directory) -> None:
    address = f"tcp://127.0.0.1:{cluster.base_port + 101}"

    async def work() -> None:
        async with StreamingEngine.connect(address, request_timeout=200) as engine:
            for name in ("t", "u"):
                await engine.create_topic(name, TopicConfig(partitions=2))
            await engine.publish("t", Message(payload="before"))
            config = SubscribeConfig(start=Offset.EARLIEST)
            async with engine.subscribe("t", config) as subscriber:
                assert (await anext(subscriber)).payload == "before"
                await stopped_for_a_while(cluster, engine, subscriber)
                for number in (1, 2, 3):
                    await asyncio.to_thread(cluster.run, "cluster", "kill", f"node-{number}")
                for name, call in CALLS.items():
                    await ends_in_time(name, call(engine, subscriber))
                await asyncio.wait_for(subscriber.poll(timeout=0.2), HANG_S)
                await asyncio.to_thread(cluster.up)
                await engine.publish("t", Message(payload="after"))
                last = None
                while last != "after":  # messages with an unknown outcome may be stored, too
                    last = (await anext(subscriber)).payload

    asyncio.run(work())
