"""A rebuild changes rows, and nothing else. `pg_dump` is the judge."""

from __future__ import annotations

import itertools
import random
import sqlite3
from contextlib import closing

import pytest

from aegis_cluster.databases.catalog import Catalog
from aegis_cluster.errors import Misuse
from aegis_cluster.event import Event, PostgresTarget, Projection, ProjectionRunner
from aegis_cluster.testing.postgres_server import postgres
from tests.databases.servers import schema_dump, sql, url_of
from tests.needs import needs_postgres

on_postgres = needs_postgres(15)
NUMBERS = itertools.count()
CREATE = """
CREATE TYPE size AS ENUM ('small', 'large');
CREATE TABLE items (id int PRIMARY KEY, owner text NOT NULL, n int, s size DEFAULT 'small'{more});
CREATE TABLE log (line serial, item int REFERENCES items ON DELETE CASCADE, owner text);
CREATE INDEX own_index ON log (owner);
CREATE OR REPLACE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO log (item, owner) VALUES (NEW.id, NEW.owner); RETURN NEW; END';
CREATE TRIGGER note AFTER INSERT ON items FOR EACH ROW EXECUTE FUNCTION note();
CREATE VIEW totals AS SELECT sum(n) AS total FROM items;
GRANT SELECT ON totals TO bob
"""
ATTACHED = {
    "grant": "GRANT SELECT ON items TO ann; GRANT ALL ON log TO bob WITH GRANT OPTION",
    "column grant": "GRANT SELECT (id), UPDATE (n) ON items TO bob",
    "other grants": "GRANT USAGE ON log_line_seq TO ann; REVOKE ALL ON FUNCTION note FROM PUBLIC",
    "revoke": "REVOKE SELECT ON totals FROM bob; REVOKE TRUNCATE ON log FROM app",
    "default privileges": "ALTER DEFAULT PRIVILEGES FOR ROLE app, postgres"
    " GRANT SELECT ON TABLES TO eve",
    "policy": "ALTER TABLE items ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON items TO ann, bob"
    " USING (owner = current_user); COMMENT ON POLICY own ON items IS 'why'",
    "forced policy": "ALTER TABLE log ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;"
    " CREATE POLICY adds ON log FOR INSERT WITH CHECK (true)",
    "index": "CREATE INDEX by_owner ON items (lower(owner)) WHERE n > 0;"
    " COMMENT ON INDEX by_owner IS '100%'",
    "no index": "DROP INDEX own_index",
    "constraint": "ALTER TABLE items ADD CONSTRAINT positive CHECK (n >= 0),"
    " ADD UNIQUE (owner, id)",
    "trigger": "CREATE TRIGGER same BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION"
    " suppress_redundant_updates_trigger(); ALTER TABLE items ENABLE ALWAYS TRIGGER same",
    "rule": "CREATE RULE tell AS ON DELETE TO log DO ALSO NOTIFY gone",
    "views": "CREATE VIEW report WITH (security_barrier) AS SELECT id, n FROM items; CREATE VIEW"
    " other.top AS SELECT max(n), min(total) FROM report, totals; GRANT SELECT ON report TO ann",
    "materialized view": "CREATE MATERIALIZED VIEW daily AS SELECT owner FROM log;"
    " CREATE INDEX ON daily (owner)",
    "foreign key": "CREATE TABLE likes (item int REFERENCES items ON DELETE CASCADE);"
    " INSERT INTO likes VALUES (1)",
    "foreign key to others": "CREATE TABLE people (name text PRIMARY KEY); INSERT INTO people"
    " VALUES ('ann'), ('bob'); ALTER TABLE items ADD FOREIGN KEY (owner) REFERENCES people",
    "type": "ALTER TABLE log ALTER owner TYPE varchar(20)",
    "settings": "ALTER TABLE items SET (fillfactor = 70, toast.autovacuum_enabled = off),"
    " ALTER n SET DEFAULT 0, ALTER n SET STATISTICS 5, ALTER owner SET STORAGE MAIN,"
    " CLUSTER ON items_pkey, REPLICA IDENTITY FULL;"
    " CREATE STATISTICS both_of ON n, owner FROM items",
    "comments": "COMMENT ON TABLE items IS 'a'; COMMENT ON COLUMN items.n IS 'b';"
    " COMMENT ON CONSTRAINT items_pkey ON items IS 'c'",
    "writable view": "CREATE VIEW other.lines WITH"
    " (security_invoker) AS SELECT line, item FROM log WHERE line > 0 WITH CHECK OPTION;"
    " ALTER VIEW other.lines ALTER item SET DEFAULT 1; COMMENT ON COLUMN other.lines.item IS 'd'",
    "unchecked": "ALTER TABLE log ADD CONSTRAINT late CHECK (line > 0) NOT VALID,"
    " ADD EXCLUDE (line WITH =) DEFERRABLE",
    "idle trigger": "CREATE CONSTRAINT TRIGGER idle AFTER DELETE ON log INITIALLY DEFERRED FOR EACH"
    " ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();"
    " ALTER TABLE log DISABLE TRIGGER idle",
    "sequence": "ALTER SEQUENCE log_line_seq CACHE 1 MAXVALUE 1000;"
    " COMMENT ON SEQUENCE log_line_seq IS 'e'",
    "identity": "CREATE UNIQUE INDEX by_line ON log (line);"
    " ALTER TABLE log REPLICA IDENTITY USING INDEX by_line",
    "published schema": "RESET ROLE; CREATE PUBLICATION adds FOR TABLES IN SCHEMA public"
    " WITH (publish = 'insert')",
    # Tables cannot be replaced under these.
    "policy of another": "CREATE TABLE other.notes (id int); CREATE POLICY known ON other.notes"
    " USING (id IN (SELECT id FROM items))",
    "publication": "RESET ROLE; CREATE PUBLICATION copies FOR TABLE items, log",
    "column": "ALTER TABLE items ADD remark text; UPDATE items SET remark = 'mine'",
    "function": "CREATE FUNCTION twice(items) RETURNS int RETURN $1.n * 2",
    "grant of a grant": "GRANT INSERT ON items TO ann WITH GRANT OPTION; SET ROLE ann;"
    " GRANT INSERT ON items TO eve",
}  # fmt: skip
ORDER = ["type", *(name for name in ATTACHED if name != "type")]
IN_THE_WAY = {"policy of another", "publication", "column", "function", "grant of a grant"}
CHANGES_OF_CREATE = {"no index", "sequence"}
VIEWS = {"views", "materialized view", "writable view"}


