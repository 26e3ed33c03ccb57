"""Creates captured SQLite files as a program for release 0.1.0 leaves them; `test_capture.py`
continues with them.

    python -m tests.released.capture FOLDER

Run it with the code of a release. It uses only public names of 0.1.0. The name of each file says in
which state its capture is. In all of them the application has written more rows while no connector
was running, so only the triggers have recorded them.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
from pathlib import Path

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.cdc import CDCEngine, SQLiteSource, SQLiteTarget

TABLES = """
CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE, x);
CREATE TABLE pairs (a TEXT COLLATE NOCASE, b REAL, x, PRIMARY KEY (a, b)) WITHOUT ROWID;
CREATE TABLE notes (x, y);
CREATE TABLE "odd "" name" ("a b" PRIMARY KEY, rowid, "select" AS ("a b" || 1) STORED);
CREATE TABLE stamped (id INTEGER PRIMARY KEY, name, n);
CREATE TABLE audits (n);
CREATE TRIGGER first AFTER UPDATE OF name ON stamped BEGIN
    UPDATE stamped SET n = n + 1 WHERE id = NEW.id; END;
"""
WRITES = """
INSERT INTO users (name, x) VALUES ('Ann ' || abs(random()), 1.5), ('Bob ' || abs(random()), x'00');
INSERT OR REPLACE INTO users VALUES (1, (SELECT name FROM users ORDER BY id DESC LIMIT 1), 'new');
INSERT OR IGNORE INTO users SELECT 1000, name, 'ignored' FROM users;
INSERT INTO pairs VALUES ('k', 1, 1) ON CONFLICT DO UPDATE SET x = x + 1;
INSERT OR REPLACE INTO pairs VALUES ('K', 1.0, 'replaced');
UPDATE OR REPLACE pairs SET b = b + 1;
INSERT INTO notes VALUES (1, NULL), (1, NULL), (2, 'two');
DELETE FROM notes WHERE rowid = (SELECT min(rowid) FROM notes);
INSERT INTO "odd "" name" ("a b", rowid) VALUES (abs(random()), 7);
INSERT INTO stamped (name, n) VALUES ('Cy', 0);
UPDATE stamped SET name = 'Cyd';
BEGIN; DELETE FROM users; ROLLBACK;
"""
LATE = """
CREATE TRIGGER late AFTER INSERT ON users BEGIN INSERT INTO users_audit VALUES (NEW.id); END;
CREATE TRIGGER again AFTER UPDATE OF name ON stamped BEGIN
    UPDATE stamped SET n = n + 10 WHERE id = NEW.id; END;
"""
"""Triggers that are newer than the capture; the second one changes rows that were just written."""


def write(path: Path, sql: str) -> None:
    """Execute statements as the application does."""
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript(sql)
    connection.close()


async def capture(engine: StreamingEngine, path: Path, partitions: int = 1, late: str = "") -> None:
    """Run a connector and a mirror, and write before, during and after that."""
    write(path, TABLES + "CREATE TABLE users_audit (n);" + WRITES)
    topic = TopicConfig(partitions=partitions)
    async with CDCEngine(engine, SQLiteSource(str(path)), topic=topic) as cdc:
        write(path, late + WRITES)
        async with cdc.apply_to(SQLiteTarget(str(path.with_suffix(".copy")))) as mirror:
            await mirror.caught_up()
    write(path, WRITES)


async def die_half_way(engine: StreamingEngine, path: Path) -> None:
    """End the process while the first snapshot is being read."""
    write(path, "CREATE TABLE many (id INTEGER PRIMARY KEY, x); CREATE TABLE more (x);")
    rows = ", ".join(f"({n}, 'first')" for n in range(6_000))
    write(path, f"INSERT INTO many VALUES {rows}; INSERT INTO more SELECT id FROM many;")
    # Entering would wait for the end of so short a snapshot.
    capture = CDCEngine(engine, SQLiteSource(str(path)), topic=TopicConfig(partitions=2))
    starting = asyncio.ensure_future(capture.__aenter__())
    while path.stem not in await engine.list_topics() and not starting.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    async with engine.subscribe(path.stem, SubscribeConfig(start=Offset.EARLIEST)) as feed:
        found = []
        while len(found) < 10:
            found += await feed.poll(10, timeout=10)
        write(path, "UPDATE many SET x = 2 WHERE id % 9 = 0; DELETE FROM more WHERE x % 3 = 0")
        os._exit(0)


async def store(folder: Path) -> None:
    (folder / "aegis.toml").write_text("[streaming.cdc]\nbuffer_size = 20\n")  # 5 rows at a time
    os.chdir(folder)
    async with StreamingEngine.open(folder / "engine") as engine:
        await capture(engine, folder / "quiet.db")
        await capture(engine, folder / "spread.db", partitions=3)
        await capture(engine, folder / "late.db", late=LATE)
        await die_half_way(engine, folder / "broken.db")


if __name__ == "__main__":
    asyncio.run(store(Path(sys.argv[1]).absolute()))
