"""A `DatabaseSink` on MariaDB tells the errors of rows from those of its statement."""

import pytest

from aegis_cluster.stream import DatabaseSink
from chaos.servers.mariadb_server import mariadb
from tests.needs import needs_mariadb

pytestmark = [pytest.mark.timeout(300), needs_mariadb]

INSERT = "INSERT INTO kept VALUES (%s, %s, %s)"


@pytest.fixture(scope="module")
def server():
    with mariadb() as server:
        server.run(
            "CREATE TABLE kept (id tinyint PRIMARY KEY, v varchar(4) CHECK (v <> 'bad'), day date)",
            "CREATE TRIGGER refuse BEFORE INSERT ON kept FOR EACH ROW"
            " IF NEW.v = 'no' THEN SIGNAL SQLSTATE '45000'; END IF",
        )
        yield server


@pytest.mark.parametrize(
    "bad",
    [
        (1, "same", None),
        (999, "a", None),
        ("two", "a", None),
        (2, "too long", None),
        (2, "bad", None),
        (2, "no", None),
        (2, "a", "2026-02-30"),
    ],
)
def test_a_rejected_row_fails_alone(server, bad):
    server.run("DELETE FROM kept")
    rows = [(1, "a", None), bad, (3, "c", None)]
    assert [*DatabaseSink(server.connect, INSERT, tuple)._write(rows)] == [1]
    assert server.run("SELECT id FROM kept ORDER BY 1") == [(1,), (3,)]


def test_a_missing_table_is_no_fault_of_a_row(server):
    sink = DatabaseSink(server.connect, INSERT.replace("kept", "gone"), tuple)
    with pytest.raises(Exception, match="doesn't exist"):
        sink._write([(1, "a", None)])
