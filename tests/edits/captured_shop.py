"""A SQLite database on a simulated cluster, and versions of programs that capture or read it."""

import sqlite3
from contextlib import AsyncExitStack, closing, contextmanager, suppress

from aegis_cluster import AegisError, StreamingEngine
from aegis_cluster.cdc import CDCEngine, SourceUnavailable, SQLiteSource
from chaos.application.cluster import Cluster

TABLES = ("users", "orders")
COLUMNS = ("id", "name", "mail")


class Version:
    """A program with one part, which `make` returns for an engine.

    use: a coroutine function that works with the part once it has started.
    """

    def __init__(self, shop, make, use=None):
        self._shop = shop
        self._program = shop.world.program()
        self._block = AsyncExitStack()
        self._use = use
        self.engine = self.run(
            self._block.enter_async_context(StreamingEngine.connect(shop.bootstrap))
        )

        async def made():
            return make(self.engine)

        self.part = self.run(made())
        (self.planner,) = self.part._planners()

    def run(self, work):
        return self._shop.run(work, self._program)

    def plan(self):
        before = self._shop.stored()
        plan = self.run(self.planner.plan(self.engine))
        assert self._shop.stored() == before
        return plan

    def start(self):
        """Return the error that has rejected the start, or None."""
        try:
            self.run(self._block.enter_async_context(self.part))
        except AegisError as error:
            self.stop()
            return error
        if self._use is not None:
            self._program.start(self._use(self.part))
        return None

    def stop(self):
        self.run(self._block.aclose())

    def kill(self):
        self._program.kill()


class CapturedShop(Cluster):
    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self._last_id = 0
        self.sql("shop.db", "PRAGMA journal_mode = WAL")
        for table in TABLES:
            self.sql("shop.db", f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, name, mail)")
            for _ in range(4):
                self.insert(table)

    def sql(self, file, *statements):
        with closing(sqlite3.connect(self.directory / file, timeout=0)) as database, database:
            return [database.execute(statement).fetchall() for statement in statements][-1]

    def rows(self, file, table):
        """Return a table's rows as dicts without nulls, in the order of their keys."""
        with closing(sqlite3.connect(self.directory / file)) as database:
            database.row_factory = sqlite3.Row
            with suppress(sqlite3.OperationalError):
                rows = database.execute(f"SELECT * FROM {table} ORDER BY id")
                return [{k: v for k, v in dict(row).items() if v is not None} for row in rows]
        return []

    def change(self, statement):
        def is_done():
            with suppress(sqlite3.OperationalError):  # the connector has the lock
                self.sql("shop.db", statement)
                return True

        if not is_done():
            self.until("the database is free", is_done, every_s=0.01)

    def insert(self, table):
        self._last_id += 1
        number = self._last_id
        self.change(f"INSERT INTO {table} VALUES ({number}, 'n{number}', '{number}@mail')")

    def write(self, chance):
        """Insert, update and delete a row of each table."""
        for table in TABLES:
            self.insert(table)
            updated, deleted = chance.sample([row["id"] for row in self.rows("shop.db", table)], 2)
            self.change(f"UPDATE {table} SET name = name || '+' WHERE id = {updated}")
            self.change(f"DELETE FROM {table} WHERE id = {deleted}")

    def cdc(self, engine, source=None, **options):
        source = SQLiteSource(self.directory / "shop.db", **source or {})
        return CDCEngine(engine, source, **options)

    def connector(self, source=None, **options):
        return Version(self, lambda engine: self.cdc(engine, source, **options))

    def mirror(self, file="copy.db", tables="*", **options):
        def make(engine):
            reader = self.cdc(engine, connector=False)
            return reader.apply_to(self.directory / file, tables, **options)

        return Version(self, make)

    def settle(self, connector, *mirrors):
        """Wait until the feed and its mirrors have all that is committed."""
        cdc = connector.part

        def is_idle():
            with suppress(SourceUnavailable):  # it has lost its lease, and starts again
                return cdc.state.role == "running" and connector.run(cdc._is_idle({}))

        self.until("it has captured all", is_idle)
        for mirror in mirrors:
            mirror.run(mirror.part.caught_up())

    def stored(self):
        """Return what a plan must not change."""
        return self.topics(), sorted(path.name for path in self.directory.glob("*.db"))

    def expire(self):
        def is_empty():
            bounds = self.run(self.engine.offsets("shop")).values()
            return all(at.log_start == at.high_watermark for at in bounds)

        self.run(self.engine.alter_topic("shop", retention="1s"))
        self.until("all has expired", is_empty, every_s=1)
        self.run(self.engine.alter_topic("shop", retention="unlimited"))

    def replace(self, old, new, rollout, chance):
        """Deploy a version. Returns its plan, and the error that has rejected its start."""
        plan = new.plan()
        if rollout.old_version != "rolling":
            (old.stop if rollout.old_version == "stopped" else old.kill)()
            self.sleep(0.1)
        if rollout.is_busy:
            self.write(chance)
        error = new.start()
        if rollout.old_version == "rolling" and error is None:
            old.stop()
        return plan, error


@contextmanager
def captured_shop(directory, seed=0):
    shop = CapturedShop(directory)
    with shop.running(seed, 1):
        yield shop
