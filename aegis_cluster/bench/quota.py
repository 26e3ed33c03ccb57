"""Measures what a user at a quota gets, and what it takes from another user.

The other user writes single records to the `Stage` all the time,
alternately alone and beside the first.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.bench.figures import Sample
from aegis_cluster.bench.scale import WAIT_S
from aegis_cluster.client.admin.quotas import set_quotas
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.security import keys
from aegis_cluster.wire.messages.quotas import Direction, Entity, QuotaChange

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

WRITTEN: Final = "MB/s written"
READ: Final = "MB/s read"
KEPT: Final = "% of another user's rate"
RATE: Final = 1_000_000
TURN_S: Final = 10
"""Long beside the burst that a quota allows after a pause."""
_VALUE_BYTES: Final = 10_000
_RECORDS: Final = TURN_S * RATE // _VALUE_BYTES


async def at_quota(stage: Stage, seconds: float) -> Sample:
    """Write and then read as quickly as the quota allows."""
    engine = stage.engine
    others_keys = await _add_user(stage, "other")
    changes = [QuotaChange(Entity("client"), direction, RATE) for direction in Direction]
    await set_quotas(engine.cluster, changes, engine.deadline(WAIT_S))
    figures = {}
    alone = 0.0
    beside = 0.0
    async with (
        stage.topic(3) as topic,
        stage.topic(3) as others_topic,
        StreamingEngine.connect(bootstrap_of(stage.nodes), keys=others_keys) as other,
    ):
        during = partial(_rate_during, other, others_topic)
        await during(asyncio.sleep(seconds))
        for figure, work in ((WRITTEN, _write), (READ, _read)):
            before, _ = await during(asyncio.sleep(TURN_S / 2))
            rate, took_s = await during(work(engine, topic))
            after, _ = await during(asyncio.sleep(TURN_S / 2))
            figures[figure] = _RECORDS * _VALUE_BYTES / took_s / 1e6
            alone = alone + (before + after) / 2
            beside = beside + rate
    return Sample(_RECORDS, TURN_S, figures | {KEPT: 100 * beside / alone})


async def _add_user(stage: Stage, name: str) -> keys.ClientKeys:
    security = stage.nodes[0].config.security
    pair = keys.new_pair(name)
    assert security.clients is not None
    assert security.peers is not None
    secret, public = keys.write_new_pair(pair, stage.directory)
    keys.write_public(pair, security.clients / public.name)
    await stage.restart()  # so that each broker process knows the key
    return keys.ClientKeys(secret, security.peers)


async def _rate_during(
    engine: StreamingEngine, topic: str, work: Coroutine[None, None, None]
) -> tuple[float, float]:
    """Return the single writes a second beside some work, and how long that took."""
    begun = time.perf_counter()
    count = 0
    async with background_tasks(work) as (working,):
        while not working.done():
            await engine.publish(topic, bytes(100))
            count += 1
        await working
    took_s = time.perf_counter() - begun
    return count / took_s, took_s


async def _write(engine: StreamingEngine, topic: str) -> None:
    await engine.publish_many(topic, [random.randbytes(_VALUE_BYTES) for _ in range(_RECORDS)])


async def _read(engine: StreamingEngine, topic: str) -> None:
    async with engine.subscribe(topic, start="earliest") as subscriber:
        left = _RECORDS
        while left:
            left -= len(await subscriber.poll(timeout=WAIT_S))
