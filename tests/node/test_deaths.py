"""What a real node does and says when one of its processes dies or stands still."""

from __future__ import annotations

import json
import re
import signal
from urllib.error import URLError

import pytest

from aegis_cluster.host.process_tree import runs
from aegis_cluster.node.log import LOG_NAME
from aegis_cluster.node.run import CUT_SHORT
from tests.gateway_nodes import gateway_nodes
from tests.http.test_real_nodes import HTTP, get
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

MODULES = {"shard-0": "node.shard_main", "view": "node.view_host", "http": "http"}


@pytest.fixture(scope="module")
def node(module_path):
    with gateway_nodes(module_path, HTTP, nodes=1) as running:
        yield running


def log_of(node):
    return (node.nodes()[0].config.data / LOG_NAME).read_text()


def process_of(node, name):
    module = f"aegis_cluster.{MODULES[name]}"
    return next(child for child in node.processes("node-1") if module in child.cmdline())


def answer(node, path):
    try:
        return get(f"http://{node.addresses[0]}{path}")
    except URLError, ConnectionError:  # its gateway was killed
        return 0, ""


def is_whole(node):
    if answer(node, "/ready")[0] != 200:
        return False
    status = json.loads(node.run("cluster", "status", "--json"))
    return status["view"]["state"] == "up" and status["nodes"][0]["alive"]


@pytest.mark.parametrize(
    ("name", "number"),
    [
        ("view", signal.SIGABRT),
        pytest.param("view", signal.SIGKILL, marks=pytest.mark.release),
        pytest.param("http", signal.SIGSEGV, marks=pytest.mark.release),
        pytest.param("shard-0", signal.SIGABRT, marks=pytest.mark.release),
    ],
)
def test_a_process_that_dies_is_started_again_alone_and_leaves_its_reason(node, name, number):
    wait_until(lambda: is_whole(node), "the node is whole")
    victim, before = process_of(node, name), len(log_of(node))
    others = set(node.processes("node-1")) - {victim}
    victim.send_signal(number)
    wait_until(lambda: f"signal {number} ({number.name}" in log_of(node)[before:], "it is logged")
    if number != signal.SIGKILL:
        assert re.search(
            rf"{name}: Fatal Python error(.*\n)+.*{name}: +File", log_of(node)[before:]
        )
    wait_until(lambda: is_whole(node), "the node is whole again")
    assert all(map(runs, others))


def test_a_stuck_shard_is_reported_until_it_works_again(node):
    wait_until(lambda: is_whole(node), "the node is whole")
    shard, before = process_of(node, "shard-0"), len(log_of(node))
    shard.suspend()
    try:
        wait_until(lambda: "shard 0 is stuck" in log_of(node)[before:], "it is logged")
        for path in ("/health", "/ready"):
            wait_until(lambda p=path: "Shard 0 of this node is stuck" in answer(node, p)[1], path)
            assert answer(node, path)[0] == 503
        stuck = re.compile(r'^aegis_shard_stuck_seconds{shard="0"} [1-9]', re.MULTILINE)
        wait_until(lambda: stuck.search(answer(node, "/metrics/node")[1]), "it is measured")
        health = ("node", "health", "--config", "nodes/node-1.toml", "--timeout", "1s")
        assert "shard 0 is stuck" in node.run(*health, code=1)
    finally:
        shard.resume()
    wait_until(lambda: "shard 0 works again" in log_of(node)[before:], "its end is logged")
    wait_until(lambda: answer(node, "/health")[0] == 200, "the node is healthy")
    assert runs(shard)


def test_a_supervisor_that_dies_leaves_its_reason_and_the_next_one_says_so(node):
    supervisor, *children = node.processes("node-1")
    assert CUT_SHORT not in log_of(node)
    before = len(log_of(node))
    supervisor.send_signal(signal.SIGABRT)
    wait_until(lambda: not any(map(runs, (supervisor, *children))), "all have ended")
    assert re.search(r"Fatal Python error: Aborted(.*\n)+.*supervisor.py", log_of(node)[before:])
    node.run("cluster", "up")
    node.run("cluster", "restart", "node-1")
    assert log_of(node).count(CUT_SHORT) == 1
