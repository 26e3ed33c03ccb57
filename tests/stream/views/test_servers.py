"""Views over real databases: their types, and `aegis view run` while it is killed."""

from __future__ import annotations

import asyncio
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from decimal import Decimal
from functools import partial
from random import Random

import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.cdc import CDCEngine, PostgresSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.stream import MaterializedView, StreamProcessor, TableSink
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import connect, run
from chaos.servers.mariadb_server import mariadb
from tests.background.worker.processes import program
from tests.needs import needs_mariadb, needs_postgres
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("quiet")]
VALUES = {
    "smallint": "-3", "bigint": "9223372036854775807", "real": "0.5", "float8": "'-Infinity'",
    "numeric(30, 9)": "123456789012345678901.123456789", "boolean": "false", "text": "'Größe'",
    "char(5)": "'ab'", "bytea": r"'\x00ff'", "uuid": "'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'",
    "date": "'infinity'", "timestamp": "'2026-02-03 04:05:06.789'", "time": "'23:59:59.5'",
    "timestamptz": "'2026-02-03 04:05:06+02'", "interval": "'1 year -3 days 04:00:00.5'",
    "jsonb": """'{"a": [1.5, null, "b"]}'""", "integer[]": "'{1,NULL}'",
    "text[]": """'{"a,b",""}'""", "float4": "0.1", "real[]": "'{0.1}'",
    "DATE": "'0044-03-15 BC'", "TIMESTAMP": "'0044-03-15 10:00 BC'",
    "TIMESTAMPTZ": "'0044-03-15 10:00+00 BC'", "date[]": "'{2026-02-03,infinity,0044-03-15 BC}'",
    "interval[]": "'{-1 mon 2 days,NULL}'", "numeric(5, 2)[]": "'{1.50}'", "bytea[]": "'{a}'",
    "uuid[]": "'{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}'", "timestamptz[]": "'{2026-02-03}'",
}  # fmt: skip


def ask(address, query):
    with closing(connect(address)) as connection, closing(connection.cursor()) as cursor:
        cursor.execute(query)
        return [*cursor.fetchall()]


@needs_postgres()
def test_values_come_back_to_postgres_as_they_were(tmp_path):
    names = [f"c{number}" for number in range(len(VALUES))]

    async def work(dsn):
        app = StreamProcessor(None, "app")
        app.sql("FROM shop.public.t", name="v", key="id", dialect="duckdb").sink(
            TableSink(dsn, "v")
        )
        async with (
            StreamingEngine.open(tmp_path) as engine,
            CDCEngine(engine, PostgresSource(dsn, name="shop", tables=["t"])),
            await app.start(engine),
        ):
            await MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)

    with postgres() as server:
        columns = ", ".join(f"{name} {kind}" for name, kind in zip(names, VALUES, strict=True))
        run(server.dsn, f"CREATE TABLE t (id int PRIMARY KEY, {columns})")
        run(server.dsn, f"INSERT INTO t VALUES (1, {', '.join(VALUES.values())})")
        run(server.dsn, "INSERT INTO t VALUES (2)")
        asyncio.run(work(server.dsn))
        assert ask(server.dsn, "SELECT id FROM v ORDER BY id") == [(1,), (2,)]
        for name, kind in zip(names, VALUES, strict=True):
            differing = f"t.{name}::text IS DISTINCT FROM v.{name}::text"
            query = (
                f"SELECT t.{name}::text, v.{name}::text FROM t JOIN v USING (id) WHERE {differing}"
            )
            assert ask(server.dsn, query) == [], kind


@needs_postgres()
@pytest.mark.parametrize("partitions", [1, 3])
def test_a_long_value_that_an_update_leaves_out_stays(tmp_path, partitions):
    query = "SELECT id, n, length(text) AS size FROM shop.t"
    with postgres() as server, sync.StreamingEngine.open(tmp_path) as engine:
        run(
            server.dsn,
            "CREATE TABLE t (id int PRIMARY KEY, n int, text text)",
            "ALTER TABLE t ALTER text SET STORAGE EXTERNAL",
            "INSERT INTO t VALUES (1, 1, repeat('x', 9000))",
        )
        app = sync.StreamProcessor(engine, "app")
        app.sql(query, name="v")
        source = PostgresSource(server.dsn, name="shop")
        with sync.CDCEngine(engine, source, topic=TopicConfig(partitions)), app.start():
            run(server.dsn, "UPDATE t SET n = 2", "UPDATE t SET id = 3")
            sync.MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
        wanted = [{"id": 3, "n": 2, "size": 9000}]
        assert engine.sql("FROM v").to_pylist() == engine.sql(query).to_pylist() == wanted


