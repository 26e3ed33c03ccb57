"""A PostgreSQL database is mirrored into itself, and every column keeps its values."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, PostgresSource, PostgresTarget
from aegis_cluster.testing.postgres_server import postgres
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(60), needs_postgres()]

TYPES = """
CREATE TYPE mood AS ENUM ('sad', 'ok');
CREATE DOMAIN price AS numeric(10, 2);
CREATE DOMAIN frame AS box;
"""
LARGE = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 1000) n)"
TABLES = {
    # Each table has its columns, the statements before the capture and the statements during it.
    "counted": (
        "id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, x int",
        "INSERT INTO counted (x) VALUES (1), (2)",
        "INSERT INTO counted (x) VALUES (3); UPDATE counted SET x = 5 WHERE id = 1",
    ),
    "large": (
        "id int PRIMARY KEY, x int, big text NOT NULL",
        f"INSERT INTO large VALUES (1, 1, {LARGE}), (2, 2, {LARGE}), (3, 3, '')",
        "UPDATE large SET x = 7 WHERE id = 1; UPDATE large SET id = 4 WHERE id = 2;"
        "UPDATE large SET id = 5, big = 'small' WHERE id = 3",
    ),
    "numbers": (
        "id int PRIMARY KEY, n numeric, f float8, r real, ns numeric[]",
        "INSERT INTO numbers VALUES (1, 'Infinity', '-Infinity', 'NaN', '{1.0,-Infinity,NaN}'),"
        "(2, 'NaN', 'NaN', 0.1, '{}'), (3, 1e-20, 1e300, 1e-30, '{{1,2},{3,4}}')",
        "UPDATE numbers SET n = '-Infinity', f = 1e-7 WHERE id = 3",
    ),
    "documents": (
        "id int PRIMARY KEY, j json NOT NULL, b jsonb, bs jsonb[]",
        """INSERT INTO documents VALUES (1, '{"a":  1.00000000000000000001, "a": 2}',"""
        """ '{"n": 123456789012345678901234567890.5}', ARRAY['{"x": 1}'::jsonb, 'null', NULL]),"""
        """ (2, 'null', 'null', '{}'), (3, '"x"', '[1, {"b": 2}]', NULL)""",
        "UPDATE documents SET b = NULL WHERE id = 2",
    ),
    "moments": (
        "id int PRIMARY KEY, d date, t timestamp, z timestamptz, ti time, tz timetz, i interval,"
        " ds date[], zs timestamptz[]",
        "INSERT INTO moments VALUES (1, 'infinity', '-infinity', 'infinity', '24:00', '24:00+02',"
        " '-1 mon 5 days', '{2024-01-01,infinity}', '{2024-01-01 00:00:00.5+00,NULL,-infinity}'),"
        " (2, '0001-01-01 BC', '10000-01-01', '12345-01-01 00:00:00.1+05:30', '0:00', '0:00+00',"
        " '1 year', '{}', NULL)",
        "UPDATE moments SET ds[1] = '0044-03-15 BC' WHERE id = 1",
    ),
    "boxes": (
        "id int PRIMARY KEY",
        "INSERT INTO boxes VALUES (1), (2)",
        "TRUNCATE boxes CASCADE; INSERT INTO boxes VALUES (3)",
    ),
    "above": (  # a snapshot reads this table before the one that it refers to
        "id int PRIMARY KEY, box int REFERENCES boxes",
        "INSERT INTO above VALUES (1, 2)",
        "INSERT INTO above VALUES (2, 3)",
    ),
    "coded": (
        "code text PRIMARY KEY, n bigint GENERATED ALWAYS AS IDENTITY, x int, big text",
        f"INSERT INTO coded (code, x, big) VALUES ('a', 1, {LARGE}), ('b', 2, '')",
        "UPDATE coded SET x = 3; DELETE FROM coded WHERE code = 'b';"
        "INSERT INTO coded (code, x) VALUES ('b', 4)",
    ),
    "smallest": (
        "id int PRIMARY KEY, s smallint, b bigint, bs bigint[], c char(5), v varchar(3)[]",
        "INSERT INTO smallest VALUES (-2147483648, -32768, -9223372036854775808,"
        " '{-9223372036854775808,1}', 'ab', '{abc,NULL}')",
        "UPDATE smallest SET s = -1, c = 'abcde'",
    ),
    "items": (
        "id int PRIMARY KEY, box int REFERENCES boxes",
        "INSERT INTO items VALUES (1, 1), (2, 1)",
        "INSERT INTO items VALUES (3, 3)",
    ),
    'an "odd" %s': (
        '"i d" int, "%s" text, m mood, ms mood[], p price, ps price[], b bytea[], u uuid[],'
        ' f box[], fs frame[], r int4range, c "char", bits varbit, PRIMARY KEY ("%s", "i d")',
        """INSERT INTO "an ""odd"" %s" VALUES (2, '\\N'), (3, '');"""
        """INSERT INTO "an ""odd"" %s" VALUES (1, E'a\\tb\\nc\\\\d\\b\\v\\x01', 'ok', '{ok}', 1,"""
        r""" '{1.5,2}', ARRAY['\x00ff'::bytea, NULL], '{6ba7b810-9dad-11d1-80b4-00c04fd430c8}',"""
        " '{(1,1),(0,0);(2,2),(1,1)}', '{(1,1),(0,0);(2,2),(1,1)}', '[1,5)', 'x', B'101')",
        """UPDATE "an ""odd"" %s" SET "%s" = 'q%s' WHERE "i d" = 2""",
    ),
}


def name(table: str) -> str:
    return '"' + table.replace('"', '""') + '"'


def test_mirrored_postgres_columns_keep_their_values(tmp_path: Path) -> None:
    async def work(dsn: str, cursor: Any) -> None:
        cursor.execute(TYPES + "CREATE SCHEMA copy")
        for table, (body, before, _) in TABLES.items():
            cursor.execute(f"CREATE TABLE {name(table)} ({body})")
            cursor.execute(f"CREATE TABLE copy.{name(table)} (LIKE {name(table)} INCLUDING ALL)")
            cursor.execute(before)
        for table in ("above", "items"):
            cursor.execute(f"ALTER TABLE copy.{table} ADD FOREIGN KEY (box) REFERENCES copy.boxes")
        source = PostgresSource(dsn, tables=list(TABLES), name="shop")
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, source) as cdc,
            cdc.apply_to(PostgresTarget(dsn, schema="copy")) as mirror,
        ):
            for _, _, then in (("", "", "SELECT 1"), *TABLES.values()):
                cursor.execute(then)
                while different(cursor):
                    await mirror.caught_up()

    with postgres() as server:
        connection = server.connect()
        try:
            asyncio.run(asyncio.wait_for(work(server.dsn, connection.cursor()), 30))
        finally:
            connection.close()


def different(cursor: Any) -> list[Any]:
    """Return the rows that only one of the two schemas has."""
    found = []
    for table in TABLES:
        here = f"SELECT t::text FROM {name(table)} t"
        there = f"SELECT t::text FROM copy.{name(table)} t"
        cursor.execute(f"({here} EXCEPT ALL {there}) UNION ALL ({there} EXCEPT ALL {here})")
        found += cursor.fetchall()
    return found
