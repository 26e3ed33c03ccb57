"""A projection reads events as its application does, and deals with those that fail."""

from __future__ import annotations

import asyncio
import os
import pickle
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.event import (
    Event,
    EventStore,
    Projection,
    ProjectionRunner,
    SubjectKeys,
    projection,
)
from aegis_cluster.event.projections import dead_letters
from aegis_cluster.testing.postgres_server import postgres
from tests.databases.servers import sql
from tests.needs import needs_postgres


class Paid(Projection):
    name = "paid"

    def __init__(self, revision=1):
        self.revision = revision

    def create(self, db):
        db.execute("CREATE TABLE paid (n int CHECK (n < 1000))")

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS paid")

    def apply(self, event, db):
        db.execute("INSERT INTO paid VALUES (0)")
        db.execute(f"INSERT INTO paid VALUES ({event.data['n']})")


TOTAL = "SELECT sum(n), count(*) FROM paid"


def in_cents(event):
    return Event("Cents", {"n": event.data["n"] * 100})


def in_dimes(event):
    return Event("Cents", {"n": event.data["n"] * 10})


def like(store, **options):
    return EventStore(store.engine, store.topic, partitions=2, **options)


async def total(store, target, revision=1, **options):
    async with ProjectionRunner(store, Paid(revision), target, **options) as running:
        await running.catch_up()
        return running.query(TOTAL)[0]


async def letters(store):
    async with store.engine.subscribe("paid.dead", start="earliest") as subscriber:
        count = (await store.engine.offsets("paid.dead"))[0].high_watermark
        return [await anext(subscriber) for _ in range(count)]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=needs_postgres())])
def target(request, tmp_path):
    if request.param == "sqlite":
        yield tmp_path / "views.db"
    else:
        with postgres() as server:
            yield server.dsn


@pytest.mark.timeout(300)
def test_failing_events_are_named_skipped_or_sent_once(store_run, target):
    async def work(store):
        amounts = [{"n": 1}, {}, {"n": 2}, {"n": 5000}, {"n": 3}]
        await store.append("a", [Event("Paid", data) for data in amounts])
        with pytest.raises(KeyError, match=r"'paid' failed at version 1 of stream 'a' \(Paid\)"):
            await total(store, target)
        for _ in range(2):
            assert await total(store, target, on_error="dead_letter") == (6, 6)
        dead = await letters(store)
        assert [(message.key, message.payload) for message in dead] == [
            ("a", {}),
            ("a", {"n": 5000}),
        ]
        assert "KeyError: 'n'" in str(dead[0].headers["error"])
        assert await total(store, target, 2, on_error="skip") == (6, 6)
        assert len(await letters(store)) == 2

    store_run(work)


@needs_postgres()
@pytest.mark.timeout(300)
def test_an_event_that_fails_only_at_the_commit_is_named_and_skipped(store_run):
    class Chain(Projection):
        name = "chain"

        def create(self, db):
            db.execute(
                "CREATE TABLE chain (n int UNIQUE, next int REFERENCES chain (n)"
                " INITIALLY DEFERRED)"
            )

        def apply(self, event, db):
            db.execute("INSERT INTO chain VALUES (%s, %s)", event.data)

    async def numbers(store, dsn, **options):
        async with ProjectionRunner(store, Chain(), dsn, **options) as running:
            await running.catch_up()
            return [n for (n,) in running.query("SELECT n FROM chain ORDER BY 1")]

    async def work(store):
        links = [[0, 1], [1, None], [2, 99], [3, 4], [4, None], [5, 98], [6, 0]]
        await store.append("a", [Event("Linked", link) for link in links])
        with postgres() as server:
            with pytest.raises(Exception, match=r"(?s)foreign key.*failed at version 2 of"):
                await numbers(store, server.dsn)
            assert await numbers(store, server.dsn, on_error="skip") == [0, 1, 3, 4, 6]

    store_run(work)