@needs_postgres()
def test_an_edit_gives_the_columns_of_its_table_their_new_types(tmp_path):
    types = "SELECT DISTINCT concat_ws(' ', pg_typeof(d), pg_typeof(n), pg_typeof(x)) FROM v"
    with postgres() as server, sync.StreamingEngine.open(tmp_path) as engine:
        run(
            server.dsn,
            "CREATE TABLE t (id int PRIMARY KEY, d date, n text)",
            "INSERT INTO t VALUES (1, '2026-01-01', '9'), (2, '2026-01-02', '10')",
        )
        with sync.CDCEngine(engine, PostgresSource(server.dsn, name="shop", tables=["t"])):
            for columns, wanted in (
                ("d, n, id > 1 AS x", "date text boolean"),
                (
                    "d + INTERVAL 1 HOUR AS d, n::int AS n, id / 1 AS x",
                    "timestamp without time zone bigint double precision",
                ),
            ):
                app = sync.StreamProcessor(engine, "app")
                view = app.sql(f"SELECT {columns} FROM shop.t", name="v", key="d", dialect="duckdb")
                view.sink(TableSink(server.dsn, "v"))
                with app.start():
                    sync.MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
                assert ask(server.dsn, types) == [(wanted,)]
        assert ask(server.dsn, "SELECT d::text, n, x FROM v ORDER BY n") == [
            ("2026-01-01 01:00:00", 9, 1.0),
            ("2026-01-02 01:00:00", 10, 2.0),
        ]


@needs_postgres()
@pytest.mark.processes
@pytest.mark.release
def test_the_command_follows_partitions_and_heirs_and_survives_a_lost_slot(tmp_path):
    query = "SELECT (SELECT sum(n) FROM parted) AS parts, (SELECT sum(n) FROM parent) AS heirs"
    (tmp_path / "views.sql").write_text(f"CREATE MATERIALIZED VIEW v AS {query}")

    def shows(*wanted):
        def is_shown():
            assert running.process.poll() is None, running.said
            return [row[1:] for row in rows_of(server.dsn, "v")] == [wanted]

        wait_until(is_shown, f"for {wanted}")

    with postgres() as server:
        words = "view", "run", "views.sql", "--source", server.dsn, "--into", server.dsn
        run(
            server.dsn,
            "CREATE TABLE parted (n int PRIMARY KEY) PARTITION BY LIST (n)",
            "CREATE TABLE one PARTITION OF parted FOR VALUES IN (1)",
            "CREATE TABLE more PARTITION OF parted DEFAULT PARTITION BY LIST (n)",
            "CREATE TABLE two PARTITION OF more FOR VALUES IN (2)",
            "CREATE TABLE four (n int PRIMARY KEY)",
            "CREATE TABLE parent (n int PRIMARY KEY)",
            "CREATE TABLE heir (PRIMARY KEY (n)) INHERITS (parent)",
            "INSERT INTO parted VALUES (1), (2); INSERT INTO four VALUES (4)",
            "INSERT INTO parent VALUES (10); INSERT INTO heir VALUES (20)",
        )
        with program(tmp_path, "aegis_cluster.cli", *words, "--bootstrap=./data") as running:
            shows(3, 30)
            published = ask(server.dsn, "SELECT tablename FROM pg_publication_tables ORDER BY 1")
            assert published == [("heir",), ("one",), ("parent",), ("two",)]
            run(
                server.dsn,
                "ALTER TABLE more ATTACH PARTITION four FOR VALUES IN (4); DROP TABLE one;"
                " ALTER TABLE heir NO INHERIT parent",
            )
            shows(6, 10)
            run(server.dsn, "DROP PUBLICATION aegis_views_source; DELETE FROM two")
            shows(4, 10)


@pytest.mark.processes
@pytest.mark.release
def test_the_command_can_go_on_after_a_row_that_was_too_large(tmp_path):
    shop = f"sqlite:{tmp_path}/shop.db"
    into = f"sqlite:{tmp_path}/report.db"
    words = "view", "run", "views.sql", "--source", shop, "--into", into, "--bootstrap=./data"
    query = "SELECT sum(id) AS n FROM t WHERE file IS NULL"  # the feed has only what it reads
    (tmp_path / "views.sql").write_text(f"CREATE MATERIALIZED VIEW v AS {query}")
    run(
        shop, "CREATE TABLE t (id INTEGER PRIMARY KEY, file BLOB)", "INSERT INTO t VALUES (1, NULL)"
    )
    with program(tmp_path, "aegis_cluster.cli", *words) as running:
        wait_until(lambda: rows_of(into, "v"), "for the first result")
        run(shop, "INSERT INTO t VALUES (2, zeroblob(9000000))")
        assert running.code() == 1
        (bad,) = re.findall(r'skip = \["(.+)"\]', running.said)
        assert "--skip ID" in running.said
    run(shop, "UPDATE t SET file = NULL")
    with program(tmp_path, "aegis_cluster.cli", *words, "--skip", bad) as running:
        running.until_it_says("is running")
        wait_until(lambda: running.process.poll() or rows_of(into, "v")[0][1] == 3, "for both rows")
        assert running.process.poll() is None, running.said


