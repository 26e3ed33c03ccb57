"""A PostgreSQL sink distinguishes an error of one row from an error of the whole statement."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.stream import DatabaseSink
from aegis_cluster.testing.postgres_server import postgres
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300), needs_postgres()]

INSERT = "INSERT INTO kept VALUES (%s, %s)"


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    with postgres() as server:
        with closing(server.connect()) as connection:
            connection.cursor().execute(
                "CREATE TABLE kept (id int, v text CHECK (v <> 'bad'));"
                "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
                " IF NEW.v = 'no' THEN RAISE EXCEPTION 'not this one'; END IF; RETURN NEW; END $$;"
                "CREATE TRIGGER no BEFORE INSERT ON kept FOR EACH ROW EXECUTE FUNCTION no()"
            )
        yield server


def write(server: Any, statement: str, rows: list[Any]) -> list[int]:
    import psycopg2

    return [*DatabaseSink(lambda: psycopg2.connect(server.dsn), statement, tuple)._write(rows)]


@pytest.mark.parametrize(
    "bad", [(2, {"a": 1}), (2, "a\0"), (2, "bad"), (2, "no"), (1 << 40, "2"), ("x", "2"), ([1], "")]
)
def test_a_row_that_postgres_refuses_is_reported_alone(server: Any, bad: Any) -> None:
    assert write(server, INSERT, [(1, "1"), bad, (3, "3")]) == [1]
    assert write(server, INSERT, [bad]) == [0]


@pytest.mark.parametrize(
    "statement", [INSERT.replace("kept", "gone"), "INSERT %s %s", "SELECT no_such(%s, %s)"]
)
def test_an_error_of_the_statement_is_not_blamed_on_a_row(server: Any, statement: str) -> None:
    with pytest.raises(Exception, match=r"does not exist|syntax error"):
        write(server, statement, [(1, "1"), (2, "2")])
