"""`aegis cdc check` only reads, its remedies work, and capture lets the application write."""

import asyncio
import json
import re
from contextlib import closing

import pytest
from click.testing import CliRunner

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, MySQLSource, PostgresSource, PostgresTarget, SourceError
from aegis_cluster.cdc.edits.connector import ConnectorPlanner
from aegis_cluster.cli.cdc_check import check
from aegis_cluster.cli.doctor.command import doctor
from aegis_cluster.testing.postgres_server import postgres
from chaos.servers.mariadb_server import mariadb
from tests.cdc.mysql_servers import SERVERS
from tests.databases.servers import schema_dump, sql, url_of
from tests.needs import needs_mariadb, needs_postgres
from tests.waiting import WAIT_MAX_S


@pytest.fixture
def checked(tmp_path):
    def run(source, more=""):
        """Return the checks that have found something, by code."""
        file = tmp_path / "shop.toml"
        file.write_text(f'[cdc]\nsource = "{source}"\nname = "shop"\n{more}')
        status, of_doctor = (
            CliRunner().invoke(command, [str(file), "--json"], standalone_mode=False)
            for command in (check, doctor)
        )
        result = json.loads(status.stdout)
        assert status.return_value == of_doctor.return_value == bool(result["problems"])
        assert json.loads(of_doctor.stdout)["problems"] == result["problems"]
        return {row["code"]: row for row in result["checks"] if row["level"] != "ok"}

    return run


def problems(found):
    return {code for code, row in found.items() if row["level"] == "problem"}


def statement_in(text):
    return re.search(r"\b(ALTER|GRANT|SET GLOBAL) .*?(?=, |\. |\.$|$)", text)[0]


def with_engine(directory, work):
    async def run():
        async with asyncio.timeout(WAIT_MAX_S), StreamingEngine.open(directory / "data") as engine:
            return await work(engine)

    return asyncio.run(run())


async def until(condition):
    while not await asyncio.to_thread(condition):  # noqa: ASYNC110 - a server gives no event
        await asyncio.sleep(0.05)


# ---- SQLite


def test_a_file_is_described_and_stays_as_it_is(shop, checked):
    before = shop.read_bytes()
    found = checked(f"sqlite:{shop}", '[[cdc.mirror]]\ntarget = "sqlite:copy.db"')
    assert not problems(found)
    assert "orders, users" in found["triggers"]["what"]
    assert "drop-column" in found["migrations"]["do"]
    assert shop.read_bytes() == before
    assert sorted(path.name for path in shop.parent.iterdir()) == ["shop.db", "shop.toml"]


@pytest.mark.parametrize(
    ("more", "code"),
    [
        ('tables = ["user"]', "missing"),
        ('[cdc.table.users]\nmasks = { email = "*" }', "settings"),
        ('[[cdc.mirror]]\ntarget = "sqlite:nowhere/copy.db"', "write"),
    ],
)
def test_mistakes_in_the_file_are_problems(shop, checked, more, code):
    assert problems(checked(f"sqlite:{shop}", more)) == {code}


def test_a_file_that_is_no_database_is_a_problem(tmp_path, checked):
    assert problems(checked("sqlite:absent.db")) == {"refused"}
    (tmp_path / "text.db").write_text("no database" * 99)
    assert problems(checked("sqlite:text.db")) == {"refused"}


# ---- PostgreSQL


@needs_postgres()
def test_the_statements_for_postgres_fix_what_start_and_plan_reject(checked, tmp_path):
    with postgres() as server:
        sql(server.dsn, "CREATE ROLE cdc LOGIN", "CREATE ROLE app")
        sql(server.dsn, "CREATE TABLE t (id int PRIMARY KEY)", "ALTER TABLE t OWNER TO app")
        url = url_of(server, "postgres", "cdc")
        before = schema_dump(server, "postgres")
        found = checked(url)
        assert problems(found) == {"replication", "create", "missing"}
        source = PostgresSource(url, name="shop")

        async def start(engine):
            plan = await ConnectorPlanner(source, {}).plan(engine)
            assert (await engine.list_topics(), plan.outcome) == ([], "rejected")
            with pytest.raises(SourceError) as caught:
                await CDCEngine(engine, source).__aenter__()
            for text in (str(caught.value), " ".join(plan.refusals)):
                assert found["replication"]["do"] in text
                assert found["create"]["do"] in text

        with_engine(tmp_path, start)
        assert schema_dump(server, "postgres") == before
        for text in (
            found["replication"]["do"],
            found["create"]["do"],
            found["not_captured"]["what"],
        ):
            sql(server.dsn, statement_in(text))
        found = checked(url, f'[[cdc.mirror]]\ntarget = "{server.dsn}"\nschema = "copy"')
        assert problems(found) == {"table"}
        assert "public.t" in found["publication"]["what"]


@needs_postgres()
def test_managed_services_get_the_remedies_that_they_allow(checked):
    services = {
        "rds_superuser": ("rds.logical_replication", "GRANT rds_replication TO cdc"),
        "cloudsqlsuperuser": ("cloudsql.logical_decoding", "ALTER USER cdc WITH REPLICATION"),
        "neon_superuser": ("project's settings", "console"),
        "supabase_admin": ("primary database", "Connect as postgres"),
    }
    with postgres(wal_level="replica") as server:
        sql(server.dsn, "CREATE ROLE cdc LOGIN")
        for role, (logical, replication) in services.items():
            sql(server.dsn, f"CREATE ROLE {role}")
            found = checked(url_of(server, "postgres", "cdc"))
            assert logical in found["wal_level"]["do"]
            assert replication in found["replication"]["do"]
            assert not any("ALTER SYSTEM" in row["do"] for row in found.values())
            sql(server.dsn, f"DROP ROLE {role}")