def rows_of(address, table):
    """Return none while the table does not exist."""
    try:
        return sorted(ask(address, f"SELECT * FROM {table}"))
    except Exception as error:  # each driver has its own class
        if "no such table" in str(error) or f'"{table}" does not exist' in str(error):
            return []
        raise


BY_BRANCH = """
    SELECT b.name, coalesce(sum(a.balance), 0) AS total
    FROM branches b LEFT JOIN accounts a ON a.branch = b.id GROUP BY b.name
"""
VIEWS = f"""
    CREATE MATERIALIZED VIEW by_branch AS {BY_BRANCH};
    CREATE MATERIALIZED VIEW richest AS
    SELECT name, total FROM by_branch GROUP BY name, total ORDER BY total DESC, name LIMIT 1;
"""


def transfer(source, stop):
    """Move money and accounts, so that all balances add up to 2000 after each transaction."""
    rng = Random(1)
    with closing(connect(source)) as connection, closing(connection.cursor()) as cursor:
        while not stop.wait(0.01):
            payer, other, amount = rng.randrange(20), rng.randrange(20), rng.randrange(50)
            cursor.execute("BEGIN IMMEDIATE" if source.startswith("sqlite") else "BEGIN")
            cursor.execute(f"UPDATE accounts SET balance = balance - {amount} WHERE id = {payer}")
            cursor.execute(f"UPDATE accounts SET branch = {rng.randrange(3)} WHERE id = {other}")
            cursor.execute(f"UPDATE accounts SET balance = balance + {amount} WHERE id = {other}")
            cursor.execute("COMMIT")


@pytest.fixture
def source(request, tmp_path):
    if request.param is None:
        yield f"sqlite:{tmp_path}/bank.db"
        return
    with request.param() as server:
        yield server.dsn if request.param is postgres else server.url


@pytest.mark.processes
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "kills"),
    [
        (None, 1),
        (None, 8),
        pytest.param(postgres, 1, marks=needs_postgres()),
        pytest.param(postgres, 8, marks=needs_postgres()),
        pytest.param(mariadb, 1, marks=needs_mariadb),
        pytest.param(mariadb, 2, marks=needs_mariadb),
    ],
    indirect=["source"],
)
def test_the_command_shows_only_whole_transactions_through_kills(source, kills, tmp_path):
    into = source if source.startswith("postgres") else f"sqlite:{tmp_path}/report.db"
    words = "view", "run", "views.sql", "--source", source, "--into", into, "--bootstrap=./data"
    seen = set()

    def totals_in(table):
        """MariaDB's sums are decimals, which SQLite keeps as text."""
        return [(name, Decimal(total)) for name, total in rows_of(into, table)]

    def has_shown(count):
        if rows := totals_in("by_branch"):
            assert sum(total for _, total in rows) == 2000
            seen.add(repr(rows))
        assert rows or not seen
        return len(seen) >= count

    def shown():
        return totals_in("by_branch"), totals_in("richest")

    def wanted():
        totals = sorted(ask(source, BY_BRANCH))
        return totals, [min(totals, key=lambda row: (-row[1], row[0]))]

    @contextmanager
    def running_views():
        with program(tmp_path, "aegis_cluster.cli", *words) as running:
            running.until_it_says("is running")
            try:
                yield running
            except AssertionError as error:
                error.add_note(f"shown: {shown()}\nwanted: {wanted()}")
                error.add_note(f"exit code: {running.process.poll()}\n{running.said}")
                raise

    (tmp_path / "views.sql").write_text(VIEWS)
    run(
        source,
        "CREATE TABLE branches (id integer PRIMARY KEY, name varchar(9))",
        "CREATE TABLE accounts (id integer PRIMARY KEY, branch integer, balance integer)",
        "INSERT INTO branches VALUES (0, 'east'), (1, 'north'), (2, 'south'), (3, 'west')",
        f"INSERT INTO accounts VALUES {', '.join(f'({n}, 0, 100)' for n in range(20))}",
    )
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        writing = threads.submit(transfer, source, stop)
        try:
            for _ in range(kills):
                with running_views():
                    wait_until(partial(has_shown, len(seen) + 4), "for new results")
        finally:
            stop.set()
        writing.result()
    with running_views() as running:
        wait_until(lambda: has_shown(0) and shown() == wanted(), "until the views are right")
        running.process.send_signal(signal.SIGTERM)
        assert running.code() == 0, running.said
