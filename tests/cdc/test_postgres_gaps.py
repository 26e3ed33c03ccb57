"""What PostgreSQL does not send is read again, or refused; what changes no row is left alone."""

from __future__ import annotations

import itertools
import json

import pytest

from aegis_cluster.cdc import PostgresSource, SourceError, Truncate
from aegis_cluster.cdc.postgres.publication import Publication
from tests.cdc.test_postgres_tables import (  # noqa: F401 - two are fixtures
    _quick_looks,
    play,
    server,
)
from tests.needs import needs_postgres

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]

TABLES = """
CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE TYPE two AS (a int, b int);
CREATE TABLE t (id int PRIMARY KEY, v varchar(9), n int, m mood, p two);
INSERT INTO t SELECT n, 'a', n, 'sad', '(1,2)' FROM generate_series(1, 9) n;
"""
WRITE = "UPDATE t SET n = n + 1; DELETE FROM t WHERE id = (SELECT min(id) FROM t)"
INSERT = "INSERT INTO t (id) SELECT max(id) + 1 FROM t"
NAMES = (f"gaps{number}" for number in itertools.count())


async def compared(capture):
    """Continue until the connector has compared the catalog, and done what follows from that."""
    name = next(NAMES)
    capture.execute(f"CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} VALUES (1)")
    await capture.until(
        lambda: any(change.source.table == name for change in capture.changes), name
    )
    while (await capture.runner.step()).more:
        pass


@pytest.mark.parametrize("is_away", [False, True], ids=["while it runs", "while it is away"])
@pytest.mark.parametrize(
    ("published", "gaps"),
    [
        ("", [
            ["ALTER PUBLICATION {} DROP TABLE t", WRITE, "ALTER PUBLICATION {} ADD TABLE t"],
            ["ALTER PUBLICATION {} SET (publish = 'insert')", WRITE,
             "ALTER PUBLICATION {} SET (publish = 'insert, update, delete, truncate')"],
            ["ALTER TABLE t ALTER n TYPE int USING n * 2"],
            ["ALTER TABLE t ALTER id TYPE int USING id + 100"],
            ["ALTER TABLE t ADD id2 int; UPDATE t SET id2 = id + 100",
             "ALTER TABLE t DROP id; ALTER TABLE t RENAME id2 TO id;"
             " ALTER TABLE t ADD PRIMARY KEY (id)"],
            ["ALTER TABLE t ADD r float8 DEFAULT random(); ALTER TABLE t ALTER r DROP DEFAULT"],
            ["ALTER TABLE t ADD f int DEFAULT 5; ALTER TABLE t ALTER f DROP DEFAULT",
             "VACUUM FULL t"],
            ["ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'"],
            ["ALTER TYPE two ADD ATTRIBUTE c int"],
            ["ALTER TABLE t REPLICA IDENTITY NOTHING", INSERT,
             "ALTER TABLE t REPLICA IDENTITY DEFAULT"],
            ["UPDATE t SET n = 0", "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id, n)",
             WRITE,
             "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id)"],
        ]),
        ("ALL TABLES", [["ALTER TABLE t SET UNLOGGED", WRITE, "ALTER TABLE t SET LOGGED"]]),
        ("TABLES IN SCHEMA public", [
            ["CREATE SCHEMA away; ALTER TABLE t SET SCHEMA away", "DELETE FROM away.t WHERE id = 1",
             "ALTER TABLE away.t SET SCHEMA public"],
        ]),
    ],
    ids=["its own", "all tables", "a schema"],
)  # fmt: skip
def test_changes_that_are_not_sent_are_read_again(server, published, gaps, is_away):  # noqa: F811
    async def work(capture):
        capture.execute(TABLES)
        if published:
            capture.execute(f"CREATE PUBLICATION aegis_{capture.name} FOR {published}")
        await capture.until_same()
        for statements in gaps:
            await compared(capture)
            if is_away:
                await capture.runner.die()
            for statement in statements:
                capture.execute(statement.format(f"aegis_{capture.name}"))
            await capture.until_same()

    play(server, next(NAMES), work)


@pytest.mark.parametrize("published", ["", "ALL TABLES"])
def test_statements_that_change_no_row_leave_the_feed_alone(server, published):  # noqa: F811
    async def work(capture):
        capture.execute(TABLES)
        if published:
            capture.execute(f"CREATE PUBLICATION aegis_{capture.name} FOR {published}")
        await capture.until_same()
        await compared(capture)
        for statement in (
            "CREATE UNIQUE INDEX ON t (n)",
            "COMMENT ON TABLE t IS 'x'",
            "ALTER TABLE t ALTER v TYPE text, ALTER n SET NOT NULL, ALTER n SET DEFAULT 5",
            "ALTER TYPE mood ADD VALUE 'mad' BEFORE 'sad'",
            "VACUUM (FULL, FREEZE) t",
            "CLUSTER t USING t_pkey",
            "REINDEX TABLE CONCURRENTLY t",
            "VACUUM FULL pg_publication, pg_publication_rel, pg_attribute, pg_enum",
        ):
            capture.execute(statement)
        await compared(capture)
        await capture.runner.die()
        await compared(capture)
        assert len([change for change in capture.changes if change.source.table == "t"]) == 9

    play(server, next(NAMES), work)


