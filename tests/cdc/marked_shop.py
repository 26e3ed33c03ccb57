"""A shop whose secrets are marked, with its feed and all kinds of copies, on a simulated cluster.

Each secret is a random text that occurs nowhere else, so any file or message that has it is a leak.
"""

import asyncio
import random
import select
import sqlite3
from collections import defaultdict
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import replace

import pyarrow as pa
from msgspec import structs

from aegis_cluster import AegisError, StreamingEngine, TopicConfig
from aegis_cluster.cdc import (
    CDCConfig,
    CDCEngine,
    MySQLSource,
    PostgresSource,
    SourceUnavailable,
    SQLiteSource,
    source_thread,
)
from aegis_cluster.cdc.mysql import connection as mysql_connection
from aegis_cluster.cdc.postgres import reader as postgres_reader
from aegis_cluster.client import reporter
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.scan import scan
from aegis_cluster.event import ERASED, AggregateRoot, Event, EventStore, SubjectKeys
from aegis_cluster.host import system
from aegis_cluster.stream import StreamProcessor, TableSink, changes
from aegis_cluster.testing import world
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.plan import SMALL_STORE
from aegis_cluster.testing.simulator.object_store import SimulatedStore
from chaos.application.cluster import Cluster
from chaos.tiering import TINY_OBJECTS
from tests.cdc.marked_gateways import shown_by_gateways

SECRET_COLUMNS = ("mail", "phone", "passport")
WITHOUT_WAITS = (
    (source_thread, "IDLE_S", 0.0),
    (postgres_reader, "WAIT_S", 0.0),
    (mysql_connection, "HEARTBEAT_NS", 5_000_000),
)
"""No simulated time passes while a source waits for its server."""
LARGE_JOURNAL = replace(SMALL_STORE, journal_bytes=256 * 1024, direct_log_bytes=64 * 1024)
"""As on a real node, most frames pass through it, and later ones do not overwrite them soon."""
ZSTD = b"\x28\xb5\x2f\xfd"


class SQLiteShop:
    def __init__(self, directory):
        self._path = directory / "shop.db"
        self.run("PRAGMA journal_mode = WAL")

    def source(self, **options):
        return SQLiteSource(self._path, **options)

    def run(self, statement):
        with closing(sqlite3.connect(self._path, timeout=0)) as database, database:
            return database.execute(statement).fetchall()


class Paced:
    """A server takes real time, so its source lets simulated time pass between two reads."""

    async def read(self):
        batch = await super().read()
        if not (batch.changes or self._has_unread_events()):
            select.select([], [], [], 0.005)
            await asyncio.sleep(0.2)
        return batch

    def _has_unread_events(self):
        """MySQL's heartbeats pile up in real time, and each of them ends a read."""
        return isinstance(self, MySQLSource) and system.is_readable(self._database._dump._sock)


