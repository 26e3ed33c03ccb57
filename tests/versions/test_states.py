"""States that release 0.1 cannot read are stored only in a finalized cluster.

A single node finalizes itself when it has such a state to store.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import suppress
from datetime import UTC, datetime
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, versions
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import UnsupportedPayload, UnsupportedVersion
from aegis_cluster.event import AggregateRoot, Event, EventStore, ProjectionRunner, StateProjection
from aegis_cluster.stream import Aggregator, StreamProcessor
from tests.shop_models import Line
from tests.waiting import WAIT_MAX_S

BERLIN = datetime(2024, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


class Last(StateProjection):
    name = "last"

    def fold(self, state, event):
        factories = {"pair": lambda: (1, 2), "time": lambda: datetime(2024, 1, 1, tzinfo=UTC)}
        factories["id"] = lambda: UUID(int=1)
        return {"it": factories.get(event.data["kind"], lambda: event.data["kind"])()}


@pytest.fixture
def with_others(monkeypatch):
    """Act as a cluster of several nodes, which only its operator can finalize."""

    async def supports_feature(self, addition, deadline) -> bool:
        return versions.supports_feature(addition, self.metadata.release)

    monkeypatch.setattr(ClusterClient, "supports_feature", supports_feature)


async def projected(upgraded, *kinds):
    """Return the state after events of these kinds, and its stored form."""
    async with StreamingEngine.open(upgraded.engine) as engine:
        store = EventStore(engine, partitions=1)
        await store.append("a", [Event("Made", {"kind": kind}) for kind in kinds])
        async with ProjectionRunner(store, Last(), upgraded.folder / "last.sqlite") as running:
            await running.catch_up()
            found = running.state("a")
    with sqlite3.connect(upgraded.folder / "last.sqlite") as db:
        ((stored,),) = db.execute('SELECT state FROM "state of last"').fetchall()
    return found, stored


def test_states_that_json_can_represent_do_not_finalize_the_node(upgraded) -> None:
    assert asyncio.run(projected(upgraded, "text")) == ({"it": "text"}, '{"it":"text"}')
    assert upgraded.release == 1


def test_a_single_node_finalizes_itself_to_store_other_states(upgraded, caplog) -> None:
    found, stored = asyncio.run(projected(upgraded, "text", "pair"))
    assert found == {"it": (1, 2)}
    assert type(stored) is bytes
    assert upgraded.release == 2, "a way back to that release is left"
    assert "cannot read: states of a `StateProjection`" in caplog.text


def test_a_cluster_stores_states_for_the_first_release_until_it_is_finalized(
    upgraded, with_others
) -> None:
    found, stored = asyncio.run(projected(upgraded, "pair"))
    assert found == {"it": [1, 2]}
    assert json.loads(stored) == found
    with pytest.raises(UnsupportedPayload, match="run `aegis cluster finalize` first"):
        asyncio.run(projected(upgraded, "time"))
    assert upgraded.release == 1


class Arrival(Aggregator):
    """Keeps a time with a time zone and returns the zone."""

    def initial(self):
        return None

    def add(self, state, value):
        return BERLIN if state is None else state

    def result(self, state):
        return str(state.tzinfo)


async def zones(upgraded) -> list[str]:
    """Return the zone of a time in a processor's state, before and after the state was stored."""
    async with StreamingEngine.open(upgraded.engine) as engine:
        for topic in ("in", "out"):
            await engine.create_topic(topic)
        processor = StreamProcessor(engine, application_id="a", state_dir=upgraded.folder / "state")
        processor.source("in").aggregate(Arrival()).sink("out")
        running = await processor.start()
        found = []
        async with engine.subscribe("out", SubscribeConfig(start=Offset.EARLIEST)) as results:
            for _ in range(2):
                await engine.publish("in", Message(key="k", payload=1))
                found += [message.payload for message in await results.poll(1, timeout=60)]
        await running.stop()
        return found


def test_a_single_node_finalizes_itself_to_store_time_zones(upgraded, caplog) -> None:
    assert asyncio.run(zones(upgraded)) == ["Europe/Berlin", "Europe/Berlin"]
    assert upgraded.release == 2, "a way back to that release is left"
    assert "cannot read: state of processors: times with a `ZoneInfo`" in caplog.text


def test_a_cluster_stores_time_zones_as_fixed_offsets_until_it_is_finalized(
    upgraded, with_others
) -> None:
    assert asyncio.run(zones(upgraded)) == ["Europe/Berlin", "UTC+02:00"]
    assert upgraded.release == 1


async def kept_model(upgraded, value=None):
    async with StreamingEngine.open(upgraded.engine) as engine:
        await engine.create_topic("in", exist_ok=True)
        await engine.publish("in", value or Line("tea"), key="k")
        processor = StreamProcessor(engine, "a", state_dir=upgraded.folder / "s", on_error="skip")
        processor.table("in", type=None if value else Line)
        async with await processor.start() as running, asyncio.timeout(WAIT_MAX_S):
            while not running.totals.read:
                with suppress(TimeoutError):
                    await asyncio.wait_for(running.wait(), 0.02)


def test_a_single_node_finalizes_itself_to_store_models(upgraded) -> None:
    asyncio.run(kept_model(upgraded))
    assert upgraded.release == 3


def test_a_cluster_stores_no_models_until_it_is_finalized(upgraded, with_others) -> None:
    with pytest.raises(UnsupportedVersion, match=r"Models in a processor.*cluster finalize"):
        asyncio.run(kept_model(upgraded))
    assert upgraded.release == 1


class Account(AggregateRoot):
    def apply(self, event):
        self.id = event.data


async def kept_snapshot(upgraded, value):
    async with StreamingEngine.open(upgraded.engine) as engine:
        store = EventStore(engine, partitions=1)
        await store.append("a", [Event("Opened", value)])
        await store.snapshot("a", await store.load_aggregate("a", Account))


@pytest.mark.parametrize(
    ("keep", "value"), [(kept_model, UUID(int=1)), (kept_snapshot, UUID(int=1)), (projected, "id")]
)
def test_a_uuid_in_state_needs_a_finalized_cluster(upgraded, with_others, monkeypatch, keep, value):
    with pytest.raises((UnsupportedVersion, UnsupportedPayload), match="cluster finalize"):
        asyncio.run(keep(upgraded, value))
    assert upgraded.release == 1
    monkeypatch.undo()
    asyncio.run(keep(upgraded, value))
    assert upgraded.release == 4
