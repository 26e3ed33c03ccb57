"""Generated schemas and migrations, while the application writes and capture has the least rights.

Each statement is one that succeeds without capture, so none may fail.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from random import Random

import pytest

from chaos.cdc.databases import connect, run
from tests.edits.rollouts import seeds
from tests.needs import needs_postgres
from tests.stream.views.dialects.judging import GENERATED
from tests.stream.views.dialects.test_running import _quick, running, until  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MIGRATIONS = 6
QUERIES = {
    "by_region": "SELECT region, sum(total) AS total, count(*) AS n FROM orders"
    " JOIN customers c ON c.id = customer GROUP BY region",
    "large": "SELECT id, total FROM orders WHERE total > 50",
    "ranks": "SELECT id, cume_dist() OVER (ORDER BY total) > 0.5 AS is_high FROM orders",
}


class Schema:
    """Draws the statements that create and migrate the tables."""

    def __init__(self, kind, rng):
        self._kind = kind
        self._rng = rng
        self._names = (f"x{number}" for number in count())
        self._added = []
        self._is_full = kind == "postgres" and rng.random() < 0.5

    def creation(self):
        total = self._rng.choice(["int", "bigint", "decimal(9, 2)"])
        twice = self._rng.choice(["", ", twice bigint GENERATED ALWAYS AS (customer * 2) STORED"])
        yield "CREATE TABLE customers (id int PRIMARY KEY, region varchar(9))"
        yield "INSERT INTO customers VALUES (0, 'north'), (1, 'south'), (2, NULL), (3, 'north')"
        columns = f"id int PRIMARY KEY, customer int NOT NULL, total {total}{twice}"
        yield f"CREATE TABLE orders ({columns})"
        if self._is_full:
            yield "ALTER TABLE orders REPLICA IDENTITY FULL"

    def migration(self):
        kinds = [self._add_column, self._add_index, self._copy_table, self._replace_customers]
        if self._added:
            kinds += [self._rename_column, self._drop_column]
        if self._kind != "sqlite":  # it cannot do these
            kinds += [self._retype, self._replace_key]
        return [*self._rng.choice(kinds)(next(self._names))]

    def _add_column(self, name):
        self._added.append(name)
        yield f"ALTER TABLE orders ADD {name} {self._rng.choice(['text', 'int DEFAULT 7'])}"

    def _rename_column(self, name):
        yield f"ALTER TABLE orders RENAME COLUMN {self._added.pop()} TO {name}"
        self._added.append(name)

    def _drop_column(self, _):
        yield f"ALTER TABLE orders DROP COLUMN {self._added.pop()}"

    def _add_index(self, name):
        yield f"CREATE UNIQUE INDEX {name} ON orders (total, id)"

    def _retype(self, _):
        new = self._rng.choice(["bigint", "decimal(12, 1)"])
        change = "ALTER total TYPE" if self._kind == "postgres" else "MODIFY total"
        yield f"ALTER TABLE orders {change} {new}"

    def _replace_key(self, _):
        old = "CONSTRAINT orders_pkey" if self._kind == "postgres" else "PRIMARY KEY"
        columns = self._rng.choice(["id", "customer, id"])
        yield f"ALTER TABLE orders DROP {old}, ADD PRIMARY KEY ({columns})"

    def _copy_table(self, name):
        if self._kind == "postgres":
            yield f"CREATE SCHEMA {name}"
            name += ".orders"
        yield f"CREATE TABLE {name} AS SELECT id, total FROM orders"

    def _replace_customers(self, name):
        yield f"CREATE TABLE {name} (id int PRIMARY KEY, region varchar(9))"
        yield f"INSERT INTO {name} SELECT id, '{name}' FROM customers WHERE id <> 1"
        if self._kind in ("mysql", "mariadb"):
            yield f"RENAME TABLE customers TO old_{name}, {name} TO customers"
        else:
            yield from ("BEGIN", "DROP TABLE customers", f"ALTER TABLE {name} RENAME TO customers")
            yield "COMMIT"


class Application:
    """Writes until it is stopped, except while somebody holds `pause`."""

    def __init__(self, address, rng):
        self._address = address
        self._rng = rng
        self.pause = threading.Lock()
        self.stopped = threading.Event()
        self.writes = 0

    def write(self):
        with closing(connect(self._address)) as connection, closing(connection.cursor()) as cursor:
            while not self.stopped.wait(0.01):
                with self.pause:
                    cursor.execute(self._statement())
                    self.writes += 1

    def _statement(self):
        total, customer = self._rng.randrange(100), self._rng.randrange(5)
        earlier = self._rng.randint(0, self.writes)
        insert = (
            f"INSERT INTO orders (id, customer, total) VALUES ({self.writes}, {customer}, {total})"
        )
        update = f"UPDATE orders SET total = {total}, customer = {customer} WHERE id = {earlier}"
        return self._rng.choice(
            [insert, insert, update, f"DELETE FROM orders WHERE id = {earlier}"]
        )


def with_least_rights(kind, admin):
    """Return the addresses of the application and of capture."""
    name = admin.partition("?")[0].rpartition("/")[2]
    if kind == "sqlite":
        return admin, admin
    if kind == "postgres":
        run(
            admin, f"CREATE ROLE {name} LOGIN REPLICATION", f"ALTER DATABASE {name} OWNER TO {name}"
        )
        return (admin.replace("//postgres@", f"//{name}@"),) * 2
    run(
        admin,
        f"CREATE USER {name}",
        f"GRANT SELECT, LOCK TABLES ON {name}.* TO {name}",
        f"GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO {name}",
    )
    return admin, admin.replace("//root@", f"//{name}@")


@needs_postgres()
@seeds(2)
@pytest.mark.parametrize("kind", GENERATED)
def test_views_equal_their_source_and_no_statement_fails(kind, seed, new_database, tmp_path):
    rng = Random(f"{kind} {seed}")
    admin = new_database(kind)
    owner, reader = with_least_rights(kind, admin)
    assert kind == "sqlite" or reader != admin
    schema = Schema(kind, rng)
    run(owner, *schema.creation())
    into = new_database("sqlite" if kind == "sqlite" else "postgres")
    application = Application(owner, Random(seed))

    async def after_writes(writing):
        enough = application.writes + 10
        await until(lambda: application.writes >= enough or writing.done())
        assert not writing.done(), writing.exception()

    async def work(writing):
        async with running(tmp_path, reader, QUERIES, into, ["orders", "customers"]) as views:
            for _ in range(MIGRATIONS):
                await asyncio.to_thread(run, owner, *schema.migration())
                await after_writes(writing)
                if rng.random() < 0.5:
                    with application.pause:
                        await views.check()
            application.stopped.set()
            await asyncio.wrap_future(writing)
            await views.check()

    with ThreadPoolExecutor(1) as pool:
        try:
            asyncio.run(work(pool.submit(application.write)))
        finally:
            application.stopped.set()
