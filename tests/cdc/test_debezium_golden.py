"""Our records equal those that Debezium's own connector wrote for the same statements."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, DebeziumConfig, MySQLSource, PostgresSource
from aegis_cluster.testing.postgres_server import postgres
from chaos.servers import mysql_server
from tests.needs import needs_mysql, needs_postgres
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.cdc.source import Source

DATA = Path(__file__).parents[1] / "data" / "debezium"
BY_CHANCE = (
    "version", "ts_ms", "ts_us", "ts_ns", "sequence", "txId", "lsn", "server_id", "gtid", "file",
    "pos", "row", "thread",
)  # fmt: skip
"""These fields of an envelope and its source differ from run to run."""


def compared(record: tuple[Any, Any]) -> tuple[Any, Any]:
    """Return a key and a value without the fields that may differ."""
    key, value = record
    if value is None:
        return key, None
    source = {name: part for name, part in value["source"].items() if name not in BY_CHANCE}
    # A source does not know which snapshot row is the last.
    source["snapshot"] = source["snapshot"] != "false"
    rest = {name: part for name, part in value.items() if name not in BY_CHANCE}
    return key, rest | {"source": source}


def without_defaults(schema: Any) -> Any:
    """Return a schema without column defaults, which our schemas lack."""
    if isinstance(schema, list):
        return [without_defaults(part) for part in schema]
    if not isinstance(schema, dict):
        return schema
    return {
        name: without_defaults(part)
        for name, part in schema.items()
        if name != "default" or schema["field"] == "snapshot"
    }


async def ours(
    path: Path, source: Source, run: Callable[[str], None], later: str, theirs: dict[str, list[Any]]
) -> dict[str, list[Any]]:
    """Return as many records of each topic as Debezium wrote."""
    wanted = {topic: len(records) for topic, records in theirs.items()}
    rows = sum(
        bool(change) and change["op"] == "r" for records in theirs.values() for _, change in records
    )
    config = DebeziumConfig(prefix=next(iter(theirs)).split(".")[0], schemas=True, truncates=True)
    async with (
        asyncio.timeout(WAIT_MAX_S),
        StreamingEngine.open(path) as engine,
        CDCEngine(engine, source) as cdc,
        cdc.debezium(config) as publisher,
    ):
        while publisher.published < rows:  # noqa: ASYNC110 - it has no event for that
            await asyncio.sleep(0.01)
        run(later)
        found: dict[str, list[Any]] = {}
        while {topic: len(records) for topic, records in found.items()} != wanted:
            await asyncio.sleep(0.05)
            there = await engine.list_topics()
            found = {topic: await engine.history(topic, 100) for topic in wanted if topic in there}
        return found


def compare(path: Path, name: str, server: Any, source: Source) -> None:
    """Run the statements of this name, and compare our records with those that Debezium wrote."""
    golden = json.loads((DATA / f"{name}.json").read_text())
    theirs = defaultdict(list)
    for topic, key, value in golden["records"]:
        if key is not None or value is not None:  # tombstones of rows without a key are left out
            theirs[topic].append((key, value))
    before, later = (DATA / f"{name}.sql").read_text().split("-- While it runs.\n")
    with closing(server.connect()) as connection:

        def run(statements: str) -> None:
            for statement in filter(None, statements.split(";\n")):
                connection.cursor().execute(statement)

        run(before)
        found = asyncio.run(ours(path, source, run, later, theirs))
    for topic, records in theirs.items():
        schemas = without_defaults(golden["schemas"][topic])
        for record, expected in zip(found[topic], records, strict=True):
            key = None if record.key is None else json.loads(record.key)
            halves = {"key": key, "value": record.payload}
            for half, envelope in halves.items():
                assert envelope is None or envelope["schema"] == schemas[half]
            key, value = (envelope and envelope["payload"] for envelope in halves.values())
            assert compared((key, value)) == compared(expected)


@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
def test_postgres_records_equal_those_of_debezium(tmp_path: Path) -> None:
    with postgres(timezone="UTC", lc_monetary="C") as server:
        compare(tmp_path, "postgres", server, PostgresSource(server.dsn))


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.slow
@needs_mysql()
def test_mysql_records_equal_those_of_debezium(tmp_path: Path) -> None:
    with mysql_server.mysql("9", default_time_zone="+00:00") as server:
        compare(tmp_path, "mysql", server, MySQLSource(server.url))
