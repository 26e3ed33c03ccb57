"""A table takes the place of a materialized view, and gives it back, unnoticed by readers."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from functools import partial, partialmethod
from itertools import count

import pytest

from aegis_cluster.cli.programs.view_files import GivenViews
from aegis_cluster.cli.programs.view_replacement import ViewReplacement
from aegis_cluster.databases.postgres import Postgres, connect
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from aegis_cluster.stream.admin import view_exchange
from aegis_cluster.stream.views import replaced_views
from aegis_cluster.stream.views.definitions import ViewName
from aegis_cluster.testing import postgres_server
from chaos.cdc.databases import run
from tests.background.worker.processes import program
from tests.needs import needs_postgres
from tests.stream.views.dialects.judging import answer_of
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_postgres()]
SHOP = """
CREATE SCHEMA "the sales"; CREATE TYPE size AS ENUM ('small', 'large');
CREATE TABLE orders (id int PRIMARY KEY, size size NOT NULL, amount numeric(9, 2));
INSERT INTO orders VALUES (1, 'small', 1.50), (2, 'large', 20);
CREATE MATERIALIZED VIEW revenue AS
    SELECT size, sum(amount) AS total, jsonb_agg(id ORDER BY id) AS ids FROM orders GROUP BY size;
CREATE UNIQUE INDEX by_size ON revenue (size); CREATE INDEX by_total ON revenue (total DESC);
COMMENT ON MATERIALIZED VIEW revenue IS '100%'; COMMENT ON COLUMN revenue.total IS 'in euros';
ALTER MATERIALIZED VIEW revenue OWNER TO pg_monitor; GRANT SELECT ON orders TO pg_monitor;
GRANT SELECT ON revenue TO pg_signal_backend; GRANT SELECT (size) ON revenue TO PUBLIC;
CREATE VIEW large AS SELECT total FROM revenue WHERE size > 'small';
GRANT SELECT ON large TO PUBLIC;
CREATE MATERIALIZED VIEW "the sales"."Best" AS SELECT max(total) AS total FROM large
"""
FIRST_TRANSACTION = "3"
RELATION = """
SELECT relowner::regrole::text, relacl::text, (SELECT array_agg(indexdef ORDER BY indexname)::text
    FROM pg_indexes WHERE (schemaname, tablename) = ('public', relname) AND indexname ~ '^by_')
