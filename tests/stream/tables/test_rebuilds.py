"""Rebuilds of live tables on a simulated node: revisions, resets, gaps, snapshots, and sinks."""

from __future__ import annotations

import asyncio
import json
from contextlib import contextmanager, nullcontext

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.cdc import CDCConfig, CDCEngine, SQLiteSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import (
    ConfigError,
    Forbidden,
    OffsetOutOfRange,
    SourceError,
    TopologyChanged,
)
from aegis_cluster.schemas.catalog import Catalog
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.stream import Count, Sum, TableSink, changes
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.deployments.migration import GENERATION
from aegis_cluster.stream.runtime import commit_cycle, feed_rows, rebuild_work
from aegis_cluster.stream.tables import base
from chaos.cdc.databases import read_tables, run
from tests.stream.deploying import opened_shop
from tests.stream.tables.test_running import capture, joined, shown
from tests.stream.test_reset import enforce

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
REVENUE = {"Chile": 100, "Ghana": 100, "Nepal": 100}
NO_GHANA = "DELETE FROM orders WHERE user_id = 1"


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "STREAM_PAGE_ROWS", 4)
    monkeypatch.setattr(rebuild_work, "STREAM_PAGE_ROWS", 4)
    monkeypatch.setattr(commit_cycle, "STREAM_CYCLE_RECORDS_MAX", 20)
    run(
        f"sqlite:{tmp_path}/shop.db",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id, total)",
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country)",
        "CREATE TABLE wishes (id INTEGER PRIMARY KEY)",
        "INSERT INTO users VALUES (0, 'Chile'), (1, 'Ghana'), (2, 'Nepal')",
        f"INSERT INTO orders VALUES {', '.join(f'({n}, {n % 3}, 10)' for n in range(30))}",
    )
    with opened_shop(tmp_path) as shop:
        yield shop


@contextmanager
def connector(shop, **options):
    """Runs in a program of its own, so that workers have to reach it through the cluster."""

    async def connected():
        source = SQLiteSource(shop.directory / "shop.db")
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            topic = None if "shop" in await engine.list_topics() else TopicConfig(1)
            async with CDCEngine(engine, source, topic=topic, **options):
                await is_done.wait()

    is_done, program = asyncio.Event(), shop.world.program("connector")
    task = program.start(connected())
    shop.sleep(1)
    yield
    shop.run(asyncio.sleep(0, is_done.set()), program)
    shop.until("the connector has stopped", task.done)
    task.result()


def report(shop, *, without=None, by="country", table="sums", file="report.db", **settings):
    rows = joined(shop.app(**settings)).filter(lambda row: row["country"] != without)
    sums = rows.group_by(by).aggregate(Sum("total"), name="sums")
    sums.sink(TableSink(shop.directory / file, table))
    return sums.sink("out")


def table(shop, name="sums", file="report.db"):
    return dict(row.values() for row in read_tables(f"sqlite:{shop.directory}/{file}")[name])


def finish(shop, app):
    """Run to the end. Returns the new messages, after checking that they are one commit."""
    count = len(shop.records("out"))
    shop.run(shop.start(app).finish())
    new = shop.records("out")[count:]
    assert not new or new[-1].offset - new[0].offset == len(new) - 1
    return sorted((record.key, record.payload) for record in new)


def snapshot_rows(shop):
    return sum(bool(change) and change["op"] == "r" for change in shop.payloads("shop"))


@pytest.mark.parametrize("partitions", [3, 1])
def test_a_higher_revision_sends_the_difference_without_the_feed(shop, partitions):
    capture(shop, partitions=partitions)
    assert finish(shop, report(shop)) == sorted(REVENUE.items())
    shop.expire("shop")
    assert not shop.plan(report(shop)).warnings

    shop.refusal(report(shop, without="Ghana", on_edit="refuse"), "The state of sums was")
    revised = report(shop, without="Ghana", revision=1)
    assert shop.actions(revised)["sums"] == "filled"
    assert finish(shop, revised) == [("Ghana", None)]
    assert table(shop) == shown(shop) == {"Chile": 100, "Nepal": 100}
    assert not shop.plan(revised).warnings
    assert set(shop.actions(revised).values()) == {"kept"}