def test_a_snapshot_has_the_columns_and_rows_of_the_publication(server):  # noqa: F811
    def rows(capture):
        mine = [change for change in capture.changes if change.source.table == "t"]
        return [None if isinstance(change, Truncate) else change.new_row for change in mine]

    async def work(capture):
        publication = f"PUBLICATION aegis_{capture.name}"
        capture.execute(f"{TABLES} CREATE {publication} FOR TABLE t (id, n) WHERE (id % 4 = 0)")
        await capture.until(lambda: len(capture.changes) == 2, "a snapshot")
        capture.execute("UPDATE t SET n = 0 WHERE id < 5")
        await compared(capture)
        assert rows(capture) == [{"id": 4, "n": 4}, {"id": 8, "n": 8}, {"id": 4, "n": 0}]
        capture.execute(
            f"ALTER {publication} DROP TABLE t; ALTER {publication} ADD TABLE t (id, v)"
        )
        await capture.until(lambda: len(rows(capture)) == 13, "it is read again")
        assert rows(capture)[3:5] == [None, {"id": 1, "v": "a"}]

    play(server, next(NAMES), work)


@pytest.mark.parametrize(
    ("wrong", "right", "reported"),
    [
        ("publish = 'insert'", "publish = 'insert, update, delete, truncate'", "publish update"),
        ("publish_via_partition_root = true", "publish_via_partition_root = false", "of public.t"),
    ],
)
def test_a_publication_that_narrows_or_renames_is_refused(server, wrong, right, reported):  # noqa: F811
    async def work(capture):
        capture.execute(
            "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);"
            " CREATE TABLE t1 PARTITION OF t DEFAULT; INSERT INTO t VALUES (1, 1), (2, 2);"
            f" CREATE PUBLICATION aegis_{capture.name} FOR ALL TABLES WITH ({wrong})"
        )
        for _ in ("before the feed begins", "later"):
            with pytest.raises(SourceError, match=reported):
                await capture.until(lambda: False, "it is told")
            await capture.runner.die()
            capture.execute("UPDATE t SET n = n + 1")
            capture.execute(f"ALTER PUBLICATION aegis_{capture.name} SET ({right})")
            await capture.until_same()
            capture.execute(f"ALTER PUBLICATION aegis_{capture.name} SET ({wrong})")

    play(server, next(NAMES), work)


@needs_postgres(18)
def test_generated_columns_that_are_published_are_in_the_snapshot(server):  # noqa: F811
    async def work(capture):
        capture.execute(
            "CREATE TABLE t (id int PRIMARY KEY, g int GENERATED ALWAYS AS (id * 2) STORED);"
            f" INSERT INTO t VALUES (1); CREATE PUBLICATION aegis_{capture.name} FOR TABLE t"
            " WITH (publish_generated_columns = stored)"
        )
        await capture.until_same()
        capture.execute(INSERT)
        await capture.until_same()

    play(server, next(NAMES), work)


def test_a_publication_that_had_another_name_for_a_while_loses_nothing(server):  # noqa: F811
    """Before version 18, the server cannot send the log of that time."""

    async def work(capture):
        capture.execute(TABLES)
        capture.options["on_lost_slot"] = "snapshot"
        await capture.until_same()
        await capture.runner.die()
        source = PostgresSource(capture.dsn, name=capture.name, **capture.options)
        capture.runner._make = lambda: source  # a connector keeps its source
        capture.execute(f"ALTER PUBLICATION aegis_{capture.name} RENAME TO other")
        capture.execute(WRITE)
        capture.execute(f"ALTER PUBLICATION other RENAME TO aegis_{capture.name}")
        await capture.until_same()

    play(server, next(NAMES), work)


def test_tables_that_are_not_captured_have_warnings_unless_they_are_excluded(server):  # noqa: F811
    async def work(capture):
        capture.execute(
            TABLES + "CREATE UNLOGGED TABLE u (id int PRIMARY KEY); CREATE TABLE tmp_1 ()"
        )
        capture.options["exclude"] = ["tmp_*"]
        await capture.until_same()
        assert [*capture.runner.source.warnings] == ["public.u"]
        capture.execute("ALTER TABLE u SET LOGGED; INSERT INTO u VALUES (1)")
        await capture.until_same()
        assert not capture.runner.source.warnings

    play(server, next(NAMES), work)


def test_earlier_releases_read_a_comment_with_stamps(server):  # noqa: F811
    async def work(capture):
        capture.execute(TABLES)
        await capture.until_same()
        ((comment,),) = capture.execute("SELECT obj_description(oid) FROM pg_publication")
        rows = json.loads(comment.removeprefix("aegis: "))
        tables = {(schema, table): key for schema, table, _, key, _ in rows}
        assert (len(rows), tables) == (2, {("public", "t"): ["id"]})

    play(server, next(NAMES), work)


def test_a_table_may_be_renamed_while_the_publication_is_created(server, monkeypatch):  # noqa: F811
    create = Publication.create

    async def work(capture):
        def rename_first(publication, tables):
            capture.execute("ALTER TABLE IF EXISTS t RENAME TO u")
            create(publication, tables)

        capture.execute(TABLES)
        monkeypatch.setattr(Publication, "create", rename_first)
        await capture.until(lambda: len(capture.changes) == 9, "a snapshot")
        assert {change.source.table for change in capture.changes} == {"u"}

    play(server, next(NAMES), work)


def test_a_row_that_moves_to_another_partition_gets_its_large_value(server):  # noqa: F811
    async def work(capture):
        capture.execute(
            "CREATE TABLE t (id int PRIMARY KEY, large text);"
            " INSERT INTO t SELECT 1, string_agg(md5(n::text), '') FROM generate_series(1, 300) n"
        )
        await capture.until_same()
        ((large,),) = capture.execute("UPDATE t SET id = 2 RETURNING large")
        whole = {"id": 2, "large": large}
        await capture.until(
            lambda: any(getattr(change, "new_row", None) == whole for change in capture.changes),
            "whole",
        )

    play(server, next(NAMES), work, partitions=3)