STORED = "ADD g int GENERATED ALWAYS AS (n + 1) STORED"
VIRTUAL = "ADD g int GENERATED ALWAYS AS (n + 1) VIRTUAL"


def can_write(server):
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        try:
            cursor.execute("UPDATE t SET n = n + 1; DELETE FROM t WHERE false")
        except connection.Error:
            return False
    return True


@pytest.fixture(scope="module")
def server():
    with postgres() as server:
        yield server


@needs_postgres(18)
@pytest.mark.parametrize("when", ["before", "while it runs", "while it is away"])
@pytest.mark.parametrize(
    "change",
    [f"{STORED}, REPLICA IDENTITY FULL", f"{VIRTUAL}, REPLICA IDENTITY FULL", "DROP id"],
    ids=["stored", "virtual", "no key"],
)
def test_the_application_can_write_after_a_migration(server, checked, tmp_path, change, when):
    source = PostgresSource(server.dsn, name="shop", tables="public.*")
    source.uninstall()
    sql(
        server.dsn,
        "DROP SCHEMA IF EXISTS copy CASCADE; DROP TABLE IF EXISTS t, u; CREATE SCHEMA copy",
        "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE u (id int PRIMARY KEY)",
        f"CREATE TABLE copy.t (id int PRIMARY KEY, n int); ALTER TABLE copy.t {STORED}",
        "INSERT INTO t VALUES (1, 0)",
    )

    def migrate(now):
        if now == when:
            sql(server.dsn, f"ALTER TABLE t {change}")

    async def work(engine):
        migrate("before")
        async with CDCEngine(engine, source) as cdc:
            await until(lambda: cdc.state.is_current)
            assert can_write(server)
            migrate("while it runs")
            await until(lambda: can_write(server))
        migrate("while it is away")
        found = await asyncio.to_thread(checked, server.dsn)
        assert problems(found) == ({"blocked"} if when == "while it is away" else set())
        async with CDCEngine(engine, source) as cdc:
            assert can_write(server)
            if "STORED" not in change:
                await until(lambda: "not captured" in (cdc.state.warning or ""))
                return
            async with cdc.apply_to(PostgresTarget(server.dsn, schema="copy"), "t"):
                await until(lambda: sql(server.dsn, "TABLE copy.t") == sql(server.dsn, "TABLE t"))

    with_engine(tmp_path, work)


@needs_postgres(15)
@pytest.mark.parametrize(
    ("published", "change"),
    [
        ("ALL TABLES", "REPLICA IDENTITY NOTHING"),
        ("TABLE t (id, n)", "REPLICA IDENTITY FULL"),
        ("TABLE t WHERE (id > 0)", "DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (n)"),
    ],
)
def test_what_an_administrators_publication_blocks_is_named(server, tmp_path, published, change):
    source = PostgresSource(server.dsn, name="shop", tables="t")
    source.uninstall()
    sql(
        server.dsn,
        "DROP PUBLICATION IF EXISTS aegis_shop; DROP TABLE IF EXISTS t",
        "CREATE TABLE t (id int PRIMARY KEY, n int)",
        f"CREATE PUBLICATION aegis_shop FOR {published}",
    )

    async def work(engine):
        async with CDCEngine(engine, source) as cdc:
            await until(lambda: cdc.state.is_current)
            assert cdc.state.warning is None
            sql(server.dsn, f"ALTER TABLE t {change}")
            await until(lambda: "refuses the application's" in (cdc.state.warning or ""))
            assert not can_write(server)
            sql(server.dsn, statement_in(cdc.state.warning))
            assert can_write(server)
            await until(lambda: "refuses" not in (cdc.state.warning or ""))

    with_engine(tmp_path, work)
    source.uninstall()
    sql(server.dsn, "DROP PUBLICATION aegis_shop")


# ---- MySQL


@pytest.mark.parametrize("running", SERVERS)
def test_the_statements_for_mysql_fix_its_problems(running, checked):
    with running(binlog_row_image="MINIMAL") as server:
        server.run("CREATE TABLE t (id int PRIMARY KEY)", "CREATE USER cdc")
        server.run("GRANT SELECT ON shop.* TO cdc")
        url = server.url.replace("root@", "cdc@")
        found = checked(url)
        assert problems(found) == {"binlog_row_image", "replication", "monitor"}
        server.run(statement_in(found["binlog_row_image"]["do"]))
        server.run(*(found[code]["do"] for code in ("replication", "monitor", "lock_tables")))
        assert {row["level"] for row in checked(url).values()} == {"note"}


@needs_mariadb
def test_the_retention_of_rds_is_known(checked, tmp_path):
    async def work(engine):
        async with CDCEngine(engine, source := MySQLSource(server.url)) as cdc:
            await until(lambda: "rds_set_configuration" in (cdc.state.warning or ""))
            server.run("UPDATE mysql.rds_configuration SET value = '24'")
            assert (await source.lag()).kept_seconds == 86_400
            await until(lambda: cdc.state.warning is None)

    with mariadb() as server:
        server.run(
            "CREATE TABLE t (id int PRIMARY KEY)",
            "CREATE TABLE mysql.rds_configuration (name text, value text)",
            "INSERT INTO mysql.rds_configuration VALUES ('binlog retention hours', NULL)",
        )
        with_engine(tmp_path, work)
        server.run("SET GLOBAL binlog_format = MIXED")
        assert "parameter group" in checked(server.url)["binlog_format"]["do"]