FROM pg_class WHERE oid = 'revenue'::regclass
"""


@pytest.fixture
def shop(new_database):
    run(address := new_database("postgres"), SHOP)
    return address


def rows(address, query):
    return answer_of(address, query)[0]


def kind_of(address, name="revenue"):
    return rows(address, f"SELECT relkind FROM pg_class WHERE oid = '{name}'::regclass")[0][0]


def dump(address):
    folder = max(postgres_server._folders(), key=postgres_server._version)
    text = subprocess.check_output([folder / "pg_dump", "--schema-only", address], text=True)
    return [line for line in text.splitlines() if not line.startswith("\\")]


@contextmanager
def reader(address):
    """Read all the while, and fail at an error or a missing row."""
    seen = set()
    is_done = threading.Event()

    def read():
        with closing(connect(address)) as connection, connection.cursor() as cursor:
            connection.autocommit = True
            while not is_done.wait(0.01):
                for name in ("large", '"the sales"."Best"', "revenue WHERE size = 'small'"):
                    try:
                        cursor.execute(f"SELECT count(total) FROM {name}")
                        seen.add(cursor.fetchone()[0])
                    except connection.Error as error:
                        seen.add(str(error))

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    assert seen == {1}


@pytest.mark.processes
def test_views_are_replaced_through_kills_and_restored(shop, tmp_path):
    before, relation = dump(shop), rows(shop, RELATION)
    views = ("--existing=revenue", '--existing="the sales"."Best"', "--source", shop)
    words = (*views, "--into", shop, "--bootstrap=./data")
    start = partial(program, tmp_path, "aegis_cluster.cli", "view", "run", *words)

    def aegis(*arguments):
        command = [sys.executable, "-m", "aegis_cluster.cli", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def until_written(command, amount):
        run(shop, f"UPDATE orders SET amount = {amount} WHERE id = 2")

        def is_current():
            assert command.process.poll() is None, command.said
            query = 'SELECT total FROM large UNION ALL SELECT total FROM "the sales"."Best"'
            return rows(shop, query) == [[amount]] * 2

        wait_until(is_current, "for the tables")

    assert aegis("view", "plan", *views).count("each changed group") == 2
    with reader(shop):
        with start("--replace") as command:
            command.until_it_says("is running")
        with start("--replace") as command:
            command.until_it_says("view revenue is replaced")
            until_written(command, 30)
            assert rows(shop, "SELECT matviewname FROM pg_matviews") == []
            assert rows(shop, RELATION) == relation
        with start() as command:
            until_written(command, 40)
            verdicts = json.loads(aegis("view", "verify", "--json", *words))
            assert [each["verdict"] for each in verdicts] == ["equal", "equal"]
            plan = aegis("plan", *words)
            assert ("kept" in plan, "recomputed" in plan) == (True, False), plan
            command.process.terminate()
            command.process.wait()
        aegis("view", "reset", *views, "--bootstrap=./data", "--yes")
        with start() as command:
            until_written(command, 50)
            command.process.terminate()
            command.process.wait()
        aegis("view", "remove", *words, "--yes")
    assert dump(shop) == before
    assert rows(shop, "TABLE large") == [[50]]


class Killed(BaseException):
    pass


def loaded(address):
    """Return the definition of `revenue`, whose table is ready to replace it."""
    (view,) = GivenViews(None, address, ["revenue"], "source").read()
    assert view_exchange.prepare(address, "app", view.definition, ["size"], {"size": "text"})
    run(address, "INSERT INTO aegis_views.revenue TABLE revenue")
    return view.definition


def replace(address, view):
    view_exchange.replace_view(address, "app", view, FIRST_TRANSACTION)


def restore(address):
    with replaced_views.transaction(address, writes=False) as execute:
        stored = replaced_views.read(execute)
    for record in stored.values():
        view_exchange.restore_view(address, record)


def test_a_kill_before_any_commit_leaves_the_whole_relation(shop, monkeypatch):
    before = dump(shop)
    view = loaded(shop)
    execute = Postgres.execute

    def killing(database, commits, last, sql, values=None):
        if sql == "COMMIT" and next(commits) == last:
            database.close()
            raise Killed
        return execute(database, sql, values)

    for step, old, new in (
        (partial(replace, shop, view), "m", "r"),
        (partial(restore, shop), "r", "m"),
    ):
        for last in count():
            monkeypatch.setattr(Postgres, "execute", partialmethod(killing, count(), last))
            try:
                step()
                break
            except Killed:
                assert (kind_of(shop), rows(shop, "TABLE large")) == (old, [[20]])
        assert last > 1
        assert (kind_of(shop), rows(shop, "TABLE large")) == (new, [[20]])
    assert dump(shop) == before


def test_it_waits_for_readers_and_for_snapshots_from_before_the_load(shop):
    with closing(connect(shop)) as connection, connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT")
        view = loaded(shop)
        with pytest.raises(SourceUnavailable, match="has an old snapshot"):
            view_exchange.replace_view(shop, "app", view, view_exchange.next_transaction_id(shop))
        connection.rollback()
        cursor.execute("TABLE large")
        with pytest.raises(SourceUnavailable, match="while a transaction uses it"):
            replace(shop, view)
    assert kind_of(shop) == "m"


def test_what_cannot_be_replaced_is_refused(shop):
    before = dump(shop)
    given = GivenViews(None, shop, ["large"], "source")
    with pytest.raises(SourceError, match="it is a plain view"):
        view_exchange.prepare(shop, "app", given.read()[0].definition, [], {})
    with pytest.raises(ConfigError, match="Give --into an address of"):
        ViewReplacement.of(given, "sqlite:report.db", "app", is_asked=True)
    run(shop, "CREATE FUNCTION f() RETURNS SETOF revenue LANGUAGE sql AS 'TABLE revenue'")
    with pytest.raises(SourceError, match=r"has a dependent function public.f\(\); drop that"):
        loaded(shop)
    run(shop, "DROP FUNCTION f")
    view = loaded(shop)
    with pytest.raises(SourceError, match="the application app replaces"):
        view_exchange.prepare(shop, "other", view, ["size"], {})
    with pytest.raises(ConfigError, match="their own application"):
        ViewReplacement.of(given, shop, "app").check(given.read(), is_asked=False)
    run(shop, "ALTER TABLE orders RENAME amount TO price")
    with pytest.raises(SourceError, match="its definition has changed"):
        replace(shop, view)
    run(shop, "ALTER TABLE orders RENAME price TO amount")
    restore(shop)
    assert dump(shop) == before


def test_an_owner_without_further_rights_replaces_a_view(shop):
    owner = rows(shop, "SELECT current_database()")[0][0]
    relations = ("MATERIALIZED VIEW revenue", "VIEW large", 'MATERIALIZED VIEW "the sales"."Best"')
    run(shop, f"CREATE USER {owner}; GRANT SELECT ON orders TO {owner}")
    run(shop, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    address = shop.replace("postgres@", f"{owner}@")
    for advice, statement in {
        "must be a member of the owner": ";".join(f"ALTER {r} OWNER TO {owner}" for r in relations),
        "needs CREATE on its schema": f'GRANT ALL ON SCHEMA public, "the sales" TO {owner}',
        "may not create the schema": f"CREATE SCHEMA aegis_views AUTHORIZATION {owner}",
    }.items():
        with pytest.raises(SourceError, match=advice):
            view_exchange.check(address, "app", ViewName("public", "revenue"))
        run(shop, statement)
    replace(address, loaded(address))
    assert kind_of(shop) == "r"
    restore(address)
    assert (kind_of(shop), rows(address, "TABLE large")) == ("m", [[20]])
