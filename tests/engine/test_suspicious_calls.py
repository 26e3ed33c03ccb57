"""Calls that are probably mistakes cause an error or a warning."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import sys
from contextlib import closing, nullcontext

import pytest

from aegis_cluster import Background, StreamingEngine, TopicConfig, Worker
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.event import EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import StreamProcessor, changes


def warnings_of(tmp_path, caplog, work):
    async def main():
        async with StreamingEngine.open(tmp_path / "data", durability="memory") as engine:
            await work(engine)

    asyncio.run(main())
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def test_an_existing_topic_is_compared_with_the_given_options(tmp_path, caplog):
    async def work(engine):
        await engine.create_topic("t", cleanup="compact,delete", max_message_size="2MB")
        await engine.create_topic("t", exist_ok=True)
        await engine.create_topic("t", retention="168h", cleanup="delete,compact", exist_ok=True)
        with pytest.raises(ConfigError, match="partitions is 1, not 6"):
            await engine.create_topic("t", retention="unlimited", partitions=6, exist_ok=True)
        for partitions in (2, 2):
            await EventStore(engine, partitions=partitions).info()
        with pytest.raises(ConfigError, match="has 2 partitions, and cannot get 3"):
            await EventStore(engine, partitions=3).info()
        await EventStore(engine).info()

    assert warnings_of(tmp_path, caplog, work) == []


def test_a_connector_refuses_other_options_and_warns_of_unknown_tables(tmp_path, caplog):
    with closing(sqlite3.connect(path := tmp_path / "shop.db")) as database:
        database.executescript("CREATE TABLE users (id PRIMARY KEY); CREATE TABLE logs (id)")

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(path, tables=["users"])):
            pass
        source = SQLiteSource(path, tables=["users"])
        with pytest.raises(ConfigError, match="partitions is 1, not 2"):
            async with CDCEngine(engine, source, topic=TopicConfig(partitions=2)):
                pass
        async with CDCEngine(engine, SQLiteSource(path, tables=["users"])) as cdc:
            for table in ("users", "user", "logs"):
                async with cdc.subscribe(table):
                    pass
            async with cdc.apply_to(tmp_path / "copy.db", "usrs"):
                pass
            app = StreamProcessor(engine, "a").source(changes(cdc.feed, "uses")).sink(str)
            await (await app.start()).stop()

    tables = warnings_of(tmp_path, caplog, work)
    for text, name in zip(tables, ["'user'", "Table logs", "'usrs'", "'uses'"], strict=True):
        assert name in text


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("tcp://127.0.0.1:7101", "connect()"),
        ("localhost:9092,other:9092", "connect()"),
        (":memory:", "temporary directory"),
        ("postgresql://ann:secret@db/shop", "no URL"),
        ("$HOME/data", "not expanded"),
        *((path, None) for path in ("./:memory:", "data", "C:/data", "~/data", "/runs/12:30")),
    ],
)
def test_a_path_that_means_something_else_is_refused(path, advice):
    with pytest.raises(ConfigError, match=re.escape(advice)) if advice else nullcontext() as raised:
        StreamingEngine.open(path)
    assert not advice or "secret" not in str(raised.value)


CELLS = {
    "processor": "part = StreamProcessor(engine, 'app').source('t').sink(lambda _: {})",
    "topology": "part = StreamProcessor(engine, 'app').source('t').key_by('f{}').sink(print)",
    "worker": "part = Worker('t', 'workers', lambda _: {})",
    "projection": """
class Totals(Projection):
    name = 'totals'
    def drop(self, db):
        pass
    def apply(self, *_):
        self.total = {}
part = ProjectionRunner(EventStore(engine), Totals(), path)
""",
}


@pytest.mark.parametrize("kind", CELLS)
def test_an_edited_cell_is_refused_while_the_earlier_one_runs(tmp_path, caplog, monkeypatch, kind):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)

    def cell(engine, number):
        kinds = StreamProcessor, Worker, Projection, ProjectionRunner, EventStore
        names = {kind.__name__: kind for kind in kinds}
        names |= {"engine": engine, "path": tmp_path / "totals.db"}
        exec(CELLS[kind].format(number), names)
        return names["part"]

    async def run(engine, *numbers):
        async with Background(engine, [cell(engine, number) for number in numbers]):
            await engine.publish("t", {"f1": 1, "f2": 1, "f3": 1})

    async def work(engine):
        await engine.create_topic("t")
        await run(engine, 1, 1)
        await run(engine, 2)
        with pytest.raises(Misuse, match="already runs here with other code"):
            await run(engine, 2, 3)

    warnings_of(tmp_path, caplog, work)
