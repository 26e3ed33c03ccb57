"""The check for commits that an idle connector makes on its event loop."""

import sqlite3
from contextlib import closing

import pytest

from aegis_cluster.cdc.sqlite.commits import CommitWatcher


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_each_commit_is_noticed_once(tmp_path, journal):
    path = tmp_path / "odd ?#% name.db"
    with (
        closing(sqlite3.connect(path, isolation_level=None)) as database,
        closing(CommitWatcher(path)) as watcher,
    ):
        database.execute(f"PRAGMA journal_mode = {journal}")
        database.execute("CREATE TABLE users (id INTEGER PRIMARY KEY)")
        assert [watcher.may_have_changed() for _ in range(2)] == [True, False]
        database.execute("INSERT INTO users VALUES (1)")
        assert [watcher.may_have_changed() for _ in range(2)] == [True, False]


def test_a_lock_is_not_waited_for_and_hides_no_commit(tmp_path):
    path = tmp_path / "shop.db"
    with (
        closing(sqlite3.connect(path, isolation_level=None)) as database,
        closing(CommitWatcher(path)) as watcher,
    ):
        database.execute("CREATE TABLE users (id INTEGER PRIMARY KEY)")
        watcher.may_have_changed()
        database.execute("BEGIN EXCLUSIVE")
        database.execute("INSERT INTO users VALUES (1)")
        assert watcher.may_have_changed()
        database.execute("COMMIT")
        assert watcher.may_have_changed()


def test_a_missing_file_is_not_created(tmp_path):
    with closing(CommitWatcher(tmp_path / "gone.db")) as watcher:
        assert watcher.may_have_changed()
    assert not list(tmp_path.iterdir())
