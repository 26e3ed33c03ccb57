"""Views over topics, event stores and several feeds, and how other programs read and await them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from decimal import Decimal

import pytest

from aegis_cluster import sync
from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.cli import app as cli
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import (
    ConfigError,
    Misuse,
    ProcessingFailed,
    RequestTimeout,
    SourceUnavailable,
    TopicNotFound,
)
from aegis_cluster.event import Event
from aegis_cluster.stream import TableSink
from chaos.cdc.databases import read_tables, run
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]


@pytest.fixture
def engine(tmp_path):
    with sync.StreamingEngine.open(tmp_path / "data") as engine:
        yield engine


@pytest.fixture
def shop(tmp_path):
    address = f"sqlite:{tmp_path}/shop.db"
    run(
        address,
        "CREATE TABLE users (id INTEGER PRIMARY KEY, country TEXT, key REAL)",
        "INSERT INTO users VALUES (1, 'Chile', 0.5), (2, 'Ghana', NULL)",
    )
    return address


def capturing(engine, address, **options):
    return sync.CDCEngine(engine, SQLiteSource(address.removeprefix("sqlite:")), **options)


def viewing(engine, query, **options):
    app = sync.StreamProcessor(engine, "app")
    app.sql(query, name="v", **options)
    return app


def rows(engine, query):
    return sorted(((*row.values(),) for row in engine.sql(query).to_pylist()), key=repr)


def shown(engine, name="v"):
    sync.MaterializedView(engine, name).wait(timeout=WAIT_MAX_S)
    return rows(engine, f"FROM {name}")


@pytest.mark.parametrize("partitions", [3, 1])
def test_a_view_of_a_topic_equals_its_query_while_the_types_widen(engine, partitions):
    query = "SELECT place.city, count(*) AS n, sum(price), max(partition) FROM sales GROUP BY 1"
    engine.create_topic("sales", partitions=partitions)
    with viewing(engine, query).start():
        for price in (2, 0.5, None):
            for city in ("Oslo", "Rome", "Lima", None):
                engine.publish("sales", {"place": {"city": city}, "price": price}, key=city)
            assert shown(engine) == rows(engine, query)
    engine.publish("sales", {"place": {"city": "Oslo"}, "price": 4, "new": True})
    edited = "SELECT key, price, new FROM sales"
    with viewing(engine, edited).start():
        assert shown(engine) == rows(engine, edited)
        assert len(shown(engine)) == 13


def test_a_field_that_no_message_has_is_refused_unless_it_is_declared(engine):
    query = "SELECT sum(prise) AS total FROM sales"
    engine.create_topic("sales")
    with viewing(engine, query).start():
        engine.publish("sales", {"price": 1})
        with pytest.raises(ProcessingFailed, match=r'"prise" not found.*types='):
            shown(engine)
    with pytest.raises(ConfigError, match=r'"prise" not found.*types='):
        viewing(engine, query).start()
    with viewing(engine, query, types={"prise": "DECIMAL(9,2)"}).start():
        engine.publish("sales", {"prise": 1.1})
        assert shown(engine) == [(Decimal("1.10"),)]
    with pytest.raises(TopicNotFound, match="reads topic 'sails'"):
        viewing(engine, "FROM sails").start()


def test_a_view_joins_events_with_a_captured_table(engine, shop, tmp_path):
    query = """
        SELECT country, event_type, sum(amount) AS amount, max(version) AS version
        FROM events JOIN shop.users ON stream = 'account-' || id GROUP BY ALL
    """
    store = sync.EventStore(engine, partitions=2)
    store.append("account-1", [Event("Paid", {"amount": 5}), Event("Paid", {"amount": 1})])
    app = sync.StreamProcessor(engine, "app")
    app.sql(query, name="v").sink(TableSink(tmp_path / "report.db", "v"))
    with capturing(engine, shop), app.start():
        assert shown(engine) == rows(engine, query) != []
        store.append("account-2", [Event("Paid", {"amount": 7})])
        run(shop, "UPDATE users SET country = 'Ghana'")
        assert [row[:3] for row in shown(engine)] == [("Ghana", "Paid", 13)]
        assert [row["amount"] for row in read_tables(f"sqlite:{tmp_path}/report.db")["v"]] == [13]


@pytest.mark.parametrize("partitions", [1, 2])
def test_a_view_has_the_event_columns_of_a_query(engine, partitions):
    query = "SELECT stream, version, event_type, event_id, metadata, amount FROM events"
    store = sync.EventStore(engine, partitions=partitions)
    for number in range(7):
        paid = Event("Paid", {"amount": number}, metadata={"by": "é"})
        store.append(f"account-{number % 3}", [Event("Seen", {}), paid][number % 2 :])
    store.configure("account-0", max_count=100)
    with viewing(engine, query).start():
        assert shown(engine) == rows(engine, query)
        assert len(shown(engine)) == 11


def test_a_view_says_which_commit_it_shows_and_who_is_behind(engine, shop):
    view = sync.MaterializedView(engine, "app.v")
    with pytest.raises(TopicNotFound, match=r"no view 'app.v'"):
        view.freshness()
    with capturing(engine, shop) as cdc, cdc.subscribe("users") as changes:
        with viewing(engine, "SELECT count(*) FROM shop.users").start():
            run(shop, "DELETE FROM users WHERE id = 1")
            deleted = next(change for change in changes if not change.is_snapshot)
            assert shown(engine) == [(1,)]
            fresh = view.freshness()
        assert (fresh.is_loaded, fresh.lag, fresh.lag_records) == (True, 0, 0)
        commit = fresh.commits["shop"]
        assert (commit.position, commit.timestamp) == (deleted.position, deleted.timestamp)
        run(shop, "INSERT INTO users (id) VALUES (3)")
        next(changes)
        with pytest.raises(RequestTimeout, match="still waits for the"):
            view.wait(timeout=0.5)
        stale = view.freshness()
        assert (stale.commits, stale.lag_records) == (fresh.commits, 1)
        assert stale.lag >= 0.5
    with pytest.raises(SourceUnavailable, match="No connector runs"):
        view.wait()


def test_the_result_before_an_edit_does_not_end_a_wait(engine, shop):
    view = sync.MaterializedView(engine, "v")
    with capturing(engine, shop):
        with viewing(engine, "SELECT count(*) FROM shop.users").start():
            assert shown(engine) == [(2,)]
        with viewing(engine, "SELECT count(*) + 5 FROM shop.users").start():
            assert shown(engine) == [(7,)]
            assert view.freshness().is_loaded


def test_a_topic_that_is_named_like_a_view_has_no_status(tmp_path, capsys):
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("web.page.view")
    assert cli.run(["view", "status", "--bootstrap", str(tmp_path)]) == 0
    assert capsys.readouterr().out == "There is no view.\n"


def test_a_query_reads_views_by_their_names_with_their_types(engine, shop):
    query = """
        SELECT id AS "a""b", id::DECIMAL(4, 1) AS d, {'in': [country, 'a,"]', NULL]} AS s,
            INTERVAL 1 MONTH AS i, '\\x00'::BLOB AS b, DATE '2026-01-02' AS day, key
        FROM shop.users
    """
    other = sync.StreamProcessor(engine, "other.app")
    other.sql("SELECT 1 FROM shop.users WHERE false", name="v")
    with capturing(engine, shop), viewing(engine, query).start():
        assert shown(engine) == rows(engine, query)
        assert rows(engine, "DESCRIBE app.v") == rows(engine, f"DESCRIBE {query}")
        assert engine.sql("SELECT v.d FROM app.v WHERE d > ?", [1]).num_rows == 1
        with other.start():
            assert shown(engine, "other.app.v") == []
            with pytest.raises(Misuse, match=r"Write app\.v or other\.app\.v"):
                engine.sql("FROM v")
    renamed = sync.StreamProcessor(engine, "app")
    renamed.sql(query, name="w")
    with renamed.start(), pytest.raises(Exception, match="does not exist"):
        engine.sql("FROM app.v")


@pytest.mark.parametrize("partitions", [2, 1])
def test_a_query_reads_the_current_rows_of_a_captured_table(engine, shop, partitions):
    def is_equal():
        sync.MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
        with closing(sqlite3.connect(shop.removeprefix("sqlite:"))) as database:
            wanted = sorted(database.execute("SELECT * FROM users"), key=repr)
        return rows(engine, "FROM shop.users") == wanted

    cdc = capturing(engine, shop, topic=TopicConfig(partitions))
    with cdc, viewing(engine, "SELECT count(*) FROM shop.users").start():
        assert is_equal()
        run(shop, "UPDATE users SET id = 5 WHERE id = 1", "INSERT INTO users VALUES (7, 'Peru', 1)")
        run(shop, "DELETE FROM users WHERE id = 2")
        assert is_equal()
        run(shop, "ALTER TABLE users ADD note TEXT", "ALTER TABLE users RENAME country TO land")
        assert is_equal()
        assert rows(engine, "SELECT shop.users.id FROM shop.users WHERE users.key < 1") == [(5,)]
        with pytest.raises(Misuse, match="no table 'user'; did you mean 'users'"):
            engine.sql("FROM shop.user")