@pytest.mark.release
@pytest.mark.parametrize("partitions", [1, 3])
def test_a_revision_may_change_any_step(shop, partitions):
    capture(shop, partitions=partitions)
    finish(shop, report(shop))
    counts = joined(shop.app(revision=1)).group_by("country").aggregate(Count())
    counts.filter(lambda country, _: country != "Chile", with_key=True).sink("out")
    app = counts.sink(TableSink(shop.directory / "report.db", "sums"))
    assert finish(shop, app) == [("Chile", None), ("Ghana", 10), ("Nepal", 10)]
    assert table(shop) == dict.fromkeys(REVENUE, 10)


@pytest.mark.sampled
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("is_function", [True, False])
def test_a_sink_without_a_name_gets_the_deletions_of_an_added_filter(shop, is_function, partitions):
    def app(revision):
        sums = joined(shop.app(revision=revision)).group_by("country").aggregate(Sum("total"))
        for country in ["Ghana", "Nepal"][:revision]:
            sums = sums.filter(lambda key, _, other=country: key != other, with_key=True)
        if is_function:
            return sums.sink(lambda *row: sent.append(row), with_key=True)
        return sums.changes.sink("out")

    capture(shop, partitions=partitions)
    for revision, rows in enumerate([[*REVENUE.items()], [("Ghana", None)], [("Nepal", None)]]):
        sent = []
        assert (finish(shop, app(revision)) or sorted(sent)) == rows


@pytest.mark.release
def test_a_paused_worker_reads_its_tables_again_after_a_gap(shop):
    capture(shop)
    running = shop.start(report(shop))
    shop.until("it is right", lambda: shown(shop) == REVENUE)
    shop.run(running.pause())
    running._member.subscriber.pause()  # or it would fetch the changes in time
    capture(shop, NO_GHANA)
    shop.expire("shop")
    running._member.subscriber.resume()
    with connector(shop):
        shop.run(running.finish())
    assert shop.payloads("out")[3:] == [None]
    assert snapshot_rows(shop) == 23


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_reset_sends_the_difference_and_fills_an_emptied_topic(shop, partitions):
    capture(shop, partitions=partitions)
    finish(shop, report(shop))
    for statement in (NO_GHANA, "UPDATE orders SET total = 11", "UPDATE orders SET total = 10"):
        capture(shop, statement, partitions=partitions)
    for _ in range(2):
        shop.aegis("stream reset app --yes")
    assert finish(shop, report(shop)) == [("Ghana", None)]
    assert table(shop) == {"Chile": 100, "Nepal": 100}
    shop.expire("out")
    shop.aegis("stream reset app --yes")
    assert finish(shop, report(shop)) == [("Chile", 100), ("Nepal", 100)]


@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize(
    "command",
    [
        "",
        "stream reset app --yes",
        "stream reset app --keep-state",
        "group reset app --to earliest",
    ],
)
@pytest.mark.sampled
def test_a_gap_waits_for_a_snapshot(shop, command, partitions, caplog):
    caplog.set_level("WARNING", "aegis_cluster")
    capture(shop, partitions=partitions)
    finish(shop, report(shop))
    capture(shop, NO_GHANA, partitions=partitions)
    shop.expire("shop")
    capture(shop, "UPDATE orders SET total = 11 WHERE id = 0", partitions=partitions)
    if command:
        shop.aegis(command)
    app = report(shop, partial=["shop.orders", "shop.users"])
    assert not shop.plan(app).refusals
    running = shop.start(app)
    shop.until("it says why it waits", lambda: "waits for a snapshot of orders" in caplog.text)
    assert table(shop) == shown(shop) == REVENUE
    with connector(shop):
        shop.run(running.finish())
    assert table(shop) == shown(shop) == {"Chile": 101, "Nepal": 100}
    assert partitions > 1 or sorted(shop.payloads("out")[3:], key=str) == [101, None]
    assert snapshot_rows(shop) == 23


@pytest.mark.release
def test_a_snapshot_in_the_feed_serves_until_its_beginning_expires(shop):
    def app(name):
        processor = shop.app(name)
        processor.table(changes("shop", "wishes")).sink("more")
        return processor.table(changes("shop", "users")).map(lambda row: row["country"]).sink("out")

    capture(shop)
    shop.expire("shop")
    with connector(shop):
        assert len(finish(shop, app("first"))) == 3
    assert len(finish(shop, app("second"))) == snapshot_rows(shop) == 3
    shop.expire("shop")
    running = shop.start(app("third"))
    shop.sleep(3)
    assert len(shop.records("out")) == 6
    shop.run(running.stop())


