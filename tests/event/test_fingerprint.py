"""Snapshots with the digest of release 0.5 are used until their upcasters are edited."""

from __future__ import annotations

from decimal import Decimal

import pytest

from aegis_cluster.basics.fingerprints import upgrades
from aegis_cluster.errors import Forbidden
from aegis_cluster.event import AggregateRoot, Event, EventStore
from aegis_cluster.event.fingerprint import SnapshotInputs


class Account(AggregateRoot):
    def __init__(self):
        super().__init__()
        self.cents = 0

    def apply(self, event):
        self.cents += event.data["n"]


def with_rate(store, rate: int) -> EventStore:
    factor = Decimal(rate)
    upcasters = {"Paid": lambda event: Event("Cents", {"n": int(event.data["n"] * factor)})}
    return EventStore(store.engine, store.topic, partitions=2, upcasters=upcasters)


async def store_snapshot(store, stream: str) -> None:
    """It has one cent more than a replay gives."""
    await store.append(stream, Event("Paid", {"n": 5}))
    account = await store.load_aggregate(stream, Account)
    account.cents += 1
    await store.snapshot(stream, account)


async def cents(store, stream: str) -> int:
    return (await store.load_aggregate(stream, Account)).cents


@pytest.fixture
def store_old_snapshots(monkeypatch):
    async def store_them(store):
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotInputs, "fields", lambda self: {"made_from": self.legacy_digest})
            for stream in ("a", "b"):
                await store_snapshot(with_rate(store, 10), stream)

    return store_them


def test_an_edited_constant_invalidates_a_snapshot(store_run):
    async def work(store):
        await store_snapshot(with_rate(store, 10), "a")
        return [await cents(with_rate(store, rate), "a") for rate in (10, 100, 10)]

    assert store_run(work) == [51, 500, 51]


def test_a_new_snapshot_has_the_digest_that_release_0_5_compares(store_run):
    async def work(plain):
        store = with_rate(plain, 10)
        await store_snapshot(store, "a")
        (event,) = [
            each async for each in store._settings_events("a", None, store.engine.deadline(None))
        ]
        assert event.data["made_from"] == upgrades.snapshot_digest([["cents"], store.upcasters])

    store_run(work)


def test_one_load_protects_all_old_snapshots_from_later_edits(store_run, store_old_snapshots):
    async def work(store):
        await store_old_snapshots(store)
        assert await cents(with_rate(store, 10), "a") == 51
        assert await cents(with_rate(store, 100), "b") == 500
        assert await cents(with_rate(store, 10), "b") == 51
        assert [info.stream for info in await store.streams()] == ["a", "b"]
        async with store.subscribe(live=False) as events:
            assert [event.event_type async for event in events] == ["Paid", "Paid"]

    store_run(work)


def test_a_reader_that_may_not_write_uses_old_snapshots(
    store_run, store_old_snapshots, monkeypatch
):
    attempts = []

    async def refuse(_store, _stream, event):
        attempts.append(event)
        raise Forbidden("The user may not write.")

    async def work(store):
        await store_old_snapshots(store)
        monkeypatch.setattr(EventStore, "_append_note", refuse)
        reader = with_rate(store, 10)
        return [await cents(reader, stream) for stream in ("a", "b")]

    assert store_run(work) == [51, 51]
    assert len(attempts) == 1