class Items(Projection):
    name = "items"

    def __init__(self, revision=1, more="", cascade="", create=CREATE):
        self.revision, self.sql, self.cascade = revision, create.format(more=more), cascade
        self.applied = 0

    def create(self, db):
        db.execute(self.sql)

    def drop(self, db):
        db.execute(f"DROP VIEW IF EXISTS totals {self.cascade}")
        db.execute(f"DROP TABLE IF EXISTS log, items {self.cascade}; DROP TYPE IF EXISTS size")

    def apply(self, event, db):
        self.applied += 1
        row = event.version + 1, event.data, self.revision
        db.execute("INSERT INTO items (id, owner, n) VALUES (%s, %s, %s)", row)


@pytest.fixture(scope="module")
def server():
    with postgres() as server:
        sql(server.dsn, "CREATE ROLE app LOGIN; CREATE ROLE ann; CREATE ROLE bob; CREATE ROLE eve")
        yield server


def new_database(server):
    name = f"shop_{next(NUMBERS)}"
    sql(server.dsn, f"CREATE DATABASE {name} OWNER app")
    sql(url_of(server, name, "app"), "CREATE SCHEMA other")
    return name


async def project(store, projection, target):
    if not await store.load("cart"):
        await store.append("cart", [Event("Added", owner) for owner in ("ann", "bob", "ann")])
    async with ProjectionRunner(store, projection, target) as running:
        await running.catch_up()


async def judge(store, server, attached, how, *, cascade="", user="app", is_old=False):
    """Rebuild, and return whether that was refused. A revision that adds a column is compared with
    the same schema before that column is dropped."""
    name = new_database(server)
    admin, context = url_of(server, name), (attached, how, cascade, user, is_old)
    await project(store, Items(), url_of(server, name, "app"))
    for chosen in sorted(attached, key=ORDER.index):
        sql(admin, f"SET ROLE {'postgres' if 'default' in chosen else 'app'}; {ATTACHED[chosen]}")
    if is_old:
        sql(admin, "DELETE FROM aegis_projection WHERE name <> 'items'")
    before = schema_dump(server, name)
    second = Items(2, ", added date" * (how == "new column"), cascade)
    target = PostgresTarget(url_of(server, name, user), rebuild_in_place=how == "in place")
    refusal = None
    try:
        await project(store, second, target)
    except Misuse as error:
        refusal = error
    is_referred = how == "in place" and "foreign key" in attached
    # Release 0.4 has not noted what `create` made. So nobody knows who has changed a type, or,
    # without a new `create` beside them and a `drop` that works, which tables are its own.
    is_blocked = how == "in place" and not cascade and VIEWS & {*attached}
    is_unclear = is_old and ("type" in attached or is_blocked)
    # For the same reason, a user's change of what `create` has made looks like the revision's.
    is_replaced = how != "same" or (is_old and CHANGES_OF_CREATE & {*attached})
    may_refuse = is_unclear or (is_replaced and (IN_THE_WAY & {*attached} or is_referred))
    assert may_refuse or refusal is None, (refusal, context)
    assert second.applied == (0 if refusal else 3), context
    if second.applied and how == "new column":
        sql(admin, "ALTER TABLE items DROP added")
    if second.applied and is_old and "no index" in attached:  # the revision may have added it
        sql(admin, "DROP INDEX own_index")
    assert schema_dump(server, name) == before, context
    assert sql(admin, "TABLE totals") == [(6 if second.applied else 3,)], context
    assert sql(admin, "SELECT line, item FROM log ORDER BY 1") == [(1, 1), (2, 2), (3, 3)], context
    assert sql(admin, "SELECT nextval('log_line_seq')") == [(4,)], context
    if "foreign key" in attached:
        assert sql(admin, "TABLE likes") == [(1,)], context
    if "column" in attached:
        assert sql(admin, "SELECT DISTINCT remark FROM items") == [("mine",)], context
    return not second.applied