class ServerShop:
    def __init__(self, server):
        self._server = server
        is_postgres = hasattr(server, "dsn")
        self._address = server.dsn if is_postgres else server.url
        self._kind = type("Source", (Paced, PostgresSource if is_postgres else MySQLSource), {})

    def source(self):
        return self._kind(self._address, name="shop")

    def run(self, statement):
        with closing(self._server.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return [*cursor.fetchall()] if cursor.description else []


class Process:
    """A program that runs one part, and can be started again."""

    def __init__(self, shop, enter):
        self._shop = shop
        self._enter = enter
        self.part = None

    def start(self):
        self._program = self._shop.world.program()
        self._block = AsyncExitStack()

        async def enter():
            engine = StreamingEngine.connect(self._shop.bootstrap, request_timeout=60)
            return await self._enter(await self._block.enter_async_context(engine), self._block)

        try:
            self.part = self.run(enter())
        except AegisError:
            self.stop()
            raise
        return self

    def run(self, work):
        return self._shop.run(work, self._program)

    def stop(self):
        self.run(self._block.aclose())
        self.part = None

    def kill(self):
        self._program.kill()
        if isinstance(self.part, CDCEngine) and (opened := self.part._source._database):
            with suppress(sqlite3.ProgrammingError):  # it was about to start again
                opened.close()  # as the system would
        self.part = None


class Customer(AggregateRoot):
    def __init__(self):
        self.addresses = []

    def apply(self, event):
        if event.data is not ERASED:
            self.addresses.append(event.data["address"])


class MarkedShop(Cluster):
    """secrets: by column or subject, all that there have ever been.
    delivered: the ids of the orders whose inserts the subscription has got.
    """

    def __init__(self, directory, database, chance):
        super().__init__()
        self.directory = directory / "ours"
        self.directory.mkdir()
        self.database = database
        self.chance = chance
        self.columns = ["name", *SECRET_COLUMNS]
        self.secrets = defaultdict(list)
        self.delivered = set()
        self.store = None
        self._last_id = 0
        texts = ", ".join(f"{column} varchar(40)" for column in self.columns)
        database.run(f"CREATE TABLE users (id integer PRIMARY KEY, {texts})")
        database.run("CREATE TABLE orders (id integer PRIMARY KEY, buyer integer)")

    def add_store(self):
        self.store = SimulatedStore(self.world.scheduler, random.Random(0))
        for node in self.nodes:
            node.kill()
            node.remote_storage = self.store
            node.start()
        self.until("the cluster has formed", self.is_whole)

    # ---- the database

    def secret(self, column):
        self.secrets[column].append(secret := self.chance.randbytes(8).hex())
        return secret

    def change(self, statement):
        def is_done():
            with suppress(sqlite3.OperationalError):  # the connector has the lock
                self.database.run(statement)
                return True

        self.until("the database is free", is_done, every_s=0.01)

    def write(self):
        """Insert two users with an order each, update one, and delete one."""
        for _ in range(2):
            self._last_id += 1
            values = ", ".join(f"'{self.secret(column)}'" for column in self.columns)
            names = ", ".join(self.columns)
            self.change(f"INSERT INTO users (id, {names}) VALUES ({self._last_id}, {values})")
            self.change(f"INSERT INTO orders VALUES ({self._last_id}, {self._last_id})")
        ids = [number for (number,) in self.database.run("SELECT id FROM users ORDER BY 1")]
        updated, deleted = self.chance.sample(ids, 2)
        column = self.chance.choice(self.columns)
        self.change(f"UPDATE users SET {column} = '{self.secret(column)}' WHERE id = {updated}")
        self.change(f"DELETE FROM users WHERE id = {deleted}")

    def write_briefly(self, count):
        """Insert and delete users at once, which fills more of a journal than later writes do."""
        rows = ", ".join(f"({-n}, '{self.secret('mail')}')" for n in range(1, count + 1))
        self.change(f"INSERT INTO users (id, mail) VALUES {rows}")
        self.change("DELETE FROM users WHERE id < 0")

    # ---- programs

    def _reader(self, engine):
        return CDCEngine(engine, self.database.source(), connector=False)

    def connector(self, config, topic, table="users"):
        async def enter(engine, block):
            tables = {table: config} if config != CDCConfig() else {}
            cdc = CDCEngine(engine, self.database.source(), tables=tables, topic=topic)
            return await block.enter_async_context(cdc)

        return Process(self, enter)

    def mirror(self, file, **options):
        async def enter(engine, block):
            mirror = self._reader(engine).apply_to(self.directory / file, **options)
            return await block.enter_async_context(mirror)

        return Process(self, enter)

    def debezium(self):
        async def enter(engine, block):
            return await block.enter_async_context(self._reader(engine).debezium())

        return Process(self, enter)

    def subscription(self):
        async def follow(subscription):
            async for change in subscription:
                if not change.is_snapshot:
                    self.delivered.add(change.key["id"])

        async def enter(engine, block):
            config = CDCConfig(name="billing", operations=["insert"])
            subscription = self._reader(engine).subscribe("orders", config)
            await block.enter_async_context(subscription)
            task = asyncio.create_task(follow(subscription))
            block.callback(task.cancel)
            return task

        return Process(self, enter)

    def live_table(self):
        app = StreamProcessor(None, "receipts", state_dir=self.directory / "state")
        orders, users = (app.table(changes("shop", table)) for table in ("orders", "users"))
        orders.join(users, with_mail, on="buyer").sink("receipts")
        self.run(self.engine.create_topic("receipts", TopicConfig(cleanup="compact")))
        return self._processor(app)

    def second_table(self):
        """Copy the results of `live_table`."""
        app = StreamProcessor(None, "archive", state_dir=self.directory / "state")
        app.table("receipts").sink("archived")
        self.run(self.engine.create_topic("archived", TopicConfig(cleanup="compact")))
        return self._processor(app)

    def picky_mirror(self):
        """Its target rejects every third row."""
        with closing(sqlite3.connect(self.directory / "picky.db")) as database:
            database.execute("CREATE TABLE users (id PRIMARY KEY CHECK (id % 3 OR id < 0))")
        return self.mirror("picky.db", on_error="dead_letter")

    def view(self):
        app = StreamProcessor(None, "contacts", state_dir=self.directory / "state")
        query = "SELECT id, name, mail FROM shop.users"
        view = app.sql(query, name="contacts", key="id", dialect="duckdb")
        view.sink(TableSink(self.directory / "contacts.db", "contacts"))
        return self._processor(app)

    async def register(self, stream, subjects):
        """Save an aggregate with an event for each subject, and with a snapshot."""
        with closing(SubjectKeys(self.directory / "keys.sqlite")) as keys:
            store = EventStore(self.engine, subject_keys=keys, snapshot_every=1)
            customer = await store.load_aggregate(stream, Customer)
            for subject in subjects:
                customer.record(Event("Moved", {"address": self.secret(subject)}, subject=subject))
            await store.save(stream, customer)

    async def addresses_without(self, stream, subject):
        """Erase a subject, and return what an aggregate then has."""
        with closing(SubjectKeys(self.directory / "keys.sqlite")) as keys:
            keys.destroy(subject)
            store = EventStore(self.engine, subject_keys=keys, snapshot_every=1)
            return (await store.load_aggregate(stream, Customer)).addresses

    def _processor(self, app):
        async def enter(engine, block):
            return await block.enter_async_context(await app.start(engine))

        return Process(self, enter)

    def settle(self, connector):
        """Wait until the feed has all that is committed."""
        cdc = connector.part

        def is_idle():
            cdc._failure.check()
            with suppress(SourceUnavailable):  # it has lost its lease, and starts again
                return cdc.state.role == "running" and connector.run(cdc._is_idle({}))

        self.until("it has captured all", is_idle)

    # ---- the search

    def rows(self, file, table):
        """Return the rows of one of our files as dicts, in the order of their keys."""
        with closing(sqlite3.connect(self.directory / file)) as database:
            database.row_factory = sqlite3.Row
            return [dict(row) for row in database.execute(f"SELECT * FROM {table} ORDER BY id")]

    def places(self, *, with_gateways):
        """Yield the name and the content of each file, object, topic and answer of a gateway.
        Files come first, since no time passes while they are read."""
        for node in self.nodes:
            for path, content in node.disk.files().items():
                yield f"the file {path} of node {node.member.node}", content
        for name, (content, _) in self.store.files.items() if self.store else ():
            yield f"the object {name}", content
        for path in self.directory.rglob("*"):
            if path.is_file():
                yield f"the file {path.relative_to(self.directory)}", path.read_bytes()
        self.topics()  # which renews the metadata
        topics = [name for name in self.engine.cluster.metadata.topics if not name.startswith("__")]
        for topic in topics:
            yield f"the topic {topic}", b"".join(map(unpacked, self.run(self._read(topic))))
        if with_gateways:
            hosts = [node.name for node in self.nodes]
            yield from self.run(shown_by_gateways(self.engine, hosts, topics))

    async def _read(self, topic):
        deadline = self.engine.deadline(None)
        info = await self.engine.cluster.topic(topic, deadline)
        bounds = await self.engine.offsets(topic)
        spans = {number: range(at.log_start, at.high_watermark) for number, at in bounds.items()}
        chunks = scan(self.engine.cluster, info, spans, lambda: deadline, Fetcher.next_batches)
        batches = [batch async for chunk in chunks for batch in chunk.batches]
        records = (record for batch in batches for record in batch.records())
        return [(record.key or b"") + (record.value or b"") for record in records]

    def leaks(self, columns, *, with_gateways=False):
        """Return the places that have a secret of these columns."""
        secrets = [secret.encode() for column in columns for secret in self.secrets[column]]
        places = self.places(with_gateways=with_gateways)
        return [name for name, content in places if any(each in content for each in secrets)]


def with_mail(order, user):
    return {"id": order["id"], "mail": user["mail"]}


def unpacked(record):
    """Views compress the pages in their state."""
    if ZSTD not in record:
        return record
    stream = pa.CompressedInputStream(pa.BufferReader(record[record.index(ZSTD) :]), "zstd")
    content = record
    with suppress(OSError):  # other bytes may follow the page
        while chunk := stream.read(64):
            content += chunk
    return content


@contextmanager
def marked_shop(directory, database, seed, nodes=3):
    shop = MarkedShop(directory, database, random.Random(seed))
    knobs = *TINY_OBJECTS, *WITHOUT_WAITS, (world, "SMALL_STORE", LARGE_JOURNAL)
    knobs += ((reporter, "REPEAT_S", 1.0),)  # an erasure waits for reports of workers
    with patched(knobs), shop.running(seed, nodes):
        for node in shop.nodes:
            http = node.gateways[-1]
            http._arguments = structs.replace(http._arguments, serves_data=True, serves_ui=True)
        yield shop