@pytest.mark.release
@pytest.mark.parametrize("is_expired", [True, False])
def test_a_new_table_joins_those_that_are_kept(shop, is_expired):
    orders = shop.app().table(changes("shop", "orders"))
    capture(shop)
    finish(shop, orders.group_by("user_id").aggregate(Count()).sink("more"))
    if is_expired:
        shop.expire("shop")
    with connector(shop):
        assert finish(shop, report(shop, revision=1)) == sorted(REVENUE.items())
    assert snapshot_rows(shop) == (3 if is_expired else 33)


def test_a_long_history_is_passed_over_only_if_a_connector_runs(shop, monkeypatch):
    monkeypatch.setattr(feed_rows, "HISTORY_MIN", 20)
    capture(shop)
    with connector(shop):
        assert shop.run(shop.start(report(shop)).finish()).read == 33
    capture(shop, *["UPDATE orders SET total = total + 1"] * 10)
    for is_running, read in [(False, 333), (True, 33), (False, 33)]:
        shop.aegis("stream reset app --yes")
        with connector(shop) if is_running else nullcontext():
            assert shop.run(shop.start(report(shop)).finish()).read == read
        assert table(shop) == dict.fromkeys(REVENUE, 200)


@pytest.mark.release
def test_a_table_without_snapshots_stops_the_processor(shop):
    capture(shop)
    shop.expire("shop")
    with (
        connector(shop, tables={"users": CDCConfig(snapshot=False)}),
        pytest.raises(SourceError, match="leave out the snapshots of users"),
    ):
        finish(shop, report(shop))
    with connector(shop):
        assert finish(shop, report(shop)) == sorted(REVENUE.items())


@pytest.mark.release
def test_a_processor_learns_which_acl_lets_it_ask(shop):
    async def process(engine):
        await (await report(shop).start(engine)).finish()

    capture(shop)
    shop.expire("shop")
    shop.aegis("acl add --user connector --connector shop")
    enforce(shop, "--processor app --topic shop --output out")
    with connector(shop):
        with pytest.raises(Forbidden, match="lacks the permission to ask its connector") as caught:
            shop.as_user("app", process)
        shop.aegis(str(caught.value).split("`")[1].removeprefix("aegis "))
        shop.as_user("app", process)
    assert shown(shop) == REVENUE


def test_a_table_that_needs_a_hidden_catalog_is_refused(shop, monkeypatch):
    def process(app):
        async def work(engine):
            await (await app.start(engine)).finish()

        shop.as_user("app", work)

    monkeypatch.setattr(Catalog, "is_indirect", lambda _, table: table.name == "wishes")
    shop.aegis("acl add --user connector --connector shop")
    capture(shop)
    enforce(shop, "--processor app --topic shop --output out")
    process(wishes := report(shop).table(changes("shop", "wishes")).sink(repr))
    shop.aegis("acl remove --user app --allow read --topic aegis.cdc-control.shop")
    with pytest.raises(ConfigError, match="needs the feed's catalog") as caught:
        process(wishes)
    process(report(shop, without="Ghana", revision=1))
    assert shown(shop) == {"Chile": 100, "Nepal": 100}
    shop.aegis(str(caught.value).split("`")[1].removeprefix("aegis "))
    process(report(shop, revision=2).table(changes("shop", "wishes")).sink(repr))


@pytest.mark.release
def test_the_snapshot_for_one_application_changes_nothing_for_another(shop):
    capture(shop)
    with connector(shop):
        running = shop.start(report(shop))
        shop.until("it is right", lambda: shown(shop) == REVENUE)
        shop.expire("shop")
        shop.run(shop.start(joined(shop.app("other")).sink("more")).finish())
        shop.run(running.finish())
    assert (len(shop.records("out")), len(shop.records("more"))) == (3, 30)


@pytest.mark.release
def test_a_stream_of_the_same_feed_decides_on_its_own_gap(shop):
    def app():
        processor = report(shop)
        return (
            processor.source(changes("shop", "users")).aggregate(Count(), name="seen").sink("more")
        )

    capture(shop)
    finish(shop, app())
    capture(shop, NO_GHANA)
    shop.expire("shop")
    shop.follow(shop.refusal(app(), "--keep-state", OffsetOutOfRange))
    with connector(shop):
        assert finish(shop, app()) == [("Ghana", None)]
    assert shop.payloads("more") == [1, 1, 1, 2, 2, 2]


