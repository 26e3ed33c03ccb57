"""A running view follows a change of each kind of thing that its query can read."""

import asyncio

import pytest

from chaos.cdc.databases import run
from tests.needs import needs_mariadb, needs_mysql, needs_postgres
from tests.stream.views.dialects.judging import answer_of
from tests.stream.views.dialects.test_migrations import SETTING, _only_when_asked  # noqa: F401
from tests.stream.views.dialects.test_running import until
from tests.stream.views.dialects.test_signals import _quick_signals, started  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(120)]

OF_POSTGRES = (
    "CREATE TYPE size AS ENUM ('small', 'large'); CREATE TYPE pair AS (x int, y int)",
    "CREATE TABLE t (id int PRIMARY KEY, n int, name text, s size, b bytea, p pair)",
    "INSERT INTO t VALUES (1, 7, 'a', 'small', 'xy', (1, 2)), (2, 9, 'B', 'large', '', NULL)",
)
FUNCTION = "CREATE OR REPLACE FUNCTION {} RETURNS {} LANGUAGE sql IMMUTABLE AS $$SELECT {}$$"
IN_POSTGRES = {
    "a setting of the application": (
        [SETTING.format("app.rate = 2")],
        "SELECT id, n * current_setting('app.rate')::int AS x FROM t",
        [SETTING.format("app.rate = 3")],
    ),
    "a setting of the server": (
        [],
        "SELECT id, current_setting('work_mem') AS x FROM t",
        ["ALTER SYSTEM SET work_mem = '5MB'", "SELECT pg_reload_conf()"],
    ),
    "a setting that a function uses": (
        [],
        "SELECT id, xmlelement(name a, b)::text AS x FROM t",
        [SETTING.format("xmlbinary = hex")],
    ),
    "a member of an enum": (
        [],
        "SELECT id, s::text AS x FROM t",
        ["ALTER TYPE size RENAME VALUE 'small' TO 'tiny'"],
    ),
    "a member of an enum in a computed view": (
        [],
        "SELECT to_hex(id) AS id, s::text AS x FROM t",
        ["ALTER TYPE size RENAME VALUE 'small' TO 'tiny'"],
    ),
    "a member in a constant": (
        ["CREATE TYPE mood AS ENUM ('sad'); CREATE VIEW v0 AS SELECT id, 'sad'::mood m FROM t"],
        "SELECT id, m::text AS x FROM v0",
        ["ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'"],
    ),
    "a field of a type": (
        [],
        "SELECT id, to_json(p)::text AS x FROM t",
        ["ALTER TYPE pair RENAME ATTRIBUTE x TO z"],
    ),
    "the function of an aggregate": (
        [
            FUNCTION.format("step(int, int)", "int", "$1 + $2"),
            "CREATE AGGREGATE total(int) (sfunc = step, stype = int, initcond = 0)",
        ],
        "SELECT total(n) AS x FROM t",
        [FUNCTION.format("step(int, int)", "int", "$1 + 2 * $2")],
    ),
    "an operator in a function": (
        [
            FUNCTION.format("step(int, int)", "int", "$1 + $2"),
            "CREATE OPERATOR <+> (function = step, leftarg = int, rightarg = int)",
            FUNCTION.format("twice(int)", "int", "$1 <+> $1"),
        ],
        "SELECT id, twice(n) AS x FROM t",
        [FUNCTION.format("step(int, int)", "int", "$1 + 2 * $2")],
    ),
    "an operator": (
        ["CREATE OPERATOR <+> (function = int4pl, leftarg = int, rightarg = int)"],
        "SELECT id, n <+> n AS x FROM t",
        [
            "DROP OPERATOR <+> (int, int);"
            " CREATE OPERATOR <+> (function = int4mul, leftarg = int, rightarg = int)"
        ],
    ),
    "a configuration of text search": (
        ["CREATE TEXT SEARCH CONFIGURATION mine (COPY = english)"],
        "SELECT id, to_tsvector('mine', name)::text AS x FROM t",
        ["ALTER TEXT SEARCH CONFIGURATION mine ALTER MAPPING FOR asciiword WITH simple"],
    ),
    "a collation": (
        ['ALTER TABLE t ALTER name TYPE text COLLATE "C"'],
        "SELECT min(name) AS x FROM t",
        ['ALTER TABLE t ALTER name TYPE text COLLATE "und-x-icu"'],
    ),
    "a rewritten column": (
        [],
        "SELECT sum(n) AS x FROM t",
        ["ALTER TABLE t ALTER n TYPE int USING n * 100"],
    ),
    "swapped columns": (
        ["ALTER TABLE t ADD m int DEFAULT 1"],
        "SELECT sum(n) AS x FROM t",
        ["ALTER TABLE t RENAME n TO o; ALTER TABLE t RENAME m TO n; ALTER TABLE t RENAME o TO m"],
    ),
    "a sequence": (["CREATE SEQUENCE q"], "SELECT last_value FROM q", ["SELECT setval('q', 5)"]),
    "a generated column": (
        ["ALTER TABLE t ADD g int GENERATED ALWAYS AS (n + 1) STORED"],
        "SELECT max(g) AS x FROM t",
        ["ALTER TABLE t DROP g, ADD g int GENERATED ALWAYS AS (n + 2) STORED"],
    ),
}
OF_OTHERS = (
    "CREATE TABLE t (id int PRIMARY KEY, n int, m int, name varchar(9))",
    "INSERT INTO t VALUES (1, 7, 1, 'a'), (2, 9, 1, 'B')",
)
IN_ALL_OTHERS = {
    "swapped columns": (
        [],
        "SELECT max(n) AS x FROM t",
        [f"ALTER TABLE t RENAME COLUMN {a} TO {b}" for a, b in ("no", "mn", "om")],
    ),
    "a star": ([], "SELECT * FROM t", ["ALTER TABLE t ADD z int DEFAULT 5"]),
    "a view": (
        ["CREATE VIEW v0 AS SELECT n AS x FROM t"],
        "SELECT max(x) AS x FROM v0",
        ["DROP VIEW v0", "CREATE VIEW v0 AS SELECT m AS x FROM t"],
    ),
}
IN_MYSQL = IN_ALL_OTHERS | {
    "a variable": (
        [],
        "SELECT id, n + @@max_sp_recursion_depth AS x FROM t",
        ["SET GLOBAL max_sp_recursion_depth = 3"],
    ),
    "a collation": (
        [],
        "SELECT min(name) AS x FROM t",
        ["ALTER TABLE t MODIFY name varchar(9) COLLATE utf8mb4_bin"],
    ),
    "a function": (
        ["CREATE FUNCTION f(a int) RETURNS int DETERMINISTIC RETURN a"],
        "SELECT id, f(n) AS x FROM t",
        ["DROP FUNCTION f", "CREATE FUNCTION f(a int) RETURNS int DETERMINISTIC RETURN 2 * a"],
    ),
    "a generated column": (
        ["ALTER TABLE t ADD g int AS (n + 1) VIRTUAL"],
        "SELECT max(g) AS x FROM t",
        ["ALTER TABLE t MODIFY g int AS (n + 2) VIRTUAL"],
    ),
}
IN_SQLITE = IN_ALL_OTHERS | {
    "a pragma": ([], "SELECT user_version FROM pragma_user_version", ["PRAGMA user_version = 3"]),
}
CASES = [
    pytest.param(kind, schema, *case, id=f"{kind}: {name}", marks=marks)
    for kind, schema, cases, marks in (
        ("postgres", OF_POSTGRES, IN_POSTGRES, needs_postgres()),
        ("mysql", OF_OTHERS, IN_MYSQL, needs_mysql()),
        ("mariadb", OF_OTHERS, IN_MYSQL, needs_mariadb()),
        ("sqlite", OF_OTHERS, IN_SQLITE, ()),
    )
    for name, case in cases.items()
]


@pytest.mark.parametrize(("kind", "schema", "before", "query", "change"), CASES)
def test_a_change_is_followed(new_database, tmp_path, kind, schema, before, query, change):
    run(source := new_database(kind), *schema, *before)
    earlier = answer_of(source, query)[0]

    async def work():
        async with started(tmp_path, source, {"v": query}) as views:
            await views.check()
            await views.commit(*change)
            await until(lambda: answer_of(source, query)[0] != earlier)
            await views.check()

    asyncio.run(work())
