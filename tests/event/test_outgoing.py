"""Messages that are published with an append are stored together with its events, or not at all."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.errors import (
    InvalidTopic,
    MessageTooLarge,
    Misuse,
    TopicNotFound,
    UnsupportedPayload,
    WrongExpectedVersion,
)
from aegis_cluster.event import Event, ExpectedVersion, Outgoing
from tests.places import in_simulated_time


async def payloads(engine):
    return [message.payload for message in await engine.history("mails", 100)]


@in_simulated_time
def test_messages_come_once_with_their_events(store_run):
    async def work(store):
        engine, placed = store.engine, Event("Placed")
        await engine.create_topic("mails")
        mails = [Outgoing("mails", "thanks", key="k"), Outgoing("mails", "pay", delay="5s")]
        for _ in range(2):  # the second one is a repeat
            assert (await store.append("order-1", placed, publish=mails)).version == 0
        new = ExpectedVersion.NO_STREAM
        with pytest.raises(WrongExpectedVersion):
            await store.append("order-1", Event("Placed"), expected_version=new, publish=mails)
        await asyncio.sleep(2)
        assert await payloads(engine) == ["thanks"]
        await asyncio.sleep(5)
        assert await payloads(engine) == ["thanks", "pay"]

    store_run(work)


@in_simulated_time
def test_no_event_is_stored_without_its_messages(store_run):
    async def work(store):
        await store.engine.create_topic("mails")
        for wrong, error in (
            (Outgoing("missing", 1), TopicNotFound),
            (Outgoing("missing", 1, delay=1), TopicNotFound),
            (Outgoing("mails", bytes(2_000_000)), MessageTooLarge),
            (Outgoing("mails", object()), UnsupportedPayload),
            (Outgoing("mails", 1, delay=-1), Misuse),
            (Outgoing(store.topic, 1), InvalidTopic),
            (("mails", 1), Misuse),
        ):
            with pytest.raises(error):
                await store.append("order", Event("Placed"), publish=[Outgoing("mails", 0), wrong])
        assert await store.load("order") == []
        await store.append("order", Event("Placed"), publish=Outgoing("mails", "only"))
        await asyncio.sleep(1)
        assert await payloads(store.engine) == ["only"]

    store_run(work)
