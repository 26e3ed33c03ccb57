"""Projections into PostgreSQL: each event once, and rebuilds beside the old tables."""

from __future__ import annotations

import asyncio
from contextlib import closing
from decimal import Decimal

import pytest

from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.event import (
    Event,
    PostgresTarget,
    Projection,
    ProjectionRunner,
    StateProjection,
    projection,
    reader,
)
from aegis_cluster.testing.postgres_server import postgres
from tests.needs import needs_postgres

pytestmark = needs_postgres()
TOTAL = "SELECT total FROM totals"


@pytest.fixture(scope="module")
def shared():
    with postgres() as server:
        yield server


@pytest.fixture
def server(shared, monkeypatch):
    monkeypatch.setattr(projection, "EVENTS_PER_COMMIT", 2)
    monkeypatch.setattr(reader, "CHUNK_EVENTS", 1)
    sql(shared, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return shared


def sql(server, text):
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchall() if cursor.description else None


class Paid(Projection):
    name = "paid 100%"

    def __init__(self, revision=1, then=lambda event, db: None):
        self.revision, self.then = revision, then

    def create(self, db):
        db.execute(
            "CREATE TYPE kind AS ENUM ('cash'); CREATE TABLE paid (id serial PRIMARY KEY, n int, k"
            " kind); CREATE FUNCTION same(kind) RETURNS kind RETURN $1;"
            " CREATE VIEW totals AS SELECT sum(n) AS total FROM paid"
        )

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS paid CASCADE; DROP TYPE IF EXISTS kind CASCADE")

    def apply(self, event, db):
        db.execute("INSERT INTO paid (n) VALUES (%s)", (event.data * self.revision,))
        self.then(event, db)


async def pay(store, numbers):
    for number in numbers:
        await store.append(f"s-{number}", Event("Paid", number))


async def caught_up(store, chosen, target):
    async with ProjectionRunner(store, chosen, target) as running:
        return await running.catch_up()


def test_old_tables_answer_until_an_interrupted_rebuild_is_complete(store_run, server, tmp_path):
    seen, outage = set(), tmp_path / "outage"  # an edit instead would begin the rebuild again
    outage.touch()

    def look(event, _):
        seen.update(sql(server, TOTAL))
        if event.data == 6 and outage.exists():
            raise ZeroDivisionError

    async def work(store):
        await pay(store, range(1, 7))
        async with ProjectionRunner(store, Paid(), server.dsn) as old:
            await asyncio.gather(old.catch_up(), caught_up(store, Paid(), server.dsn))
            sql(server, "CREATE ROLE web; GRANT SELECT ON totals TO web")
            with pytest.raises(ZeroDivisionError):
                await caught_up(store, Paid(2, look), server.dsn)
            outage.unlink()
            seen.clear()
            await pay(store, [7])
            await old.catch_up()
            assert await caught_up(store, Paid(2, look), server.dsn) <= 3
            assert (seen, old.query(TOTAL)) == ({(28,)}, [(56,)])
            with pytest.raises(Misuse, match="no longer of revision 1"):
                await old.catch_up()
        async with ProjectionRunner(store, Paid(2, look), server.dsn) as running:
            await asyncio.gather(running.rebuild(), running.catch_up())
            assert (seen, running.query(TOTAL)) == ({(28,), (56,)}, [(56,)])

    store_run(work)
    assert sql(server, "SELECT has_table_privilege('web', 'totals', 'SELECT')") == [(True,)]
    assert sql(server, "SELECT nspname FROM pg_namespace WHERE nspname LIKE 'aegis%'") == []


def test_a_projection_waits_through_a_crash_and_cannot_end_its_transaction(store_run, server):
    crashes = [3]

    def crash(event, _):
        if event.data in crashes:
            crashes.clear()
            server.kill()
            server.start()

    async def work(store):
        await pay(store, range(1, 5))
        for text in ("COMMIT", "SELECT 1; END; BEGIN", "ROLLBACK", "ROLLBACK; BEGIN READ WRITE"):
            with pytest.raises(Misuse, match="end the transaction"):
                await caught_up(
                    store, Paid(1, lambda _, db, text=text: db.execute(text)), server.dsn
                )
        await caught_up(store, Paid(1, crash), server.dsn)
        with pytest.raises(ConfigError, match="does not exist"):
            await caught_up(store, Paid(), server.dsn.replace("/postgres?", "/other?"))

    store_run(work)
    assert (crashes, sql(server, TOTAL)) == ([], [(10,)])


def test_a_rebuild_writes_to_other_tables_only_in_place_and_states_keep_types(store_run, server):
    class Sums(StateProjection):
        name = "sums 100%?"

        def fold(self, state, event):
            return {"sum": Decimal("0.10") if event.data == 1 else event.data}

    async def work(store):
        await pay(store, [1, 2])
        await caught_up(store, Paid(), server.dsn)
        outside = Paid(2, lambda _, db: db.execute("UPDATE public.paid SET k = NULL"))
        with pytest.raises(Misuse, match=r"changes public\.paid.*rebuild_in_place"):
            await caught_up(store, outside, server.dsn)
        await caught_up(store, outside, PostgresTarget(server.dsn, rebuild_in_place=True))
        assert sql(server, TOTAL) == [(6,)]
        async with ProjectionRunner(store, Sums(), server.dsn) as running:
            await running.rebuild()
            assert running.states() == {"s-1": {"sum": Decimal("0.10")}, "s-2": {"sum": 2}}
            assert running.state("s-1") == {"sum": Decimal("0.10")}

    store_run(work)
