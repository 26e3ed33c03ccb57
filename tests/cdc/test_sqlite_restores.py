"""A feed follows its SQLite file back to an older copy."""

import sqlite3
from contextlib import closing

import pytest

from tests.edits.captured_shop import captured_shop

pytestmark = pytest.mark.usefixtures("quiet")


def copy(source, target):
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


@pytest.mark.parametrize("how", ["while stopped", "in place", "by a rename"])
def test_a_restored_file_with_more_new_changes_than_it_lost_is_read_again(tmp_path, how):
    with captured_shop(tmp_path) as shop:
        shop.sql("shop.db", "PRAGMA journal_mode = DELETE")
        connector, mirror = shop.connector(), shop.mirror()
        assert (connector.start(), mirror.start()) == (None, None)
        shop.settle(connector, mirror)
        copy(tmp_path / "shop.db", tmp_path / "old.db")
        shop.insert("users")
        shop.settle(connector, mirror)
        shop.sleep(1)
        if how == "while stopped":
            connector.stop()
        shop.sql("old.db", "UPDATE users SET name = 'restored'")
        if how == "by a rename":
            (tmp_path / "old.db").replace(tmp_path / "shop.db")
        else:
            copy(tmp_path / "old.db", tmp_path / "shop.db")
        if how == "while stopped":
            connector = shop.connector()
            assert connector.start() is None
        shop.sleep(3)
        shop.settle(connector, mirror)
        assert shop.rows("copy.db", "users") == shop.rows("shop.db", "users")
        records = len(shop.payloads("shop"))
        connector.stop()
        connector = shop.connector()
        assert connector.start() is None
        shop.settle(connector)
        assert len(shop.payloads("shop")) == records
