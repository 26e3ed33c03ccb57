"""Projections, subscriptions and aggregates stop at lost events, with advice that helps."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

import pytest

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.event import (
    AggregateRoot,
    Event,
    EventStore,
    Outgoing,
    Projection,
    ProjectionRunner,
)
from tests.client.checkpoints.conftest import expire

pytestmark = pytest.mark.slow


class Seen(Projection):
    name, streams = "seen", "a*"

    def create(self, db):
        db.execute("CREATE TABLE seen (n)")

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS seen")

    def apply(self, event, db):
        db.execute("INSERT INTO seen VALUES (?)", (event.data,))


class Newer(Seen):
    revision = 2


@pytest.fixture(autouse=True)
def in_its_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def store_of(engine):
    return EventStore(engine, partitions=2)


async def append(engine, *numbers, stream="a", **options):
    for number in numbers:
        await store_of(engine).append(stream, Event("E", number), **options)


def rows():
    with closing(sqlite3.connect("views")) as db:
        return [n for (n,) in db.execute("SELECT n FROM seen")]


async def project(engine, first=None, kind=Seen):
    async with ProjectionRunner(store_of(engine), kind(), "views") as runner:
        if first:
            await getattr(runner, first)()
        await runner.catch_up()
    return rows()


@pytest.mark.parametrize(
    ("advice", "result"), [("rebuild", [1, 4, 5, 6]), ("accept_loss", [1, 2, 3, 4, 5, 6])]
)
def test_a_projection_keeps_its_tables_in_another_history(directory, advice, result):
    directory(append, 1)
    directory.copy()
    directory(append, 2, 3)
    directory(project)
    directory.put_back()

    async def work(engine):
        await append(engine, 4, 5, 6)
        with pytest.raises(OffsetOutOfRange, match=f"another history.*{advice}"):
            await project(engine)
        with pytest.raises(OffsetOutOfRange, match="would empty its tables"):
            await project(engine, kind=Newer)
        assert rows() == [1, 2, 3]
        assert await project(engine, advice) == result

    directory(work)


@pytest.mark.parametrize("streams", ["a", "*"])
def test_a_subscription_notices_another_history_after_every_event(directory, streams):
    async def read(engine, position=None):
        async with store_of(engine).subscribe(streams, position=position, live=False) as events:
            return [(event.data, str(events.checkpoint)) async for event in events]

    directory(append, 1)
    directory.copy()
    directory(append, 2, 3)
    after = dict(directory(read))
    directory.put_back()

    async def work(engine):
        await append(engine, 4, 5, 6)
        assert [*dict(await read(engine, after[1]))] == [4, 5, 6]
        for lost in (2, 3):
            with pytest.raises(OffsetOutOfRange, match="check_checkpoint"):
                await read(engine, after[lost])
            status = await engine.check_checkpoint("events", after[lost])
            assert [*dict(await read(engine, status.next))] == [4, 5, 6]

    directory(work)


def test_events_that_expire_in_a_partition_that_was_empty_stop_a_projection(place):
    async def work(engine):
        assert await project(engine) == []
        await append(engine, 1)
        await expire(engine, "events")
        with pytest.raises(OffsetOutOfRange, match=r"Retention.*--rebuild.*--accept-loss"):
            await project(engine)
        assert await project(engine, "accept_loss") == []
        await append(engine, 2)
        assert await project(engine) == [2]
        await expire(engine, "events")
        with pytest.raises(OffsetOutOfRange, match=r"would empty.*Run revision 1.*rebuild"):
            await project(engine, kind=Newer)
        assert await project(engine) == [2]
        assert await project(engine, "rebuild", Newer) == []
        assert await project(engine, kind=Newer) == []

    place.run_with_engine(work)


def test_a_new_projection_is_refused_if_the_oldest_events_have_expired(place):
    async def work(engine):
        await append(engine, 1)
        await expire(engine, "events")
        await append(engine, 2)
        (planner,) = ProjectionRunner(store_of(engine), Seen(), "views")._planners()
        (refusal,) = (await planner.plan(engine)).refusals
        with pytest.raises(OffsetOutOfRange, match=r"would lack the oldest.*--rebuild") as raised:
            await project(engine)
        assert str(raised.value) == refusal
        assert await project(engine, "rebuild") == [2]
        assert await project(engine) == [2]

    place.run_with_engine(work)


def test_markers_and_events_of_other_streams_that_it_has_passed_are_no_hole(place):
    async def work(engine):
        await engine.create_topic("mails")
        async with (
            ProjectionRunner(store_of(engine), Seen(), "views") as runner,
            background_tasks(runner.run()),
        ):
            await append(engine, 1)
            await asyncio.sleep(2)  # simulated time
            await append(engine, 0, stream="b", publish=Outgoing("mails", "hello"))
            await asyncio.sleep(2)
        await expire(engine, "events")
        await append(engine, 2)
        assert await project(engine) == [1, 2]

    place.run_with_engine(work)


def test_an_older_revision_replaces_a_newer_one_only_by_a_rebuild(place):
    async def work(engine):
        await append(engine, 1)
        async with ProjectionRunner(store_of(engine), Newer(), "views") as newer:
            with pytest.raises(Misuse, match=r"with revision 2.*rebuild"):
                await project(engine)
            assert await newer.catch_up() == 1
        assert await project(engine, "rebuild") == [1]

    place.run_with_engine(work)


class Total(AggregateRoot):
    def __init__(self):
        self.total = 0

    def apply(self, event):
        self.total += event.data


@pytest.mark.parametrize("cause", ["max_count", "max_age", "retention"])
@pytest.mark.parametrize("was_deleted", [False, True])
def test_an_aggregate_is_not_loaded_from_a_part_of_its_events(place, cause, was_deleted):
    async def work(engine):
        store, first = store_of(engine), int(was_deleted)
        if was_deleted:
            await append(engine, 1_000)
            await store.delete("a")
        await append(engine, 1, 10)
        if cause == "retention":
            await expire(engine, "events")
        else:
            await store.configure("a", **{cause: 1 if cause == "max_count" else "2s"})
        await asyncio.sleep(5)  # simulated time, in which they get too old or are deleted
        await append(engine, 100)
        with pytest.raises(OffsetOutOfRange, match=f"versions {first} to {first + 1} are hidden"):
            await store.load_aggregate("a", Total)
        if cause == "retention":
            await store.snapshot("a", await store.load_aggregate("a", Total, allow_missing=True))
        else:
            await store.configure("a")
        loaded = await store.load_aggregate("a", Total)
        assert (loaded.total, loaded.version) == (100 if cause == "retention" else 111, first + 2)

    place.run_with_engine(work)


def test_a_snapshot_that_covers_hidden_events_is_found_behind_many_settings(place):
    async def work(engine):
        store = store_of(engine)
        await append(engine, 1, 10)
        await store.snapshot("a", await store.load_aggregate("a", Total))
        await append(engine, 100)
        for _ in range(12):
            await store.configure("a", max_count=1)
        assert (await store.load_aggregate("a", Total)).total == 111

    place.run_with_engine(work)
