"""A copy equals its source, or it stops."""

import pytest

from aegis_cluster.cdc import CDCConfig, SourceError, SourceUnavailable
from aegis_cluster.cdc.mirror.columns import COLUMNS_PREFIX
from tests.edits.captured_shop import Version, captured_shop

pytestmark = pytest.mark.usefixtures("quiet")
DROP = "ALTER TABLE users DROP COLUMN mail"


@pytest.fixture
def shop(tmp_path):
    with captured_shop(tmp_path) as shop:
        yield shop


def started(version):
    assert version.start() is None
    return version


def mirrored(shop, **options):
    parts = started(shop.connector()), started(shop.mirror(**options))
    shop.settle(*parts)
    return parts


def verdict(shop, connector):
    return connector.run(connector.part.verify(mirrors=shop.directory / "copy.db")).verdict


def columns(shop):
    return [name for (name,) in shop.sql("copy.db", "SELECT name FROM pragma_table_info('users')")]


# ---- dropped columns


def test_a_mirror_drops_only_the_column_that_its_source_has_dropped(shop):
    connector, mirror = mirrored(shop)
    shop.sql("copy.db", "ALTER TABLE users ADD note TEXT DEFAULT 'ours'")
    shop.change(DROP)
    shop.settle(connector, mirror)
    assert columns(shop) == ["id", "name", "note"]
    assert verdict(shop, connector) == "equal"


@pytest.mark.parametrize(
    "before",
    [
        ["CREATE TABLE users (id INTEGER PRIMARY KEY, name, mail, note DEFAULT 'ours')"],
        [],
    ],
)
def test_a_column_that_others_may_need_is_set_to_null(shop, before):
    shop.sql("copy.db", *before, "CREATE VIEW mails AS SELECT mail FROM users")
    connector, mirror = mirrored(shop)
    shop.change(DROP)
    shop.settle(connector, mirror)
    assert shop.sql("copy.db", "SELECT DISTINCT mail FROM mails") == [(None,)]
    assert shop.rows("copy.db", "users")[0].get("note") == ("ours" if before else None)


def test_a_mirror_that_cannot_remove_the_values_stops_and_skips_no_row(shop):
    shop.sql("copy.db", "CREATE TABLE users (id INTEGER PRIMARY KEY, name, mail NOT NULL)")
    connector, mirror = mirrored(shop, on_error="skip")
    shop.change(DROP)
    with pytest.raises(SourceError, match="Drop it there, or give the mirror keep_columns"):
        shop.settle(connector, mirror)
    shop.sql("copy.db", DROP)
    shop.settle(connector, started(shop.mirror()))
    assert verdict(shop, connector) == "equal"


def test_an_archive_keeps_a_dropped_column(shop):
    connector, mirror = mirrored(shop, keep_columns=True)
    shop.change(DROP)
    shop.settle(connector, mirror)
    assert shop.rows("copy.db", "users")[0] == {"id": 1, "name": "n1", "mail": "1@mail"}
    assert verdict(shop, connector) == "equal"
    mirror.stop()
    started(shop.mirror())
    assert verdict(shop, connector) == "differs"


def test_a_mirror_of_0_7_keeps_what_it_has_and_follows_later_drops(shop):
    connector, mirror = mirrored(shop)
    mirror.stop()
    shop.sql(
        "copy.db",
        f"DELETE FROM aegis_cdc_offsets WHERE feed LIKE '{COLUMNS_PREFIX}%'",
        "ALTER TABLE users ADD fax DEFAULT 'dropped long ago'",
    )
    mirror = started(shop.mirror())
    shop.change(DROP)
    shop.settle(connector, mirror)
    assert columns(shop) == ["id", "name", "fax"]
    assert verdict(shop, connector) == "differs"


@pytest.mark.parametrize("is_ours", [True, False])
def test_a_repair_removes_what_0_7_has_left_of_a_column_and_nothing_of_the_user(shop, is_ours):
    if not is_ours:
        shop.sql("copy.db", "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, mail TEXT)")
    connector, mirror = mirrored(shop, keep_columns=True)
    shop.change(DROP)
    shop.settle(connector, mirror)
    mirror.stop()
    shop.sql(
        "copy.db",
        f"DELETE FROM aegis_cdc_offsets WHERE feed LIKE '{COLUMNS_PREFIX}%'",
        "ALTER TABLE users ADD note TEXT DEFAULT 'ours'",
    )
    started(shop.mirror())
    assert verdict(shop, connector) == "differs"
    repairing = connector.part.verify(mirrors=shop.directory / "copy.db", repair=True)
    assert connector.run(repairing).verdict == "repaired"
    assert shop.rows("copy.db", "users")[0] == {"id": 1, "name": "n1", "note": "ours"}
    assert verdict(shop, connector) == "equal"


# ---- new readers after retention


@pytest.fixture
def expired(shop):
    connector = started(shop.connector())
    shop.settle(connector)
    shop.expire()
    return connector


def test_a_new_mirror_gets_the_rows_that_have_expired_with_one_snapshot(shop, expired):
    for file in ("copy.db", "other.db"):
        mirror = started(shop.mirror(file))
        mirror.run(mirror.part.caught_up())
        for table in ("users", "orders"):
            assert shop.rows(file, table) == shop.rows("shop.db", table)
    assert len(shop.payloads("shop")) == 8


def test_a_new_mirror_stops_if_no_connector_answers(shop, expired):
    expired.stop()
    assert isinstance(shop.mirror().start(), SourceUnavailable)
    connector, _ = mirrored(shop)
    assert verdict(shop, connector) == "equal"


@pytest.mark.parametrize(
    ("settings", "count"),
    [({}, 4), ({"name": "search"}, 4), ({"snapshot": False}, 0), ({"start": "latest"}, 0)],
)
def test_a_new_subscription_gets_the_rows_that_it_asks_for(shop, expired, settings, count):
    async def subscribe():
        async with shop.cdc(shop.engine, connector=False).subscribe("users", CDCConfig(**settings)):
            pass

    shop.run(subscribe())
    shop.settle(expired)
    assert [change["source"]["table"] for change in shop.payloads("shop")] == ["users"] * count


def test_a_new_debezium_publisher_gets_all_rows(shop, expired):
    started(Version(shop, lambda engine: shop.cdc(engine, connector=False).debezium()))
    shop.until("it has published", lambda: "shop.users" in shop.topics())
    shop.until("it has all rows", lambda: len(shop.payloads("shop.users")) == 4)


# ---- tables that cannot be captured


def test_a_table_that_cannot_be_captured_is_refused_by_name_and_is_never_equal(shop):
    connector, _ = mirrored(shop)
    shop.change("CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)")
    shop.settle(connector)
    report = connector.run(connector.part.verify())
    assert {it.table for it in report.tables if it.verdict == "unknown"} == {"boxes"}
    assert "is virtual" in str(shop.mirror(tables=["users", "boxes"]).start())
    connector.stop()
    naming = shop.connector({"tables": ["users", "boxes"]})
    assert "is virtual" in naming.plan().refusals[0]
    assert "is virtual" in str(naming.start())
    for_views = shop.connector({"tables": ["users", "boxes"]})
    for_views.part._source.is_for_views = True
    assert not for_views.plan().refusals
    started(for_views)
