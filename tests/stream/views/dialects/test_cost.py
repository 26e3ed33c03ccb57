"""The options that lower the cost of views, and the work that is left out without any."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest

from aegis_cluster.errors import ConfigError, ProcessingFailed, RequestTimeout
from aegis_cluster.stream import MaterializedView, StreamProcessor
from aegis_cluster.stream.runtime.pacing import HURRY_S, ViewPacing
from aegis_cluster.stream.views.dialects import recomputation
from aegis_cluster.stream.views.dialects.postgres.session import PostgresSession
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import run
from tests.databases.servers import standby_of
from tests.needs import needs_postgres
from tests.stream.views.dialects.judging import MARIADB, MYSQL, answer_of
from tests.stream.views.dialects.test_commands import planned, written
from tests.stream.views.dialects.test_running import _quick, running, shop, until  # noqa: F401
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MEDIAN = "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY total) AS median FROM orders"
ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, total int)", "INSERT INTO orders VALUES (1, 7)"


def test_a_worker_gathers_changes_unless_somebody_waits():
    pacing = ViewPacing(60)
    assert not pacing.is_gathering(0)
    pacing.caught_up(0)
    assert [pacing.is_gathering(now) for now in (1, 59, 60)] == [True, True, False]
    pacing.hurry(10)
    assert [pacing.is_gathering(now) for now in (10, 10 + HURRY_S)] == [False, True]


def test_wait_does_not_wait_for_the_freshness(shop, tmp_path):  # noqa: F811
    queries = {"v": "SELECT sum(total) AS n FROM orders", "w": "SELECT hex(item) AS h FROM orders"}

    async def work():
        async with running(tmp_path, shop, queries, freshness="1h") as views:
            await views.check()
            await until(lambda: views.worker._pacing.is_gathering(views.engine.cluster.now()))
            await views.commit("INSERT INTO orders VALUES (4, 'b', 100)")
            await views.check()

    asyncio.run(work())


def test_a_view_is_not_computed_again_within_its_interval(shop, monkeypatch):  # noqa: F811
    monkeypatch.setattr(recomputation, "now_ms", lambda: 0)
    app = StreamProcessor(None, "app")
    query = "SELECT hex(item) FROM orders"
    app.sql(query, name="v", dialect="source", source=shop, min_interval="1m")
    origin = app.builder.nodes[-1].spec.origin
    pauses = []
    with closing(recomputation.Recomputation("v", origin, (), None)) as work:
        monkeypatch.setattr(work._closed, "wait", pauses.append)
        work.request(1)
        asyncio.run(until(lambda: 60 in pauses))
        assert work.take().request == 1


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"min_interval": 1}, "need source="),
        ({"dialect": "source", "replica": "postgresql://replica/shop"}, "Only PostgreSQL"),
    ],
)
def test_options_that_would_have_no_effect_are_refused(shop, options, text):  # noqa: F811
    source = shop if "dialect" in options else None
    with pytest.raises(ConfigError, match=text):
        StreamProcessor(None, "app").sql(
            "SELECT id FROM orders", name="v", source=source, **options
        )


@pytest.fixture
def answers(monkeypatch):
    """Whether the server was a standby, for each query by which a worker got a result."""
    standbys = []
    begin = PostgresSession.begin

    def noting(session, tables):
        if threading.current_thread().name.startswith("view "):
            standbys.append(session._ask("SELECT pg_is_in_recovery()")[0][0])
        return begin(session, tables)

    monkeypatch.setattr(PostgresSession, "begin", noting)
    return standbys


@needs_postgres()
def test_a_replica_computes_a_view_once_it_has_the_commits(tmp_path, answers):
    async def work(primary, standby):
        async with running(tmp_path, primary.dsn, {"v": MEDIAN}, replica=standby.dsn) as views:
            await views.check()
            run(standby.dsn, "SELECT pg_wal_replay_pause()")
            await views.commit("UPDATE orders SET total = 9")
            with pytest.raises(RequestTimeout):
                await MaterializedView(views.engine, "v").wait(timeout=1)
            run(standby.dsn, "SELECT pg_wal_replay_resume()")
            assert await views.rows("v") == [[9]]

    with postgres() as primary, standby_of(primary) as standby:
        run(primary.dsn, *ORDERS)
        follow = f"ALTER SYSTEM SET primary_conninfo = 'host={primary.directory} user=postgres'"
        run(standby.dsn, follow, "SELECT pg_reload_conf()")
        asyncio.run(work(primary, standby))
    assert {*answers} == {True}


@needs_postgres()
def test_another_database_is_refused_as_a_replica(new_database, tmp_path):
    run(source := new_database("postgres"), *ORDERS)
    run(other := new_database("postgres"), *ORDERS)

    async def work():
        async with running(tmp_path, source, {"v": MEDIAN}, replica=other) as views:
            await MaterializedView(views.engine, "v").wait(timeout=WAIT_MAX_S)

    with pytest.raises(ProcessingFailed, match="no physical standby"):
        asyncio.run(work())


LOGGED = (
    "CREATE TABLE log (n int); CREATE TABLE other (n int PRIMARY KEY);"
    " CREATE FUNCTION logged() RETURNS bigint"
    " LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) FROM log); END'"
)


@needs_postgres()
@pytest.mark.parametrize(
    ("query", "unrelated"),
    [
        ("SELECT logged() AS n, now() AS at", "SELECT"),
        ("SELECT count(*) AS n, now() AS at FROM log", "INSERT INTO other VALUES (1)"),
    ],
    ids=["function", "table without a key"],
)
def test_a_polled_view_ignores_other_commits_and_its_own(
    query, unrelated, new_database, tmp_path, answers, monkeypatch
):
    run(source := new_database("postgres"), LOGGED)
    elsewhere = new_database("postgres")
    polls = []
    poll = recomputation.Recomputation._poll
    monkeypatch.setattr(
        recomputation.Recomputation, "_poll", lambda *given: polls.append(0) or poll(*given)
    )
    monkeypatch.setattr(recomputation, "DOUBT_MS", 10**12)

    async def after_polls():
        begun = len(polls)
        await until(lambda: len(polls) > begun + 5)

    async def work():
        async with running(
            tmp_path, source, {"v": query}, into=source, tables=["other"], refresh="3650d"
        ) as views:
            assert (await views.rows("v"))[0][0] == 0
            await after_polls()
            before = len(answers)
            run(elsewhere, "CREATE TABLE t AS SELECT 1")
            await views.commit(unrelated)
            await after_polls()
            assert len(answers) == before
            for write, rows in (("INSERT INTO log VALUES (1)", 1), ("TRUNCATE log", 0)):
                await views.commit(write)
                await until(lambda n=rows: answer_of(source, "SELECT n FROM v")[0] == [[n]])

    asyncio.run(work())


@pytest.mark.parametrize("kind", ["sqlite", MARIADB, MYSQL])
def test_only_a_commit_to_its_tables_has_a_view_computed(kind, new_database, tmp_path, monkeypatch):
    run(source := new_database(kind), *ORDERS, "CREATE TABLE other (id int PRIMARY KEY)")
    looks = []
    runs = []
    for name, calls in (("_recompute_if_due", looks), ("_run", runs)):
        method = getattr(recomputation.Recomputation, name)
        monkeypatch.setattr(
            recomputation.Recomputation,
            name,
            lambda *given, method=method, calls=calls: calls.append(0) or method(*given),
        )

    async def settled(views):
        await views.check()
        begun = len(looks)
        await until(lambda: len(looks) > begun + 30)
        return len(runs)

    async def work():
        queries = {"v": "SELECT hex(sum(total)) AS n FROM orders"}
        async with running(tmp_path, source, queries) as views:
            before = await settled(views)
            await views.commit("INSERT INTO other VALUES (1)")
            assert await settled(views) == before
            await views.commit("INSERT INTO orders VALUES (2, 5)")
            assert await settled(views) > before

    asyncio.run(work())


@needs_postgres()
def test_wait_sees_a_write_that_the_statistics_lack(new_database, tmp_path):
    run(source := new_database("postgres"), LOGGED)

    async def work():
        async with running(tmp_path, source, {"v": "SELECT count(*) AS n FROM log"}) as views:
            await views.check()
            await views.commit("SET track_counts = off", "INSERT INTO log VALUES (1)")
            assert await views.rows("v") == [[1]]

    asyncio.run(work())


@needs_postgres()
@pytest.mark.parametrize(("publication", "is_polled"), [("aegis_shop", False), ("aegis_x", True)])
def test_a_reader_captures_what_an_administrator_has_published_for_it(
    publication, is_polled, new_database, tmp_path
):
    user = f"reader_of_{publication}"
    run(
        admin := new_database("postgres"),
        *ORDERS,
        f"CREATE ROLE {user} LOGIN REPLICATION; GRANT SELECT ON orders TO {user}",
        f"CREATE PUBLICATION {publication} FOR TABLE orders",
        f"ALTER PUBLICATION {publication} OWNER TO {user}",
    )
    source = admin.replace("//postgres@", f"//{user}@")
    query = "SELECT sum(total) AS n FROM orders"
    app = StreamProcessor(None, "app")
    app.sql(query, name="v", feed="shop", dialect="source", source=source)
    assert bool(app.builder.nodes[-1].spec.origin.outline.unfollowed) == is_polled

    async def work():
        async with running(tmp_path, source, {"v": query}, tables=["orders"]) as views:
            await views.check()
            run(admin, "INSERT INTO orders VALUES (2, 1)")
            assert (await views.rows("v"), await views.is_computed("v")) == ([[8]], False)

    if not is_polled:
        asyncio.run(work())


@needs_postgres()
def test_a_plan_knows_the_publication_of_its_own_views(new_database, tmp_path):
    run(
        admin := new_database("postgres"),
        *ORDERS,
        "CREATE ROLE planner LOGIN REPLICATION; GRANT SELECT ON orders TO planner",
        "CREATE PUBLICATION aegis_views_source FOR TABLE orders",
        "ALTER PUBLICATION aegis_views_source OWNER TO planner",
    )
    file = written(tmp_path, "CREATE MATERIALIZED VIEW v AS SELECT sum(total) FROM orders")
    words = file, "--source", admin.replace("//postgres@", "//planner@"), "--dialect", "source"
    assert planned(*words)[0] == {"v": "incremental"}
    assert "belongs to another user" in planned(*words, "--name", "other")[0]["v"]