@on_postgres
@pytest.mark.timeout(300)
@pytest.mark.parametrize("how", ["same", "new column", "in place"])
def test_all_that_can_be_attached_is_kept(store_run, server, how):
    left_out = {"same": set(), "new column": IN_THE_WAY, "in place": {*IN_THE_WAY, "foreign key"}}
    attached = [name for name in ATTACHED if name not in left_out[how]]
    assert not store_run(lambda store: judge(store, server, attached, how))


@on_postgres
@pytest.mark.timeout(300)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(36))
def test_the_schema_is_the_same_for_drawn_combinations(store_run, server, seed):
    rng = random.Random(seed)

    async def work(store):
        for how in ["same", "new column", "in place"] * 3:
            await judge(
                store, server, rng.sample([*ATTACHED], rng.randint(1, 6)), how,
                cascade=rng.choice(["", "CASCADE"]), user=rng.choice(["app", "postgres"]),
                is_old=rng.random() < 0.25,
            )  # fmt: skip

    store_run(work)


@on_postgres
@pytest.mark.timeout(300)
def test_the_judge_notices_a_lost_policy(store_run, server, monkeypatch):
    right = Catalog.parts
    monkeypatch.setattr(
        Catalog,
        "parts",
        lambda *given: {k: p for k, p in right(*given).items() if "own" not in k[1].split()},
    )
    with pytest.raises(AssertionError, match="policy"):
        store_run(lambda store: judge(store, server, ["policy"], "new column"))


@on_postgres
@pytest.mark.timeout(300)
def test_a_refused_revision_is_accepted_once_the_tables_are_altered(store_run, server):
    url = url_of(server, new_database(server))

    async def work(store):
        await project(store, Items(), url)
        sql(url, ATTACHED["publication"])
        with pytest.raises(Misuse, match=r"publication copies of the table .* first alter"):
            await project(store, Items(2, ", added date"), url)
        sql(url, "ALTER TABLE items ADD added date")
        await project(store, Items(2, ", added date"), url)

    store_run(work)
    assert sql(url, "TABLE totals") == [(6,)]


@on_postgres
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_old", [False, True])
def test_what_a_revision_changes_is_changed(store_run, server, is_old):
    name, fresh = new_database(server), new_database(server)
    second = CREATE.replace("n int,", "n numeric NOT NULL,").replace("'large'", "'large', 'huge'")
    second = second.replace(
        "CREATE INDEX own_index ON log (owner)", "CREATE TABLE extra (a serial)"
    )
    defaults = "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO eve"

    async def work(store):
        for database in name, fresh:
            sql(url_of(server, database, "app"), defaults)
        await project(store, Items(), url_of(server, name, "app"))
        if is_old:
            sql(url_of(server, name), "DELETE FROM aegis_projection WHERE name <> 'items'")
        await project(store, Items(2, create=second), url_of(server, name))  # as an operator
        await project(store, Items(2, create=second), url_of(server, fresh, "app"))

    store_run(work)
    assert sorted(schema_dump(server, name)) == sorted(schema_dump(server, fresh))


@on_postgres
@pytest.mark.timeout(300)
def test_a_rebuild_spares_the_rows_of_other_tables(store_run, server):
    url = url_of(server, new_database(server))

    async def work(store):
        await project(store, Items(), url)
        sql(url, "CREATE TABLE notes (a int); INSERT INTO notes VALUES (1)")
        with pytest.raises(Misuse, match="table notes exists, and is not the projection's"):
            await project(store, Items(2, create=f"{CREATE}; CREATE TABLE notes (a int)"), url)
        sql(url, ATTACHED["foreign key"], "INSERT INTO items VALUES (9, 'eve')")
        sql(url, "INSERT INTO likes VALUES (9)")
        with pytest.raises(Misuse, match="foreign key of likes would change its rows"):
            await project(store, Items(2), url)
        assert sql(url, "TABLE likes UNION ALL TABLE notes") == [(1,), (9,), (1,)]
        sql(url, "DELETE FROM likes WHERE item = 9")
        await project(store, Items(2), url)

    store_run(work)
    assert sql(url, "SELECT id, n FROM items ORDER BY 1") == [(1, 2), (2, 2), (3, 2)]