@pytest.mark.parametrize("is_joined", [False, True])
def test_tables_of_topics_are_rebuilt_from_their_rows(shop, is_joined):
    def app(least, **settings):
        processor = shop.app(**settings)
        rows = processor.source("orders").key_by("id").to_table(name="rows")
        if is_joined:
            rows = rows.join(processor.table("customers", name="c"), lambda a, _: a, how="left")
        rows = rows.filter(lambda row: row["total"] >= least)
        return rows.group_by(lambda row: str(row["id"] % 2)).aggregate(Sum("total")).sink("out")

    for n in range(20):
        shop.publish("orders", {"id": n % 10, "total": n}, key=str(n))
    assert finish(shop, app(0)) == [("0", 70), ("1", 75)]
    shop.expire("orders")
    assert finish(shop, app(11, revision=1)) == [("0", 60)]


def test_a_stream_joins_the_rows_of_the_new_revision(shop):
    def app(convert, **settings):
        processor = shop.app(**settings)
        users = processor.table(changes("shop", "users")).map(lambda row: convert(row["country"]))
        orders = processor.source("orders").key_by("customer")
        return orders.join(users, lambda _, country: country, name="lookup").sink("out")

    capture(shop)
    shop.sleep(1)
    for revision, convert in enumerate([str.lower, str.upper]):
        shop.publish("orders", {"customer": 1}, key="a")
        shop.run(shop.start(app(convert, revision=revision)).finish())
    shop.publish("orders", {"customer": 2}, key="a")
    shop.run(shop.start(app(str.upper, revision=1)).finish())
    assert shop.payloads("out") == ["ghana", "GHANA", "NEPAL"]


def test_workers_of_the_old_revision_lose_no_row_of_the_new_one(shop):
    capture(shop, partitions=3)
    old = shop.start(report(shop))
    shop.until("it is right", lambda: shown(shop) == REVENUE)
    new = shop.start(report(shop, without="Ghana", revision=1))
    with pytest.raises(TopologyChanged, match="Since this worker has started"):
        shop.run(old.wait())
    shop.run(new.finish())
    assert shop.payloads("out")[3:] == [None]
    assert table(shop) == {"Chile": 100, "Nepal": 100}


def test_a_revision_passes_over_a_long_backlog(shop, monkeypatch):
    monkeypatch.setattr(feed_rows, "HISTORY_MIN", 20)
    capture(shop)
    finish(shop, report(shop))
    for revision, (is_running, read) in enumerate([(True, 33), (False, 300)], 1):
        capture(shop, *["UPDATE orders SET total = total + 1"] * 10)
        with connector(shop) if is_running else nullcontext():
            assert shop.run(shop.start(report(shop, revision=revision)).finish()).read == read
        assert table(shop) == shown(shop) == dict.fromkeys(REVENUE, 100 + 100 * revision)


@pytest.mark.parametrize("command", ["", "stream reset app --yes"])
def test_rows_that_a_renamed_key_moves_to_a_quicker_worker_stay(shop, command):
    def app():
        orders = shop.app().table(changes("shop", "orders"))
        return orders.map(lambda row: row["total"]).sink("out")

    capture(shop, partitions=2)
    finish(shop, app())
    if command:
        shop.expire("shop")  # so that the rebuild ends only after the migration
        shop.aegis(command)
    quick, slow = shop.start(app()), shop.start(app())
    shop.until("both have a task", lambda: quick.stats.tasks and slow.stats.tasks)
    shop.run(slow.pause())
    rename = "ALTER TABLE orders RENAME id TO number"
    run(f"sqlite:{shop.directory}/shop.db", rename, "UPDATE orders SET total = 11")
    with connector(shop):
        shop.sleep(5)
        shop.run(map_concurrently(lambda worker: worker.finish(), (quick, slow)))
    assert shown(shop) == {str(n): 11 for n in range(30)}


def test_a_backlog_of_small_frames_takes_few_requests_for_the_catalog(shop, monkeypatch):
    async def counted(*arguments):
        requests.append(arguments)
        return await read(*arguments)

    with connector(shop):
        for _ in range(60):
            run(
                f"sqlite:{shop.directory}/shop.db",
                "UPDATE orders SET total = total + 1 WHERE id = 0",
            )
            shop.sleep(0.2)
    requests, read = [], CatalogReader.read
    monkeypatch.setattr(CatalogReader, "read", counted)
    finish(shop, report(shop))
    assert table(shop)["Chile"] == 160
    assert len(requests) < 20


