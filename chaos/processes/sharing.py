"""Members of a consumer group, which join, handle messages for a while, and leave.

The idea: a member notes what it has handled before it acknowledges it, so a committed position is
never ahead of the history. The next owner of a partition must start at that position. If it starts
later, messages were skipped, and no member will get them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster import Offset, SubscribeConfig
from aegis_cluster.errors import AegisError, OutcomeUnknown, Refused
from chaos.processes.workloads import FINISH_S, PAUSE_S, POLL_S, Client, Subscribed

if TYPE_CHECKING:
    from aegis_cluster import ReceivedMessage, StreamingEngine, Subscriber

GROUP: Final = "workers"
SESSION: Final = "3s"
LIFE_S: Final = (3.0, 9.0)
"""The time after which a member leaves, so that others take over its partitions."""


async def share(client: Client) -> None:
    """Run one member after another, until the group has handled everything after the last fault."""
    engine = await client.engine()
    config = SubscribeConfig(
        group_id=GROUP, ack_mode="manual", start=Offset.EARLIEST, session_timeout=SESSION
    )
    loop = asyncio.get_running_loop()
    deadline: float | None = None
    while deadline is None or loop.time() < deadline:
        member = client.member_name()
        until = loop.time() + client.rng.uniform(*LIFE_S)
        async with Subscribed(engine, config) as subscriber:
            while loop.time() < until and not (
                client.ends.done() and await is_done(client, engine, GROUP)
            ):
                await _handle_some(client, subscriber, member)
        if client.ends.done():
            deadline = deadline or loop.time() + FINISH_S
            if await is_done(client, engine, GROUP):
                break
    await engine.close()


async def _handle_some(client: Client, subscriber: Subscriber, member: str) -> None:
    try:
        messages: list[ReceivedMessage] = await subscriber.poll(timeout=POLL_S)
    except Refused, OutcomeUnknown:
        await asyncio.sleep(PAUSE_S)
        return
    if not messages:
        return
    places = [(found.partition, found.offset) for found in messages]
    client.recorder.note("handled", member=member, places=places)
    for message in messages:
        await message.ack()


async def is_done(client: Client, engine: StreamingEngine, group: str) -> bool:
    """Whether a group has committed all positions up to the ends."""
    try:
        positions = await engine.group(group).positions(timeout=POLL_S)
    except AegisError:
        return False
    ends = client.ends.result()
    reached = {place.partition: offset for place, offset in positions.items()}
    return all(reached.get(partition, 0) >= end for partition, end in ends.items())
