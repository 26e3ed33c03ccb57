"""A verification finds the rows that differ and no others, and a repair never loses a change.

The steps of its progress let a test write at an exact moment, such as between two chunks.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
import sys
import traceback
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine, TopicConfig, sync
from aegis_cluster.cdc import CDCConfig, CDCEngine, SQLiteSource, SQLiteTarget, VerifyConfig
from aegis_cluster.cdc.configuration import load_connector
from aegis_cluster.cdc.connector import Connector
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mirror.owners import OWNER_PARTITION, schema_number
from aegis_cluster.cdc.sqlite import source as sqlite_source
from aegis_cluster.cdc.verify import comparison, probe, repair, requests, schedule
from aegis_cluster.cdc.verify.checkpoints import Checkpoints
from aegis_cluster.cli.app import run as aegis
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import ConfigError, Misuse, SourceError
from chaos.age.memory import UNIT_BYTES, held_bytes
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    from pathlib import Path

THREE = (
    "UPDATE users SET name = 'Anne' WHERE id = 1",
    "DELETE FROM users WHERE id = 2",
    "INSERT INTO users VALUES (3, 'Cy', 'cy@x')",
)
THREE_FOUND = [("changed", {"id": 1}), ("extra", {"id": 2}), ("missing", {"id": 3})]


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(sqlite_source, "IDLE_S", 0.01)
    monkeypatch.setattr(probe, "CHUNK_ROWS_MAX", 2)


def run(path: Path, work):
    async def opened():
        async with asyncio.timeout(WAIT_MAX_S), StreamingEngine.open(path / "data") as engine:
            return await work(engine)

    return asyncio.run(opened())


def unlogged(connection, *statements):
    """Change rows in a way that the connector cannot see."""
    connection.execute("BEGIN IMMEDIATE")
    ((last,),) = connection.execute("SELECT coalesce(max(id), 0) FROM _aegis_cdc_log")
    for statement in statements:
        connection.execute(statement)
    connection.execute("DELETE FROM _aegis_cdc_log WHERE id > ?", (last,))
    connection.execute("COMMIT")


def named(report, copy="feed"):
    differences = (d for table in report.tables if table.copy == copy for d in table.differences)
    return sorted(((d.kind, d.key) for d in differences), key=repr)


def at_step(word, action):
    """Return an `on_progress` that acts at each step with this word."""
    return lambda progress: word in progress.step and action()


@pytest.mark.parametrize("partitions", [1, 3])
def test_three_rows_are_named_and_repaired_in_feed_and_mirror(
    tmp_path, shop, connection, partitions
):
    async def work(engine):
        copy, topic = tmp_path / "copy.db", TopicConfig(partitions=partitions)
        async with (
            CDCEngine(engine, SQLiteSource(shop), topic=topic) as cdc,
            cdc.apply_to(SQLiteTarget(copy)) as mirror,
        ):
            assert (await cdc.verify(mirrors=mirror)).verdict == "equal"
            unlogged(connection, *THREE)
            report = await cdc.verify(mirrors=mirror)
            assert (report.verdict, report.wrong, report.is_equal) == ("differs", 6, False)
            assert named(report) == named(report, str(copy)) == THREE_FOUND
            assert {d.columns for t in report.tables for d in t.differences} == {(), ("name",)}
            before = cdc.state.changes
            assert (await cdc.verify(mirrors=mirror, repair=True)).verdict == "repaired"
            assert cdc.state.changes == before + 3
        with closing(sqlite3.connect(copy)) as target:
            rows = "SELECT * FROM users ORDER BY id"
            assert target.execute(rows).fetchall() == connection.execute(rows).fetchall()

    run(tmp_path, work)


def test_rows_in_flight_are_no_differences(tmp_path, shop, connection):
    connection.executemany("INSERT INTO users VALUES (?, 'x', '')", [(n,) for n in range(3, 20)])
    counter = iter(range(100, 10_000))

    def write():
        n = next(counter)
        connection.executescript(
            f"UPDATE users SET name = {n}; INSERT INTO users VALUES (-{n}, '', '');"
            f"UPDATE users SET id = -id - 10000 WHERE id = {120 - n};"
        )

    async def work(engine):
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(tmp_path / "copy.db")) as mirror,
        ):
            writing = at_step("reading users", write)
            report = await cdc.verify(mirrors=mirror, on_progress=writing)
            assert (report.verdict, next(counter) > 110) == ("equal", True)

    run(tmp_path, work)


def test_a_repair_does_not_replace_a_newer_change(tmp_path, shop, connection, monkeypatch):
    reach = Checkpoints.reach

    async def late(self, rows=(), watch=None):
        if rows:  # they were read before these changes
            connection.execute("UPDATE users SET name = 'newer' WHERE id = 1")
            connection.execute("INSERT INTO users VALUES (2, 'back', '')")
            connection.execute("DELETE FROM users WHERE id = 3")
        return await reach(self, rows, watch)

    monkeypatch.setattr(Checkpoints, "reach", late)

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()
            unlogged(connection, *THREE)
            assert (await cdc.verify(repair=True)).verdict == "repaired"

    run(tmp_path, work)


def test_a_mirror_that_alone_is_wrong_is_mended(tmp_path, shop, connection):
    copy = tmp_path / "copy.db"
    with closing(sqlite3.connect(copy)) as target:  # its types convert the values
        target.execute("CREATE TABLE Users (ID TEXT PRIMARY KEY, name, mail TEXT) WITHOUT ROWID")

    async def work(engine):
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(copy), "users") as mirror,
        ):
            assert (await cdc.verify(mirrors=mirror)).verdict == "equal"
            with closing(sqlite3.connect(copy)) as target:
                target.executescript(";".join(THREE))
            report = await cdc.verify(mirrors=[SQLiteTarget(copy)], repair=True)
            assert (report.verdict, named(report)) == ("repaired", [])
            assert named(report, str(copy)) == [
                ("changed", {"id": 1}), ("extra", {"id": "3"}), ("missing", {"id": 2}),
            ]  # fmt: skip
            assert [(t.table, t.copy) for t in report.tables if t.table == "orders"] == [
                ("orders", "feed")
            ]
        connection.execute("DELETE FROM users")
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()
            report = await cdc.verify("users", mirrors=SQLiteTarget(copy), wait=1)
            assert (report.verdict, report.wrong) == ("unknown", 0)
            assert "The mirror does not run" in report.tables[1].reason

    run(tmp_path, work)


def test_masks_and_what_is_left_out_are_respected(tmp_path, shop, connection):
    connection.executescript("CREATE TABLE logs (line); CREATE TABLE kept (id INTEGER PRIMARY KEY)")
    connection.execute("INSERT INTO kept VALUES (1)")
    masks = {"id": lambda value: f"#{value * 7}", "name": "***"}
    tables = {
        "users": CDCConfig(columns=["id", "name"], masks=masks),
        "orders": CDCConfig(where=lambda _: False),
        "kept": CDCConfig(operations=["insert", "update"]),
    }

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop, exclude="logs"), tables=tables) as cdc:
            await cdc.verify()
            connection.executescript(
                "DELETE FROM kept; CREATE TABLE _users_gho AS SELECT * FROM users"
            )
            unlogged(connection, *THREE, "UPDATE users SET mail = 'other'")
            report = await cdc.verify(repair=True)
            assert named(report) == [("extra", {"id": "#14"}), ("missing", {"id": "#21"})]
            verdicts = {table.table: table.verdict for table in report.tables}
            assert verdicts == {"kept": "equal", "orders": "skipped", "users": "repaired"}
            assert "Cy" not in str([m.payload for m in await engine.history("shop", 100)])
            assert (await cdc.verify("orders")).verdict == "unknown"

    run(tmp_path, work)


def test_odd_keys_and_values_are_compared_and_repaired(tmp_path, shop, connection):
    connection.executescript(
        "CREATE TABLE odd (a, b, v, PRIMARY KEY (a, b)); CREATE TABLE plain (v);"
        "INSERT INTO odd VALUES (x'00ff', 1.5, 1), (CAST(x'ff' AS TEXT), 9e999, 1), ('', NULL, 1),"
        " (1, 1, 1), (2, 2, hex(zeroblob(99))); INSERT INTO plain VALUES (1), (1)"
    )

    async def work(engine):
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(tmp_path / "copy.db")) as mirror,
        ):
            assert (await cdc.verify(mirrors=mirror)).verdict == "equal"
            unlogged(
                connection, "DELETE FROM odd WHERE v = 1 AND a <> 1", "UPDATE odd SET v = v || 0",
                "UPDATE odd SET v = 1.0 WHERE a = 1", "DELETE FROM plain WHERE rowid = 1",
            )  # fmt: skip
            report = await cdc.verify(mirrors=mirror, repair=True, keys_max=1)
            counts = [(t.changed, t.extra, len(t.differences)) for t in report.tables if t.wrong]
            assert counts == [(2, 3, 1), (2, 3, 1), (0, 1, 1), (0, 1, 1)]
            assert report.verdict == "repaired"

    run(tmp_path, work)


def test_many_rows_are_repaired_by_a_snapshot(tmp_path, shop, connection, monkeypatch):
    monkeypatch.setattr(repair, "REQUEST_BYTES", 1)

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()
            unlogged(connection, *THREE)
            assert (await cdc.verify(repair=True)).verdict == "repaired"

    run(tmp_path, work)


def test_nothing_is_certain_about_a_table_that_is_altered_meanwhile(tmp_path, shop, connection):
    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            steps = ["ALTER TABLE users ADD more DEFAULT 1"]
            altering = at_step("reading users", lambda: steps and connection.execute(steps.pop()))
            report = await cdc.verify("users", on_progress=altering)
            assert (report.verdict, report.tables[0].reason) == ("unknown", probe.ALTERED)
            connection.execute("DROP TABLE orders")
            assert (await cdc.verify()).verdict == "equal"

    run(tmp_path, work)


def test_rows_that_retention_has_removed_are_unsettled(tmp_path, shop, connection, monkeypatch):
    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()
            connection.execute("UPDATE users SET name = 'Bo' WHERE id = 2")
            await cdc.verify()
            offsets = engine.offsets

            async def cut(topic):
                (kept,) = (await offsets(topic)).values()
                return {0: type(kept)(2, kept.high_watermark, kept.last_stable_offset)}

            monkeypatch.setattr(engine, "offsets", cut)
            report = await cdc.verify(repair=True)
            assert (report.verdict, named(report)) == ("unknown", [("unsettled", {"id": 1})])
            unlogged(connection, "UPDATE users SET name = 'B' WHERE id = 2")
            assert (await cdc.verify()).wrong == 1
            await cdc.snapshot("users")
            assert (await cdc.verify()).verdict == "equal"

    run(tmp_path, work)


def test_a_connector_in_another_process_answers(tmp_path, shop, connection, monkeypatch):
    monkeypatch.setattr(requests, "REPEAT_S", 0.05)

    async def work(engine):
        monkeypatch.setattr(type(engine), "is_embedded", False)
        monkeypatch.setattr(Connector, "_run_once", lambda self: self._hold(None))  # no lease
        reader = CDCEngine(engine, SQLiteSource(shop), connector=False)
        async with CDCEngine(engine, SQLiteSource(shop)):
            assert (await reader.verify()).verdict == "equal"
            unlogged(connection, *THREE)
            report = await reader.verify(repair=True)
            assert (report.verdict, named(report)) == ("repaired", THREE_FOUND)
            tables = {"users": CDCConfig(masks={"mail": "***"})}
            with pytest.raises(ConfigError, match="other settings"):
                await CDCEngine(engine, SQLiteSource(shop), connector=False, tables=tables).verify()
        report = await reader.verify(wait=0.1)
        assert report.verdict == "unknown"
        assert "No connector runs" in report.tables[0].reason

    run(tmp_path, work)


def test_a_connector_verifies_regularly(tmp_path, shop, connection, monkeypatch):
    monkeypatch.setattr(schedule, "POLL_INTERVAL_S", 0.01)
    file = tmp_path / "shop.toml"
    file.write_text('[cdc]\nsource = "sqlite:shop.db"\n[cdc.verify]\nevery = "50ms"\n')
    config = load_connector(file)
    with (
        sync.StreamingEngine.open(tmp_path / "data") as engine,
        sync.CDCEngine(engine, config.source, verify=config.verify) as cdc,
    ):

        def has(verdict):
            return lambda: (cdc.state.verified or {}).get("verdict") == verdict

        wait_until(has("equal"), "the first verification")
        unlogged(connection, *THREE)
        wait_until(lambda: "3 of the rows of users" in (cdc.state.warning or ""), "a warning")
        assert cdc.verify(repair=True).verdict == "repaired"
        wait_until(lambda: has("equal")() and cdc.state.warning is None, "the warning ends")


def test_the_command_says_what_it_cannot_know_without_a_connector(
    tmp_path, shop, connection, capsys
):
    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()

    run(tmp_path, work)
    (tmp_path / "shop.toml").write_text('[cdc]\nsource = "sqlite:shop.db"\n')
    command = ["cdc", "verify", str(tmp_path / "shop.toml"), "--bootstrap", str(tmp_path / "data")]
    connection.execute(THREE[0])
    assert aegis([*command, "--repair"]) == 4
    assert 'unsettled {"id": 1}: name' in capsys.readouterr().out
    assert aegis([*command, "orders", "--json"]) == 4
    assert json.loads(capsys.readouterr().out)["tables"][0]["reason"].startswith("No connector")
    assert aegis([*command, "user"]) == 2
    assert "did you mean 'users'" in capsys.readouterr().err


def test_a_table_whose_end_the_feed_has_missed_is_reported(tmp_path, shop, connection):
    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await cdc.verify()
        connection.executescript(
            "DROP TABLE users; DELETE FROM _aegis_cdc_snapshots WHERE name = 'users'"
        )
        async with cdc:
            verdicts = {table.table: table.verdict for table in (await cdc.verify()).tables}
            assert verdicts == {"orders": "equal", "users": "unknown"}

    run(tmp_path, work)


@pytest.mark.slow
def test_ten_times_the_rows_need_no_more_memory(tmp_path, shop, connection, monkeypatch):
    monkeypatch.setattr(probe, "CHUNK_ROWS_MAX", 100)
    monkeypatch.setattr(comparison, "POLL_RECORDS", 100)
    # While the connector calls its source, the source's thread refers to the whole broker.
    capture = (CDCEngine, Connector, SQLiteSource)
    others = (*capture, StreamingEngine, ClusterClient, asyncio.AbstractEventLoop)
    sizes = {}

    async def work(engine):
        def measure():
            frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
            ours = [f.f_locals for f in frames if "cdc.verify." in f.f_globals["__name__"]]
            sizes[count] = held_bytes(*ours, without=others)

        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            for count in (200, 1_800):
                rows = ", ".join(["('someone', 'some@where')"] * count)
                connection.execute(f"INSERT INTO users (name, mail) VALUES {rows}")
                await cdc.verify("orders")
                # At the last checkpoint, all rows of feed and table are stored.
                report = await cdc.verify("users", on_progress=at_step("waiting", measure))
                assert report.verdict == "equal"
        assert 0 < sizes[1_800] < sizes[200] + 1_800 * UNIT_BYTES / 2, "no reference for each row"

    run(tmp_path, work)


def test_wrong_arguments_are_refused(tmp_path, shop):
    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            with pytest.raises(Misuse, match="names no database"):
                await cdc.verify(mirrors=7)
            with pytest.raises(SourceError, match="There is no mirror"):
                await cdc.verify(mirrors=SQLiteTarget(tmp_path / "nothing.db"))
            with pytest.raises(Misuse, match="did you mean repair"):
                await cdc.verify(repairs=True)

    run(tmp_path, work)
    with pytest.raises(ConfigError, match="rows_per_second"):
        VerifyConfig(rows_per_second=0)


def test_chunks_keep_to_the_rate(monkeypatch):
    pauses = []

    async def pause(seconds):
        pauses.append(seconds)

    async def work():
        worker = probe.InspectorThread("test", lambda _: None)
        chunks = ([0] * 100 for _ in range(3))
        assert len([chunk async for chunk in worker.paced(chunks, 1)]) == 3
        await worker.aclose()

    monkeypatch.setattr(probe.asyncio, "sleep", pause)
    asyncio.run(work())
    assert [100 - WAIT_MAX_S < seconds <= 100 for seconds in pauses] == [True] * 3


def test_rows_that_a_mirror_has_of_a_table_with_the_same_name_are_not_extra(tmp_path, shop):
    async def work(engine):
        copy = tmp_path / "copy.db"
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(copy)) as mirror,
        ):
            assert (await cdc.verify(mirrors=mirror)).verdict == "equal"
            with closing(sqlite3.connect(copy, isolation_level=None)) as target:
                # This is what a mirror writes for the table `orders` of another schema.
                target.execute("CREATE TABLE orders (id PRIMARY KEY, user, amount)")
                target.execute("INSERT INTO orders VALUES (1, 1, 1)")
                owner = schema_number(ChangeSource("shop", "billing", "orders", "mysql"))
                target.execute(
                    "INSERT INTO aegis_cdc_offsets VALUES ('shop/orders', ?, ?)",
                    (OWNER_PARTITION, owner),
                )
                assert (await cdc.verify(mirrors=mirror, repair=True)).verdict == "equal"
                assert target.execute("SELECT * FROM orders").fetchall() == [(1, 1, 1)]

    run(tmp_path, work)


def test_names_with_brackets_mean_their_tables(tmp_path, shop, connection):
    for name in ("kept[1]", "secret[1]"):
        connection.execute(f'CREATE TABLE "{name}" AS SELECT 1 AS id')

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource(shop, exclude="secret[1]")) as cdc:
            tables = [table.table for table in (await cdc.verify()).tables]
            assert tables == ["kept[1]", "orders", "users"]
            assert [table.rows for table in (await cdc.verify("kept[1]")).tables] == [1]

    run(tmp_path, work)


def test_a_table_that_a_mirror_has_ceased_to_copy_is_not_waited_for(tmp_path, shop, connection):
    async def work(engine):
        copy = tmp_path / "copy.db"
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            async with cdc.apply_to(SQLiteTarget(copy)) as mirror:
                assert (await cdc.verify(mirrors=mirror)).verdict == "equal"
            connection.execute("INSERT INTO orders VALUES (1, 1, 1)")
            async with cdc.apply_to(SQLiteTarget(copy), "users") as mirror:
                report = await cdc.verify(mirrors=mirror)
        assert report.verdict == "equal"
        assert [table.table for table in report.tables if table.copy != "feed"] == ["users"]

    run(tmp_path, work)