def test_the_migration_of_an_idle_task_reaches_its_changelog_after_a_refused_commit(shop):
    """Otherwise its next worker would migrate it again, and so give up its rows."""
    app = shop.totals()
    app.source("customers").aggregate(Count(), name="customers").sink("more")
    running = shop.start(app)
    shop.order(1)
    shop.until("the busy task has committed", lambda: shop.records("out"))
    running._tasks.go_back()
    shop.publish("customers", "Ann", key="ann")
    shop.run(running.finish())
    assert shop.run(Application(shop.engine, "app").saved("customers", GENERATION))


# ---- queries


@pytest.mark.parametrize("partitions", [1, 3])
def test_queries_get_the_old_result_during_a_rebuild(shop, partitions):
    def answer(step):
        return shop.run(running.range(step=step, timeout=5))

    capture(shop, partitions=partitions)
    finish(shop, report(shop))
    capture(shop, NO_GHANA, partitions=partitions)
    shop.expire("shop")
    for revision, without in enumerate([None, "Chile", "Nepal"]):  # each waits for a snapshot
        running = shop.start(report(shop, without=without, revision=revision))
        shop.sleep(2)
        assert answer("sums") == {"sums": REVENUE}
        assert len(answer(None)["shop.orders"]) == 30
        shop.run(running.stop())
    with connector(shop):
        running = shop.start(report(shop, without="Nepal", revision=2))
        while (found := answer("sums")["sums"]) != {"Chile": 100}:
            assert partitions > 1 or found == REVENUE
            shop.sleep(0.01)
        shop.until("it has ended", lambda: shown(shop) == {"Chile": 100})
        for task in running._tasks.values():
            numbers = {int.from_bytes(key[:2]) for key, _ in task.state.scan(b"", b"\xff")}
            assert numbers <= {*task.state.numbers.values()}
        shop.run(running.stop())


# ---- release 0.4


# ---- sinks


def test_a_reset_replaces_a_table_at_once_while_a_worker_is_slow(shop):
    def app():
        orders = shop.app().table(changes("shop", "orders")).map(lambda row: row["total"])
        return orders.sink(TableSink(shop.directory / "report.db", "sums"))

    capture(shop, partitions=2)
    finish(shop, app())
    capture(shop, NO_GHANA, partitions=2)
    shop.expire("shop")
    shop.aegis("stream reset app --yes")
    quick, slow = shop.start(app()), shop.start(app())
    shop.until("both have a task", lambda: quick.stats.tasks and slow.stats.tasks)
    shop.run(slow.pause())
    with connector(shop):
        (task,) = quick._tasks.values()
        shop.until("one has ended", lambda: not task.rebuild.is_active)
        shop.sleep(3)
        assert len(table(shop)) == 30
        shop.run(quick.pause())
        slow.resume()
        shop.until("it is written", lambda: len(table(shop)) != 30, every_s=0.001)
        assert table(shop) == {n: 10 for n in range(30) if n % 3 != 1}
        quick.resume()
        run(f"sqlite:{shop.directory}/shop.db", "UPDATE orders SET total = 11")
        shop.until("both go on", lambda: {*table(shop).values()} == {11})
    for worker in (quick, slow):
        shop.run(worker.stop())
    assert not [*shop.directory.rglob("*.copy.*")]


def test_a_plan_checks_the_tables_of_sinks(shop):
    capture(shop)
    finish(shop, report(shop))
    by_user, database = report(shop, by="user_id", revision=1), f"sqlite:{shop.directory}/report.db"
    error = shop.refusal(
        by_user, r"has the key \(country\), and the results have the key \(user_id"
    )
    assert "reset" not in error
    shop.refusal(report(shop, file="nowhere/report.db"), "no directory")
    shop.refusal(report(shop, file="other.db"), "lacks the rows .* revision=1")
    run(database, "CREATE TABLE full (country PRIMARY KEY)", "INSERT INTO full VALUES ('Peru')")
    shop.refusal(report(shop, table="full"), "has rows that app has not written")
    assert not (shop.directory / "other.db").exists()
    assert finish(shop, report(shop)) == []

    run(database, error.rpartition("run: ")[2])
    assert "lacks the rows" in shop.plan(report(shop)).refusals[0]
    finish(shop, by_user)
    assert table(shop) == {0: 100, 1: 100, 2: 100}
    assert {json.loads(key): total for key, total in shown(shop).items()} == table(shop)
    assert finish(shop, report(shop, by="user_id", file="other.db", revision=2)) == []
    assert table(shop, file="other.db") == table(shop)