@on_postgres
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cascade", ["", "CASCADE"])
def test_a_table_that_inherits_from_a_rebuilt_one_keeps_its_rows(store_run, server, cascade):
    name = new_database(server)
    url = url_of(server, name)

    async def work(store):
        await project(store, Items(), url)
        sql(url, "CREATE TABLE old () INHERITS (items); INSERT INTO old VALUES (9, 'eve', 0)")
        before = schema_dump(server, name)
        await project(store, Items(2, cascade=cascade), url)
        assert schema_dump(server, name) == before
        with pytest.raises(Misuse, match="table old"):
            await project(store, Items(3, ", added date", cascade), url)

    store_run(work)
    assert sql(url, "SELECT id, n FROM items ORDER BY 1") == [(1, 2), (2, 2), (3, 2), (9, 0)]


class Ranks(Projection):
    """Its rows swap a unique value in the second revision."""

    name = "ranks"

    def __init__(self, revision, create):
        self.revision, self.sql = revision, create

    def create(self, db):
        db.executescript(self.sql)

    def drop(self, db):
        db.execute("DROP TABLE IF EXISTS ranks")

    def apply(self, event, db):
        rank = event.version if self.revision == 1 else 2 - event.version
        db.execute(f"INSERT INTO ranks (id, rank) VALUES ({event.version}, {rank})")


@on_postgres
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "create",
    [
        "CREATE TABLE ranks (id int PRIMARY KEY, rank int UNIQUE)",
        "CREATE TABLE ranks (n int GENERATED ALWAYS AS IDENTITY, id int UNIQUE, rank int, doc json,"
        " twice int GENERATED ALWAYS AS (rank * 2) STORED)",
        "CREATE TABLE ranks (id int, rank int) PARTITION BY LIST (rank);"
        " CREATE INDEX ON ranks (id);"
        " CREATE TABLE first PARTITION OF ranks FOR VALUES IN (0);"
        " CREATE TABLE rest PARTITION OF ranks DEFAULT",
    ],
    ids=["unique", "generated", "partitioned"],
)
def test_tables_of_other_kinds_get_their_rows(store_run, server, create):
    name = new_database(server)
    url, rows = url_of(server, name), "SELECT id, rank FROM ranks ORDER BY 1"

    async def work(store):
        await project(store, Ranks(1, create), url)
        sql(
            url, "CREATE VIEW best AS SELECT min(rank) FROM ranks; CREATE INDEX ON ranks (rank, id)"
        )
        before = schema_dump(server, name)
        await project(store, Ranks(2, create), url)
        assert (schema_dump(server, name), sql(url, rows)) == (before, [(0, 2), (1, 1), (2, 0)])
        await project(store, Ranks(3, f"{create}; ALTER TABLE ranks ADD added int"), url)
        sql(url, "ALTER TABLE ranks DROP added")
        assert (schema_dump(server, name), sql(url, rows)) == (before, [(0, 2), (1, 1), (2, 0)])

    store_run(work)


def test_sqlite_keeps_what_others_have_attached(store_run, tmp_path):
    path, table = tmp_path / "views.db", "CREATE TABLE ranks (id INTEGER PRIMARY KEY, rank INTEGER)"
    first = f"{table}; CREATE UNIQUE INDEX own ON ranks (rank)"

    def run(script=""):
        with closing(sqlite3.connect(path)) as db:
            db.executescript(script)
            return dict(db.execute("SELECT name, sql FROM sqlite_master"))

    async def work(store):
        await project(store, Ranks(1, first), path)
        before = run(
            "CREATE INDEX mine ON ranks (rank, id); CREATE VIEW best AS SELECT rank FROM ranks;"
            "ALTER TABLE ranks ADD remark TEXT DEFAULT 'none';"
            "CREATE TRIGGER odd BEFORE DELETE ON ranks BEGIN SELECT 1; END"
        )
        await project(store, Ranks(2, first), path)
        assert run() == before
        await project(store, Ranks(3, table), path)
        assert run() == {name: made for name, made in before.items() if name != "own"}
        before = run()
        with pytest.raises(Misuse, match="table ranks was changed both"):
            await project(store, Ranks(4, table.replace("rank INTEGER", "rank REAL")), path)
        assert run() == before

    store_run(work)
