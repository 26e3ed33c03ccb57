"""The shop keeps its promise on a directory and on a cluster, while processes are killed."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections import Counter
from contextlib import contextmanager

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.sync import EventStore, StreamingEngine
from tests.background.worker.processes import WORKER, program
from tests.cluster_directory import ROOT, Directory
from tests.examples.test_recipes import ask, run
from tests.waiting import wait_until

SHOP = ROOT / "examples" / "shop.py"
CART = '{"email": "ann@example.org", "total": "9.90"}'
JSON = {"Content-Type": "application/json"}


def test_the_shop_has_fewer_than_80_lines():
    assert len(SHOP.read_text(encoding="utf-8").splitlines()) < 80


@pytest.mark.processes
def test_its_own_tests_pass(tmp_path):
    options = ["-q", "-c", os.devnull, "--rootdir", str(tmp_path), "-p", "no:cacheprovider"]
    tests = str(SHOP.with_name("test_shop.py"))
    assert "1 passed" in run([sys.executable, "-m", "pytest", *options, tests], tmp_path)


@contextmanager
def web_and_worker(path, port, **settings):
    with (
        program(path, "uvicorn", "shop:app", f"--port={port}", "--workers=2", **settings) as web,
        program(path, *WORKER, "shop:jobs", **settings) as worker,
    ):
        web.until_it_says("Application startup complete", 2)
        yield worker
        for process in (web, worker):
            process.process.terminate()
            process.code()
        assert "Traceback" not in web.said


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_shop_runs_on_a_directory_and_then_on_three_nodes(tmp_path):
    cluster = Directory(tmp_path, free_base_port())
    port = cluster.base_port + 50
    up = "cluster", "up", "--from=./data", f"--base-port={cluster.base_port}"
    ui = "aegis_cluster.cli", "ui", "--no-browser", "--port=0", "--bootstrap=./data"
    shutil.copy(SHOP, tmp_path)

    def put(path):
        with ask(port, "PUT", f"/orders/{path}", body=CART, headers=JSON) as answer:
            return answer.status

    def page(name):
        at, secret = re.search(r":(\d+)/ui/#secret=(\S+)", dashboard.said).groups()
        with ask(int(at), "GET", f"/ui/api/{name}?secret={secret}") as answer:
            assert answer.status == 200
            return answer.read().decode()

    with program(tmp_path, *ui) as server:
        server.until_it_says("is served")
        with (
            program(tmp_path, *ui) as dashboard,
            web_and_worker(tmp_path, port, AEGIS_BOOTSTRAP="./data") as worker,
        ):
            dashboard.until_it_says("is served")
            assert [put(1), put("1/payment")] == [200, 200]
            server.process.kill()
            assert put(2) == 200
            worker.until_it_says("thanks for", 2)
            wait_until(lambda: "senders" in page("queues"), "for the queue in the dashboard")
            assert all(map(page, ("cluster", "work", "topics", "groups", "later", "feeds")))
            assert "is in use by process" in cluster.run(*up, code=1)
    try:
        nodes = json.loads(cluster.run(*up, "--json"))["bootstrap"]
        assert nodes in cluster.run("topic", "list", "--bootstrap=./data", code=1)
        cluster.run("cluster", "kill", "node-1")
        with web_and_worker(tmp_path, port, AEGIS_BOOTSTRAP=nodes) as worker:
            assert [put("1/payment"), put(2), put("2/payment"), put(3)] == [409, 200, 200, 200]
            worker.until_it_says("thanks for order-3")
        assert worker.said.count("thanks for") == 1
        with StreamingEngine.connect(nodes) as engine:
            assert len(engine.list_delayed("mails")) == 3
    finally:
        cluster.run("cluster", "down")


@pytest.fixture
def cluster(tmp_path):
    directory = Directory(tmp_path, free_base_port())
    directory.up()
    yield directory
    directory.run("cluster", "down")


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_every_order_gets_its_mails_through_kill_9_of_a_worker_and_of_a_node(cluster):
    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    shutil.copy(SHOP, cluster.path)
    bootstrap = bootstrap_of(cluster.nodes())
    settings = {"AEGIS_BOOTSTRAP": bootstrap, "REMIND_AFTER": "2s"}
    orders = [f"order-{number}" for number in range(9)]

    def put(path, body=CART):
        with ask(port, "PUT", f"/orders/{path}", body=body, headers=JSON) as answer:
            return answer.status

    with (
        StreamingEngine.connect(bootstrap) as engine,
        program(cluster.path, "uvicorn", "shop:app", "--port=0", **settings) as web,
    ):
        web.until_it_says("(Press CTRL+C")
        port = int(re.search(r"127\.0\.0\.1:(\d+) \(Press", web.said)[1])
        assert put(0, '{"email": "ann@example.org", "total": "much"}') == 422
        assert [put(0), put("0/payment"), put("0/payment"), put(0)] == [200, 200, 409, 200]
        with program(cluster.path, *WORKER, "shop:jobs", "--processes=2", **settings) as worker:
            wait_until(lambda: len(worker.children()) == 2, "for both processes")
            assert [put(number) for number in range(1, 5)] == [200] * 4
            worker.until_it_says("has failed: ConnectionError")
            worker.children()[0].kill()
            queue = engine.persistent_subscription("mails", "senders")
            for process in cluster.processes(queue.describe().coordinator):
                process.kill()
            assert [put(number) for number in range(5, 9)] == [200] * 4
            worker.until_it_says("was killed by signal 9")
            wait_until(lambda: len(engine.history("mails", 100)) >= 18, "for the reminders")
            wait_until(lambda: not any(queue.lag().values()), "for all mails")
            worker.process.terminate()
            assert worker.code() == 0

        sent = re.findall(r"(\w+) for (order-\d) to ann@example.org, try (\d)", worker.said)
        thanked = {order: int(tries) for kind, order, tries in sent if kind == "thanks"}
        assert sorted(thanked) == orders
        assert min(thanked.values()) >= 3
        assert {order for kind, order, _ in sent if kind == "reminder"} == set(orders[1:])
        assert Counter(mail.key for mail in engine.history("mails", 100)) == Counter(orders * 2)
        assert queue.dead_letters() == []
        assert [len(EventStore(engine).load(order)) for order in orders] == [2] + [1] * 8
