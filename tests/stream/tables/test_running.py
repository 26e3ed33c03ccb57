"""Live tables and streams of changes on a simulated node: snapshots, deployments, large commits."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import ConfigError, Misuse, ProcessingFailed
from aegis_cluster.stream import Count, Sum, TableSink, changes
from aegis_cluster.stream.runtime import active_tasks
from aegis_cluster.stream.runtime.commit_cycle import CommitCycle
from aegis_cluster.stream.tables import base, snapshots
from chaos.cdc.databases import read_tables, run
from tests.stream.deploying import advised, opened_shop

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
REVENUE = {"Chile": 100, "Ghana": 100, None: 100}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "STREAM_PAGE_ROWS", 4)
    monkeypatch.setattr(snapshots, "STREAM_PAGE_ROWS", 4)
    monkeypatch.setattr(active_tasks, "STREAM_STORE_ROWS_WAITING", 10)
    run(
        f"sqlite:{tmp_path}/shop.db",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id, total)",
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country)",
        "CREATE TABLE wishes (id INTEGER PRIMARY KEY)",
        "INSERT INTO users VALUES (0, 'Chile'), (1, 'Ghana'), (2, NULL)",
        f"INSERT INTO orders VALUES {', '.join(f'({n}, {n % 3}, 10)' for n in range(30))}",
    )
    with opened_shop(tmp_path) as shop:
        yield shop


def capture(shop, *statements, partitions=1):
    async def work():
        source = SQLiteSource(shop.directory / "shop.db")
        async with CDCEngine(shop.engine, source, topic=TopicConfig(partitions)):
            await asyncio.sleep(0.3)

    run(f"sqlite:{shop.directory}/shop.db", *statements)
    shop.run(work())


def shown(shop, topic="out"):
    rows = {record.key: record.payload for record in shop.records(topic)}
    return {key: row for key, row in rows.items() if row is not None}


def joined(app):
    orders, users = app.table(changes("shop", "orders")), app.table(changes("shop", "users"))
    return orders.join(users, lambda order, user: user | order, on="user_id", name="joined")


def revenue(rows, name="sums"):
    return rows.group_by("country").aggregate(Sum("total"), name=name)


def test_a_deployment_sends_only_how_its_result_differs(shop):
    def version(name="sums", *, is_filtered=True, **settings):
        rows = joined(shop.app(**settings))
        sums = revenue(rows.filter(lambda row: row["country"]) if is_filtered else rows, name)
        sums.sink(TableSink(shop.directory / "report.db", "sums"))
        return sums.sink("out")

    capture(shop)
    capture(shop, "DELETE FROM orders WHERE id = 0")
    shop.process(version(is_filtered=False))
    count, error = len(shop.records("out")), shop.refusal(version(), "revision=1")
    assert shop.actions(version("known", **advised(error)))["known"] == "filled"
    shop.process(version("known", **advised(error)))
    assert [(record.key, record.payload) for record in shop.records("out")[count:]] == [
        (None, None)
    ]
    rows = read_tables(f"sqlite:{shop.directory}/report.db")["sums"]
    assert dict(row.values() for row in rows) == shown(shop) == {"Chile": 90, "Ghana": 100}


def test_a_table_has_to_exist_unless_a_later_migration_creates_it(shop):
    def app(**options):
        return shop.app().table(changes("shop", "gifts"), **options).sink("out")

    capture(shop)
    shop.refusal(app(), "there are: orders, users, wishes. If a later", ConfigError)
    running = shop.start(app(missing_ok=True))
    capture(shop, "CREATE TABLE gifts (id INTEGER PRIMARY KEY)", "INSERT INTO gifts VALUES (1)")
    shop.until("it shows", lambda: shown(shop) == {"1": {"id": 1}})
    shop.run(running.stop())
    running = shop.start(app())
    capture(shop, "ALTER TABLE gifts RENAME TO presents")
    with pytest.raises(ConfigError, match="has no table 'gifts'"):
        shop.run(running.wait())
    assert shown(shop) == {"1": {"id": 1}}


def test_sql_knows_the_tables_and_columns_of_its_feed(tmp_path):
    async def work():
        async with (
            StreamingEngine.open(tmp_path / "log") as engine,
            CDCEngine(engine, SQLiteSource(tmp_path / "shop.db")) as cdc,
        ):
            await cdc._is_idle({})
            query = "SELECT count(after.wish) AS n FROM shop WHERE source.table = '{}'"
            assert (await engine.sql(query.format("empty"))).to_pylist() == [{"n": 0}]
            with pytest.raises(Misuse, match="no table 'emty'; did you mean 'empty'"):
                await engine.sql(query.format("emty"))

    tables = "CREATE TABLE t (id)", "INSERT INTO t VALUES (1)", "CREATE TABLE empty (wish)"
    run(f"sqlite:{tmp_path}/shop.db", *tables)
    asyncio.run(work())


@pytest.mark.parametrize("workers", [1, 2])
def test_a_correction_reaches_a_row_that_fails_behind_repartitions(shop, workers):
    app = revenue(joined(shop.app())).sink("out")
    capture(shop, "UPDATE orders SET total = 'x' WHERE id = 0", partitions=2)
    with pytest.raises(ProcessingFailed, match="'x' is neither"):
        shop.run(shop.start(app).wait())
    with pytest.raises(ProcessingFailed, match="'x' is neither"):
        shop.run(shop.start(app).finish())
    capture(shop, "UPDATE orders SET total = 11 WHERE id = 0", partitions=2)
    running = [shop.start(revenue(joined(shop.app())).sink("out")) for _ in range(workers)]
    shop.until("it is right", lambda: shown(shop) == REVENUE | {"Chile": 101})
    for worker in running:
        shop.run(worker.stop())


def test_a_later_message_corrects_a_failing_row_of_a_topic(shop):
    app = shop.app().table("orders").group_by("customer").aggregate(Sum("total")).sink("out")
    shop.order("x")
    with pytest.raises(ProcessingFailed, match="'x' is neither"):
        shop.run(shop.start(app).wait())
    shop.order(5)
    shop.run(shop.start(app).finish())
    assert shop.payloads("out") == [5]


def test_a_new_application_sees_no_outdated_rows_of_several_partitions(shop):
    orders = shop.app(on_error="skip").table(changes("shop", "orders"))
    app = orders.group_by("total").aggregate(Sum("tax")).sink("out")
    for statements in (
        [],
        ["DELETE FROM orders WHERE id < 5"],
        ["ALTER TABLE orders ADD tax DEFAULT 2"],
    ):
        capture(shop, *statements, partitions=2)
    assert shop.run(shop.start(app).finish()).skipped == 0
    assert shown(shop) == {"10": 50}


@pytest.mark.parametrize("partitions", [1, 2])
def test_a_new_table_and_a_new_sink_are_filled(shop, partitions):
    def counts():
        rows = shop.app().table(changes("shop", "orders"))
        return rows.group_by("total").aggregate(Count(), name="counts").sink("more")

    capture(shop, partitions=partitions)
    shop.process(counts())
    shop.process(revenue(joined(counts())).sink("out"))
    assert (shown(shop), shown(shop, "more")) == (REVENUE, {"10": 30})


def test_a_row_that_the_database_has_mended_stops_nothing(shop):
    app = joined(shop.app()).map(lambda row: row["tax"]).sink("out")
    capture(shop)
    with pytest.raises(ProcessingFailed, match="KeyError: 'tax'"):
        shop.process(app)
    capture(shop, "ALTER TABLE orders ADD COLUMN tax DEFAULT 2")
    shop.process(app)
    assert shop.payloads("out") == [2] * 30


def test_a_feed_that_was_created_again_replaces_all_rows(shop):
    app = revenue(joined(shop.app())).sink("out")
    capture(shop)
    shop.process(app)
    shop.aegis("topic delete shop --yes")
    capture(shop, "DELETE FROM users WHERE id = 1", "DELETE FROM _aegis_cdc_log")
    shop.process(app)
    assert shop.payloads("out") == [100, 100, 100, None]


def test_one_row_changes_many_results_in_one_commit_and_few_are_in_memory(shop, monkeypatch):
    sizes, in_memory = [], CommitCycle._in_memory

    def measured(cycle):
        parts = in_memory(cycle)
        sizes.append(sum(len(part.messages or part.records.values) for part in parts))
        return parts

    app = joined(shop.app()).sink("out")
    capture(shop, "UPDATE orders SET user_id = 0")
    shop.process(app)
    capture(shop, "UPDATE users SET country = 'Nepal'")
    monkeypatch.setattr(CommitCycle, "_in_memory", measured)
    shop.process(app)
    offsets = [each.offset for each in shop.records("out") if each.payload["country"] == "Nepal"]
    assert offsets == [*range(offsets[0], offsets[0] + 30)]
    assert max(sizes) < 30


def test_two_workers_share_the_tables_of_topics(shop):
    def app():
        processor = shop.app()
        rows = processor.table("orders").join(
            processor.table("customers"), lambda a, b: a | b, on="user"
        )
        return revenue(rows).sink("kept")

    shop.aegis("topic alter orders --partitions 2")
    shop.run(shop.engine.create_topic("kept", cleanup="compact"))
    workers = [shop.start(app()), shop.start(app())]
    for n in range(20):
        shop.run(shop.engine.publish("orders", {"user": n % 3, "total": n}, key=str(n % 4)))
    for user, country in [("0", "Chile"), ("1", "Ghana"), ("2", None), ("1", "Chile")]:
        shop.run(shop.engine.publish("customers", {"country": country}, key=user))
    shop.until("it is right", lambda: shown(shop, "kept") == {"Chile": 16 + 18 + 19, "\0": 17})
    shop.until("both have tasks", lambda: all(worker.stats.tasks for worker in workers))
    for worker in workers:
        shop.run(worker.stop())


def test_a_feed_of_an_earlier_release_shows_once_a_new_connector_has_run(shop, monkeypatch):
    app, lookup = revenue(joined(shop.app())).sink("out"), shop.app("lookup")
    users = inserted(lookup, "users").key_by("id").to_table()
    inserted(lookup, "orders").key_by("user_id").join(users, lambda *_: 1).sink("more")
    with monkeypatch.context() as old:
        old.setattr(SQLiteSource, "consistency", lambda _: asyncio.sleep(0))
        old.setattr(FeedLog, "_writer_in", lambda *_: "earlier")
        capture(shop)
    running = shop.start(app)
    shop.process(lookup)
    assert (shown(shop), len(shop.payloads("more"))) == ({}, 30)
    capture(shop)
    shop.until("it shows", lambda: shown(shop) == REVENUE)
    shop.run(running.stop())


# ---- streams of changes


def inserted(app, table):
    source = app.source(changes("shop", table))
    return source.filter(lambda change: change["op"] == "insert").map(lambda c: c["after"])


@pytest.mark.parametrize(("is_live", "partitions"), [(False, 1), (True, 1), (False, 3), (True, 3)])
def test_changes_wait_for_the_snapshot_of_their_table_and_count_once(shop, is_live, partitions):
    app = shop.app()
    users = (
        app.table(changes("shop", "users"))
        if is_live
        else inserted(app, "users").key_by("id").to_table()
    )
    rows = inserted(app, "orders").key_by("user_id").join(users, lambda order, user: user | order)
    rows.key_by("country").aggregate(Sum("total"), name="sums")
    capture(shop, partitions=partitions)
    if is_live and partitions > 1:
        shop.refusal(app, "no common order", ConfigError)
        return
    assert shop.process(app)["sums"] == REVENUE
    changed = "INSERT INTO orders VALUES (30, 0, 1)", "ALTER TABLE orders ADD tax DEFAULT 2"
    capture(shop, *changed, partitions=partitions)
    assert shop.process(app)["sums"] == REVENUE | {"Chile": 101}
