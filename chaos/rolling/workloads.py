"""Workloads for clients of both releases, in addition to those of `chaos.processes`.

Steady writers measure the gaps between acknowledgements. Several clients append to the same event
streams, consumers share a persistent subscription, and instances of a stream processor count
messages. Except for the events, all of them use the topic to which everyone writes.

The rule it protects: only public names of release 0.1.0 are used.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from aegis_cluster import LockLost, Message, OutcomeUnknown, PersistentConfig, Refused
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.event import Event, EventStore, ExpectedVersion, WrongExpectedVersion
from aegis_cluster.stream import Count, StreamProcessor
from chaos.processes.recording import TOPIC, now_us
from chaos.processes.workloads import PAUSE_S, POLL_S, TIMEOUT_S, Client, key_of

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from chaos.processes.recording import Recorder

PREFIX: Final = "rolling-"
"""The prefix of the files with notes that the history of `chaos.processes` does not have."""
EVENTS: Final = "events"
STREAMS: Final = ("account-1", "account-2", "account-3")
CREW: Final = "crew"
COUNTER: Final = "counter"
COUNTS: Final = "counts"
COMMIT_INTERVAL: Final = timedelta(seconds=1)
"""Longer than a commit takes; otherwise a processor of 0.1.0 would handle only one record per
commit."""
WAIT_MAX_S: Final = 60.0
"""The timeout of the crew and the processor, which would end at the first call that fails."""
HANDED: Final = 50
"""The number of messages that a consumer takes at a time."""


async def write_steadily(client: Client, notes: Recorder, partition: int, pause_s: float) -> None:
    """Write one message after another, and note the time between two acknowledgements."""
    engine = await client.engine()
    producer = f"{client.name}.steady{partition}"
    last = now_us()
    while not client.stopping.is_set():
        value = client.value()
        write = client.recorder.send(producer, partition, value)
        message = Message(key=key_of(partition, client.partitions), payload=value)
        if await client.settle(write, engine.publish(TOPIC, message)):
            now = now_us()
            notes.note("written", writer=producer, after_us=now - last)
            last = now
        await asyncio.sleep(pause_s)
    await engine.close()


async def race(client: Client, notes: Recorder, pause_s: float) -> None:
    """Append at the last known version, in competition with other clients."""
    engine = await client.engine()
    store = EventStore(engine, EVENTS, partitions=2)
    known = dict.fromkeys(STREAMS, int(ExpectedVersion.NO_STREAM))
    while not client.stopping.is_set():
        stream = client.rng.choice(STREAMS)
        events = [Event("Added", {"by": client.name}) for _ in range(client.rng.randint(1, 3))]
        expected, invoked, outcome, version = known[stream], now_us(), "unknown", -1
        for _ in range(3):  # repeat the same ids while the outcome is unknown
            try:
                done = await store.append(
                    stream, events, expected_version=expected, timeout=TIMEOUT_S
                )
            except WrongExpectedVersion as error:
                outcome, version = "refused", error.actual
                known[stream] = version
            except OutcomeUnknown, RequestTimeout:
                continue
            else:
                outcome, version = "ok", done.first_version
                known[stream] = version + len(events) - 1
            break
        notes.note(
            "append",
            stream=stream,
            ids=[str(event.event_id) for event in events],
            expected=expected,
            invoked=invoked,
            outcome=outcome,
            version=version,
        )
        await asyncio.sleep(client.rng.uniform(0, 2 * pause_s))
    await engine.close()


async def compete(client: Client, notes: Recorder) -> None:
    """Consume messages as a member of the crew; note each delivery and each acknowledgement."""
    engine = await client.engine()
    engine.request_timeout = WAIT_MAX_S
    config = PersistentConfig(ack_timeout="10s", max_deliveries=None, max_in_flight=4 * HANDED)

    async def settle(message: LeasedMessage) -> None:
        place = (message.partition, message.offset)
        try:
            await message.ack()
        except OutcomeUnknown:
            notes.note("unsure", place=place)
        except LockLost, Refused:
            pass
        else:
            notes.note("acknowledged", place=place)

    async with engine.persistent_subscription(TOPIC, CREW, config) as crew:
        while not client.ends.done():
            try:
                messages = await crew.poll(HANDED, timeout=POLL_S)
            except OutcomeUnknown, Refused:
                await asyncio.sleep(PAUSE_S)
                continue
            if messages:
                notes.note(
                    "got", places=[(message.partition, message.offset) for message in messages]
                )
                # If a message was delivered twice, only the later delivery is valid. If both are
                # acknowledged at once, 0.1.0 refuses both.
                latest = {(message.partition, message.offset): message for message in messages}
                await asyncio.gather(*map(settle, latest.values()))
    await engine.close()


async def count(client: Client, state: Path) -> None:
    """Run an instance of a processor that counts the messages of each key."""
    engine = await client.engine()
    engine.request_timeout = WAIT_MAX_S
    processor = StreamProcessor(engine, COUNTER, state_dir=state, commit_interval=COMMIT_INTERVAL)
    processor.source(TOPIC).aggregate(Count()).sink(COUNTS)
    async with await processor.start():  # its end raises the error that stopped it, if any
        await asyncio.shield(client.ends)
    await engine.close()
