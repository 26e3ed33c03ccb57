"""All parts of an application stay exact through takeovers, and through the way to a cluster."""

import sqlite3
from contextlib import ExitStack, closing

import pytest

from aegis_cluster.event import Event
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.sync import EventStore, StreamingEngine
from tests.background.worker.processes import program
from tests.cluster_directory import Directory
from tests.engine.test_shared_server import server_of
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.release, pytest.mark.timeout(900)]


def sql(file, statement, *values):
    with closing(sqlite3.connect(file, timeout=60)) as db, db:
        return [row[0] for row in db.execute(statement, values)]


def place(address, numbers):
    with StreamingEngine.connect(address) as engine:
        for n in numbers:
            EventStore(engine).append(f"order-{n}", [Event("Placed", n)])
            sql("shop.db", "INSERT INTO outbox VALUES (?, 'order', 'ann', 'Placed', ?)", n, str(n))


def check(address, count):
    def stored(topic):
        return [message.payload for message in engine.history(topic, 10_000)]

    def projected():
        return sql("views.db", "SELECT n FROM numbers ORDER BY n")

    numbers = list(range(count))
    with StreamingEngine.connect(address) as engine:
        ticks = len(stored("ticks"))
        wait_until(lambda: {*stored("packed")} == {*numbers}, "for the worker")
        wait_until(lambda: stored("sums")[-1:] == [{"sum": sum(numbers)}], "for the processor")
        wait_until(lambda: projected() == numbers, "for the projection")
        wait_until(lambda: len(stored("ticks")) > ticks, "for the schedule")
        assert list(map(int, stored("orders"))) == numbers


def test_takeovers_and_an_interrupted_way_to_three_nodes_with_keys(tmp_path, monkeypatch):
    def start(address, count):
        module = "tests.engine.shared_application"
        new = [program(tmp_path, module, AEGIS_BOOTSTRAP=address) for _ in range(count)]
        for process in list(map(processes.enter_context, new)):
            process.until_it_says("runs")
            running[process.process.pid] = process

    monkeypatch.chdir(tmp_path)
    cluster, running = Directory(tmp_path, free_base_port()), {}
    columns = "id INTEGER PRIMARY KEY, aggregatetype, aggregateid, type, payload"
    sql("shop.db", f"CREATE TABLE outbox ({columns})")
    with ExitStack() as processes:
        start("./data", 3)
        for count in (10, 20):
            place("./data", range(count - 10, count))
            # This process may have been the server, which it has just left to another.
            wait_until(lambda: server_of(tmp_path / "data") in running, "a program serves")
            running.pop(server_of(tmp_path / "data")).process.kill()
            cluster.run("backup", "create", "saved", "--bootstrap=./data")
            check("./data", count)
        cluster.run("backup", "verify", "saved")
        place("./data", range(20, 30))
    up = "cluster", "up", "--from=data", "--secure", f"--base-port={cluster.base_port}"
    with ExitStack() as processes:
        processes.callback(cluster.run, "cluster", "down")
        for step in (b"starting node-2", b"replicating"):
            with cluster.start(*up) as command:
                assert any(step in line for line in command.stderr)
                command.kill()
            cluster.run("cluster", "kill", "node-1")
        cluster.run(*up)
        cluster.run("cluster", "kill", "node-1")
        start(nodes := bootstrap_of(cluster.nodes()), 1)
        place(nodes, range(30, 40))
        check(nodes, 40)
