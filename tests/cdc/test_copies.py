"""A copy of a table with masks does not bring the masked values into the feed."""

from __future__ import annotations

import pytest

from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.cdc.names import Tables
from aegis_cluster.cdc.table_settings import TableSettings
from tests.cdc.test_engine import run
from tests.cdc.test_settings import MASKED, everything, table

COLUMNS = ["id", "name", "mail"]


@pytest.mark.parametrize(
    ("name", "columns", "is_new", "is_copy"),
    [
        ("_users_gho", COLUMNS, False, True),
        ("__users_new", ["id", "contact"], True, True),
        ("_users_20240229235959_del", COLUMNS, False, True),
        ("_alembic_tmp_users", ["id", "mail"], False, True),
        ("saved", [*COLUMNS, "more"], True, True),
        ("admins", COLUMNS, False, False),
        ("new_users", ["day", "count"], False, False),
        ("users_addresses", ["id", "mail"], True, False),
    ],
)
def test_copies_are_recognised(name, columns, is_new, is_copy):
    settings = TableSettings({"users": MASKED})
    if is_new:
        settings.update_tables(Tables({table("users"): COLUMNS}, {}, {}))
    settings.update_tables(Tables({table("users"): COLUMNS, table(name): columns}, {}, {}))
    assert settings.is_copy(table(name)) == is_copy


def test_a_copy_is_recognised_after_its_table_was_dropped():
    settings = TableSettings({"users": MASKED})
    settings.update_tables(Tables({table("users_new"): COLUMNS}, {table("users"): [COLUMNS]}, {}))
    assert settings.is_copy(table("users_new"))
    assert settings.outdated(table("_users_old"), COLUMNS, ["id"]) == {*COLUMNS}


def test_a_feed_follows_a_swap_and_knows_its_copies_after_a_restart(tmp_path, shop, connection):
    async def work(engine):
        for number, statements in enumerate(steps, 10):
            connection.executescript(statements)
            async with CDCEngine(engine, SQLiteSource(shop), tables={"users": MASKED}) as cdc:
                connection.execute("INSERT INTO orders VALUES (?, 1, 1)", (number,))
                async with cdc.subscribe("orders") as changes:
                    while (await anext(changes)).key != {"id": number}:
                        pass
        assert "Table saved is left out" in cdc.state.warning
        fed = await everything(engine)
        assert ("@x" in fed, "Eve" in fed) == (False, True)

    steps = [
        "",
        "CREATE TABLE saved AS SELECT * FROM users;"
        " CREATE TABLE _users_new (id INTEGER PRIMARY KEY, name, mail);"
        " INSERT INTO _users_new SELECT * FROM users",
        "CREATE TABLE later AS SELECT * FROM users;"
        " ALTER TABLE users RENAME TO _users_old; ALTER TABLE _users_new RENAME TO users;"
        " ALTER TABLE users ADD more; INSERT INTO saved SELECT * FROM saved",
        "INSERT INTO users VALUES (5, 'Eve', 'eve@x', 0); UPDATE saved SET id = 0",
    ]
    run(tmp_path, work)
