"""The applications of the web guide take orders under the servers and options that it names."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.sync import StreamingEngine
from tests.pages.blocks import AEGIS, ROOT, blocks, environment, run, save
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

BLOCKS = list(blocks((ROOT / "docs/guides/web.md").read_text("utf-8")))
SERVERS = [block.text.strip() for block in BLOCKS if block.text.startswith(("uvicorn", "gunicorn"))]
RELOADING, ASYNC_WORKERS, FLASK, DJANGO = SERVERS

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    for block in BLOCKS:
        if block.language == "python":
            save(block, tmp_path)
    return tmp_path


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory, port = tmp_path_factory.mktemp("node"), free_base_port()
    run([str(AEGIS), "cluster", "up", "--nodes", "1", "--base-port", str(port)], directory)
    yield f"tcp://127.0.0.1:{port + 101}"
    run([str(AEGIS), "cluster", "down"], directory)


@contextmanager
def serving(command: str, directory: Path, **variables: str) -> Iterator[str]:
    """Run a server, and return its URL. The socket listens already, so requests wait for it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        number = listener.fileno()
        bind = f"--fd {number}" if command.startswith("uvicorn") else f"--bind fd://{number}"
        server = subprocess.Popen(
            [sys.executable, "-m", *shlex.split(f"{command} {bind}")],
            cwd=directory,
            env=environment() | {"HOME": str(directory)} | variables,
            pass_fds=[number],
            start_new_session=True,
        )
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/orders"
            server.terminate()
            assert server.wait(120) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()


def order(url: str, item: str) -> object:
    body, headers = json.dumps({"item": item}).encode(), {"Content-Type": "application/json"}
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(urllib.request.Request(url, body, headers), timeout=120) as response:
        return json.load(response)


def test_fastapi_needs_no_node_while_it_is_developed(programs: Path) -> None:
    with serving(RELOADING, programs) as url:
        assert order(url, "tea") == {"offset": 0}
    with StreamingEngine.open(programs / "shop-log") as engine:
        assert [message.payload for message in engine.history("orders", 9)] == [{"item": "tea"}]


@pytest.mark.parametrize("command", [ASYNC_WORKERS, FLASK, DJANGO])
def test_several_workers_store_each_order_once(command: str, programs: Path, node: str) -> None:
    items = [f"item-{number}" for number in range(8)]
    with StreamingEngine.connect(node) as engine:
        for topic in engine.list_topics():
            engine.delete_topic(topic)
        for topic in ("orders", "parcels"):
            engine.create_topic(topic)
        with serving(command, programs, AEGIS_BOOTSTRAP=node) as url, ThreadPoolExecutor() as pool:
            list(pool.map(lambda item: order(url, item), items))
            if command == ASYNC_WORKERS:
                with engine.subscribe("parcels", start="earliest") as parcels:
                    packed = set()
                    while len(packed) < len(items) and (more := parcels.poll(timeout=120)):
                        packed |= {message.payload for message in more}
                assert sorted(packed) == items
        assert sorted(message.payload["item"] for message in engine.history("orders", 99)) == items


@pytest.mark.release
def test_the_health_route_follows_a_worker_that_loses_its_topic(programs, node):
    def status(url):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            response = direct.open(url.replace("/orders", "/health"), timeout=120)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    with serving(RELOADING, programs, AEGIS_BOOTSTRAP=node) as url:
        wait_until(lambda: status(url) == 200, "the worker is healthy")
        with StreamingEngine.connect(node) as engine:
            engine.delete_topic("orders")
            wait_until(lambda: status(url) == 503, "the worker has stopped")
            engine.create_topic("orders")
        wait_until(lambda: status(url) == 200, "the worker has recovered")
