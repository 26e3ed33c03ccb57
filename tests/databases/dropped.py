"""Drops all packets between the writers and their servers, in namespaces of its own; needs root.

    python -m tests.databases.dropped

It prints after how many seconds each writer has noticed that, and fails unless all go on later.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from pathlib import Path

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import DatabaseSink
from aegis_cluster.testing.postgres_server import postgres
from chaos.outages.network import is_private, run_privately
from chaos.servers.mariadb_server import mariadb
from tests.databases.servers import pooler_for, sql, url_of
from tests.databases.writers import WRITERS, ByOwnConnection, Sink

TABLE = "CREATE TABLE items (n int PRIMARY KEY, v text)"
GATE = (
    "CREATE TABLE gate AS SELECT; CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS"
    " 'BEGIN WHILE NEW.n = 1 AND EXISTS (TABLE gate) LOOP PERFORM pg_sleep(0.2); END LOOP;"
    " RETURN NEW; END';"
    "CREATE TRIGGER wait BEFORE INSERT ON items FOR EACH ROW EXECUTE FUNCTION wait();"
    "ALTER TABLE items ENABLE ALWAYS TRIGGER wait"  # also for a mirror
)
"""The row 1 waits until `gate` is empty."""


class ByPyMySQL(Sink):
    def _sink(self, rows, server):
        rows.sink(DatabaseSink(server.connect, "REPLACE items VALUES (%s, %s)", lambda _, v: v))


def drop_packets(*ports):
    """They vanish at the receiver, so the sender gets no error."""
    rules = "".join(f"tcp {end} {port} drop\n" for port in ports for end in ("sport", "dport"))
    table = f"table ip faults {{ chain lossy {{ type filter hook input priority 0\n{rules}}}\n}}"
    subprocess.run(["nft", "-f", "-"], input=f"flush ruleset\n{table}\n", text=True, check=True)


def cases_for(server, pooler, other):
    """Return the class of each case's writer, its target, and a function that runs SQL there."""
    cases = {}
    for kind, make in (WRITERS | {"function": ByOwnConnection}).items():
        for how in "idle", "busy", "busy behind a pooler":
            name = f"shop_{len(cases)}"
            sql(server.dsn, f"CREATE DATABASE {name}")
            run = partial(sql, url_of(server, name))
            run(TABLE, GATE)
            host = pooler.directory if "pooler" in how else "127.0.0.1"
            cases[f"{kind}, {how}"] = make, f"postgresql://postgres:a@/{name}?host={host}", run
    other.run(TABLE)
    return cases | {"PyMySQL, busy": (ByPyMySQL, other, other.run)}


async def has(writer, run, count):
    async def is_there():
        return await asyncio.to_thread(run, "SELECT count(*) FROM items") == [(count,)]

    await writer.until(is_there)


async def play(directory, server, pooler, other):
    cases, writers = cases_for(server, pooler, other), {}
    async with AsyncExitStack() as stack:
        for number, (name, (make, target, run)) in enumerate(cases.items()):
            (home := directory / str(number)).mkdir()
            engine = await stack.enter_async_context(StreamingEngine.open(home / "data"))
            writers[name] = writer = make(engine, home)
            await writer.send([0])
            await stack.enter_async_context(writer.running(target))
            await has(writer, run, 1)
        busy = [name for name in cases if "busy" in name]

        async def all_are_in_a_statement():
            asleep = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
            locked = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'REPLACE%'"
            return len(sql(server.dsn, asleep) + other.run(locked)) == len(busy)

        async def seconds_of(writer):
            await writer.until(writer.is_waiting)
            return round(time.monotonic() - dropped_at, 1)

        with closing(other.connect()) as holder:
            holder.cursor().execute("LOCK TABLES items WRITE")
            for name in busy:
                await writers[name].send([1])
            await writer.until(all_are_in_a_statement)
            drop_packets(5432, other.port)
            dropped_at = time.monotonic()
            for make, _, run in cases.values():
                if make is not ByPyMySQL:
                    run("DELETE FROM gate")
            seconds = await asyncio.gather(*map(seconds_of, writers.values()))
            json.dump(dict(zip(writers, seconds, strict=True)), sys.stdout)
            drop_packets()
        for name, writer in writers.items():
            await writer.send([2] if name in busy else [1, 2])
        for name, writer in writers.items():
            await has(writer, cases[name][2], 3)


def main():
    os.environ["PATH"] += f"{os.pathsep}/usr/sbin"
    if not is_private():
        run_privately("tests.databases.dropped", [])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with ExitStack() as stack, asyncio.Runner() as runner:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(postgres(listen_addresses="127.0.0.1"))
        pooler = stack.enter_context(pooler_for(5432, {"postgres": "a"}))
        runner.get_loop().set_default_executor(ThreadPoolExecutor(40))  # each writer may block one
        runner.run(play(directory, server, pooler, stack.enter_context(mariadb())))


if __name__ == "__main__":
    main()