def test_a_dead_letter_survives_a_crash_and_has_no_personal_data(store_run, tmp_path, monkeypatch):
    keys, path = SubjectKeys(tmp_path / "keys"), tmp_path / "views.db"

    async def work(plain):
        store = like(plain, subject_keys=keys)
        await store.append("a", Event("Paid", {"n": "ann"}, subject="ann"))
        monkeypatch.setattr(Paid, "apply", lambda _, event, db: int(event.data["n"]))
        with monkeypatch.context() as patch:
            patch.setattr(dead_letters, "publish", lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await total(store, path, on_error="dead_letter")
        await total(store, path, on_error="dead_letter")
        (dead,) = await letters(store)
        assert (dead.payload, "ann" in str(dead.headers)) == (None, False)
        await store.append("a", Event("Paid", {"n": 1}, subject="ann"))
        with pytest.raises(Misuse, match="with subject_keys, which this store lacks"):
            await total(plain, path)

    store_run(work)
    keys.close()


@pytest.mark.timeout(300)
def test_a_missing_table_skips_no_event_and_is_still_the_drivers_error(store_run, target):
    is_file = isinstance(target, Path)

    async def work(store):
        await total(store, target)
        if is_file:
            sqlite3.connect(target).execute("DROP TABLE paid").connection.close()
        else:
            sql(target, "DROP TABLE paid")
        await store.append("a", Event("Paid", {"n": 1}))
        with pytest.raises(ConfigError, match=r'table: paid|"paid" does not exist') as caught:
            await total(store, target, on_error="skip")
        return caught.value

    error = store_run(work)
    assert isinstance(error, type(error.__cause__))
    assert error.sqlite_errorname == "SQLITE_ERROR" if is_file else error.pgcode == "42P01"
    assert type(pickle.loads(pickle.dumps(error))) is ConfigError


def test_tables_get_no_event_without_the_upcaster_that_they_began_with(store_run, tmp_path):
    path = tmp_path / "views.db"

    async def work(plain):
        store = like(plain, upcasters={"Paid": in_cents})
        await store.append("a", [Event("Paid", {"n": 1}), Event("Tip", {"n": 2})])
        assert await total(store, path) == (102, 4)
        await store.append("a", Event("Tip", {"n": 3}))
        await store.append("a", Event("Paid", {"n": 4}))
        with pytest.raises(Misuse, match="with the upcaster of 'Paid', which this store lacks"):
            await total(plain, path)
        assert await total(store, path) == (505, 8)
        assert await total(plain, path, 2) == (10, 8)

    store_run(work)


@pytest.mark.parametrize(
    ("upcasters", "why"),
    [
        ({"Paid": in_dimes}, "another version of the upcaster of 'Paid'"),
        ({"Paid": in_cents, "Tip": in_cents}, "without the upcaster of 'Tip'"),
    ],
)
def test_other_upcasters_are_refused_on_request(store_run, tmp_path, caplog, upcasters, why):
    path = tmp_path / "views.db"

    async def work(plain):
        old, new = like(plain, upcasters={"Paid": in_cents}), like(plain, upcasters=upcasters)
        await old.append("a", [Event("Paid", {"n": 1}), Event("Tip", {"n": 2})])
        await total(old, path)
        await total(like(plain, upcasters={"Paid": in_cents, "Refund": in_dimes}), path)
        assert "were built" not in caplog.text
        with pytest.raises(Misuse, match=why):
            await total(new, path, on_edit="refuse")
        await old.append("a", Event("Tip", {"n": 3}))
        assert await total(old, path) == (105, 6)

    store_run(work)


def test_a_store_of_another_topic_adds_nothing(store_run, tmp_path):
    async def work(store):
        other = EventStore(store.engine, "other")
        for each, count in (store, 1), (other, 3):
            for _ in range(count):
                await each.append("a", Event("Paid", {"n": 1}))
        await total(store, tmp_path / "views.db")
        with pytest.raises(Misuse, match="this store reads other"):
            await total(other, tmp_path / "views.db")

    store_run(work)


@pytest.mark.timeout(300)
def test_live_follows_the_commits_of_another_runner(store_run, target, monkeypatch):
    monkeypatch.setattr(projection, "LIVE_S", 0.01)

    async def work(store):
        async with ProjectionRunner(store, Paid(), target) as idle:
            shown = idle.live(TOTAL)
            assert await anext(shown) == [(None, 0)]
            for count in 1, 2:
                changed = asyncio.ensure_future(anext(shown))
                await store.append("a", Event("Paid", {"n": 5}))
                await total(store, target)
                assert await changed == [(5 * count, 2 * count)]
            await shown.aclose()

    store_run(work)


def test_a_lost_rebuild_is_repeated_but_a_chosen_way_back_is_not_undone(store_run, tmp_path):
    path = tmp_path / "views.db"

    async def work(store):
        await store.append("a", Event("Paid", {"n": 1}))
        await total(store, path)
        with closing(sqlite3.connect(path)) as db, closing(sqlite3.connect(":memory:")) as copy:
            db.backup(copy)
            async with ProjectionRunner(store, Paid(2), path) as newer:
                shown, running = newer.live(TOTAL), asyncio.ensure_future(newer.run())
                await anext(rows async for rows in shown if rows == [(1, 2)])
                copy.backup(db)
                await store.append("a", Event("Paid", {"n": 2}))
                await anext(rows async for rows in shown if rows == [(3, 4)])
                async with ProjectionRunner(store, Paid(1), path) as older:
                    await older.rebuild()
                await store.append("a", Event("Paid", {"n": 3}))
                with pytest.raises(Misuse, match="another program has rebuilt it"):
                    await running

    store_run(work)


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_the_command_uses_the_applications_store_or_refuses(tmp_path):
    (tmp_path / "views.py").write_text(
        "from tests.event.test_projection_inputs import *\n"
        "def make_store(engine): return EventStore(engine, upcasters={'Paid': in_cents})"
    )

    def project(*more):
        command = [sys.executable, "-m", "aegis_cluster", "event", "project", "views:Paid"]
        command += ["--file", "views.db", "--bootstrap", "./data", "--rebuild", *more]
        env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)

    async def build():
        async with StreamingEngine.open(tmp_path / "data") as engine:
            store = EventStore(engine, upcasters={"Paid": in_cents})
            await store.append("a", [Event("Paid", {"n": n}) for n in (1, 50)])
            await total(store, tmp_path / "views.db", on_error="skip")

    asyncio.run(build())
    assert "--store" in project().stderr
    done = project("--store", "views:make_store", "--on-error", "skip")
    assert "1 event applied, 1 skipped" in done.stdout, done.stderr
    with closing(sqlite3.connect(tmp_path / "views.db")) as db:
        assert db.execute(TOTAL).fetchall() == [(100, 2)]
        db.executescript("DROP TABLE paid; CREATE VIEW paid AS SELECT 1")
    done = project("--store", "views:make_store")
    assert (done.returncode, "DROP VIEW" in done.stderr) == (1, True), done.stderr


def test_an_edited_constant_of_an_upcaster_rebuilds_the_tables(store_run, tmp_path):
    def scaled(plain, factor):
        upcasters = {"Paid": lambda event: Event("Cents", {"n": event.data["n"] * factor})}
        return like(plain, upcasters=upcasters)

    async def work(plain):
        for count, factor in enumerate((10, 10, 100), 1):
            await plain.append("a", Event("Paid", {"n": 1}))
            found = await total(scaled(plain, factor), tmp_path / "views.db")
            assert found == (count * factor, 2 * count)

    store_run(work)
