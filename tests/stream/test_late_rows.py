"""Joins of streams with tables whose rows are stored after their records."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing

import pytest

from aegis_cluster import TopicConfig, sync
from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.errors import ConfigError
from aegis_cluster.stream import Count, StreamProcessor, changes
from aegis_cluster.testing import TopologyTestDriver


@pytest.fixture
def engine(tmp_path):
    with sync.StreamingEngine.open(tmp_path / "data") as engine:
        for topic in ("orders", "customers", "out"):
            engine.create_topic(topic, partitions=2)
        yield engine


def joined(app, **options):
    return app.source("orders").join(app.table("customers"), lambda *both: [*both], **options)


def results(engine, count):
    with engine.subscribe("out", start="earliest") as out:
        return sorted(next(out).payload for _ in range(count))


@pytest.mark.parametrize("seed", range(4))
def test_records_wait_as_in_a_plain_model(seed):
    chance = random.Random(seed)
    app = StreamProcessor(None, "app")
    joined(app, how="left", wait="10s").sink("out")
    driver = TopologyTestDriver(app, partitions=2)
    table, waiting, expected, now = {}, [], [], 0
    for number in range(150):
        key = chance.choice("abcde")
        action = chance.choice(["order", "order", "row", "delete", "idle", "crash"])
        if action == "order":
            driver.pipe("orders", number, key=key)
            if table.get(key) is None:
                waiting.append((now + 10, key, number))
            else:
                expected.append([number, table[key]])
        elif action == "idle":
            driver.idle(4)
            now += 4
            expected += [[order, None] for due, _, order in waiting if due <= now]
            waiting = [entry for entry in waiting if entry[0] > now]
        elif action == "crash":
            driver.crash()
        else:
            table[key] = number if action == "row" else None
            driver.pipe("customers", table[key], key=key)
            if action == "row":
                expected += [[order, number] for _, of, order in waiting if of == key]
                waiting = [entry for entry in waiting if entry[1] != key]
        assert sorted(message.payload for message in driver.read("out")) == sorted(expected)
        expected = []
    driver.finish()
    assert len(driver.read("out")) == len(waiting)


def test_a_record_that_waits_is_not_late_for_its_window():
    app = StreamProcessor(None, "app")
    joined(app, wait="1m").window("10s", grace=0).aggregate(Count()).sink("out")
    driver = TopologyTestDriver(app)
    driver.pipe("customers", "Bob", key="b")
    driver.pipe("orders", 1, key="a", timestamp=1)
    driver.pipe("orders", 2, key="b", timestamp=50)
    driver.advance(50)
    driver.pipe("customers", "Ann", key="a", timestamp=50)
    assert [(message.key, message.payload) for message in driver.read("out")] == [("a", 1)]


def test_a_record_gives_up_while_nothing_else_comes(engine):
    app = sync.StreamProcessor(engine, "app")
    joined(app, how="left", wait="200ms").sink("out")
    engine.publish("orders", 1, key="a")
    with app.start():
        assert results(engine, 1) == [[1, None]]


def test_a_table_that_is_published_last_is_loaded_first(engine):
    keys = [str(number) for number in range(50)]
    engine.publish_many("orders", range(50), keys=keys)
    engine.publish_many("customers", keys, keys=keys)
    app = sync.StreamProcessor(engine, "app")
    joined(app, how="left", load_first=True).sink("out")
    with app.start():
        assert results(engine, 50) == [[number, str(number)] for number in range(50)]


def test_changes_find_the_earlier_rows_of_a_feed_with_four_partitions(engine, tmp_path):
    app = sync.StreamProcessor(engine, "app")
    rows = app.source(changes("shop", "customers")).map(lambda change: change["after"])
    orders = app.source(changes("shop", "orders")).map(lambda change: change["after"])
    customers = rows.key_by("id").to_table()
    orders.key_by("customer").join(customers, lambda o, c: c is not None, how="left").sink("out")
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as shop:
        shop.execute("PRAGMA synchronous = OFF")
        shop.execute("CREATE TABLE customers (id INTEGER PRIMARY KEY)")
        shop.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer)")
        source = SQLiteSource(tmp_path / "shop.db")
        with sync.CDCEngine(engine, source, topic=TopicConfig(partitions=4)), app.start():
            for number in range(500):
                shop.execute("INSERT INTO customers VALUES (?)", [number])
                shop.execute("INSERT INTO orders VALUES (?, ?)", [number + 7, number])
            assert results(engine, 500) == [True] * 500


def test_the_options_are_for_a_table_with_a_topic_of_its_own():
    app = StreamProcessor(None, "app")
    with pytest.raises(ConfigError, match="same topic"):
        app.source("a").join(app.table("a"), max, load_first=True)
    with pytest.raises(ConfigError, match="Join with a table"):
        app.source("a").join(app.source("b"), max, within=1, wait=1, grace=0)


def test_equal_numbers_are_one_key(engine):
    app = sync.StreamProcessor(engine, "app")
    app.source("orders").key_by("id").aggregate(Count()).sink("out")
    engine.publish_many("orders", [{"id": 17}, {"id": 17.0}, {"id": 17.5}])
    with app.start() as running:
        running.finish(close_windows=True)
    assert results(engine, 3) == [1, 1, 2]
