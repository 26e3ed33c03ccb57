"""Celery's own workers and commands, on a directory and on three nodes."""

from __future__ import annotations

import shlex
import subprocess
import sys
from contextlib import ExitStack, suppress

import psutil
import pytest
from celery import chord, exceptions, group
from kombu import Connection

from aegis_cluster.integrations.celery import Transport
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.sync.lazy_engine import disconnect_all
from tests.cluster_directory import ENVIRONMENT, ROOT, Directory
from tests.integrations.celery.shop import add, app, gated, stubborn, text, total
from tests.pages.blocks import blocks
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

CELERY = [sys.executable, "-m", "celery", "--app", "tests.integrations.celery.shop"]


def kill(*processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def kill_with_children(worker):
    if worker.poll() is None:
        kill(worker, *worker.children(recursive=True))
    worker.wait()


class CeleryProject:
    def __init__(self, path, stack, monkeypatch):
        self.path, self.stack, self.monkeypatch = path, stack, monkeypatch
        self.variables = ENVIRONMENT | {"C_FORCE_ROOT": "1"}
        monkeypatch.chdir(path)
        stack.callback(disconnect_all)

    def set(self, **variables):
        self.variables |= variables
        for name, value in variables.items():
            self.monkeypatch.setenv(name, value)

    def start_cluster(self, *, has_keys):
        cluster = Directory(self.path, free_base_port())
        self.stack.callback(cluster.run, "cluster", "down")
        self.stack.callback(disconnect_all)
        cluster.run("cluster", "up", f"--base-port={cluster.base_port}", *["--secure"] * has_keys)
        if has_keys:
            keys = self.path / "nodes/keys"
            cluster.run("keys", "new", "shop", "--out", str(keys))
            (keys / "shop.pub").rename(keys / "clients/shop.pub")
            page = blocks((ROOT / "docs/guides/celery.md").read_text("utf-8"))
            acls = next(block.text for block in page if "acl add" in block.text)
            for command in "aegis acl add --user client --admin", acls, "aegis acl enable":
                cluster.run(*shlex.split(command)[1:])
            self.set(AEGIS_STREAMING__SECURITY__KEY=str(keys / "shop.key"))
        nodes = (f"tcp://127.0.0.1:{cluster.base_port + 100 * n + 1}" for n in (1, 2, 3))
        self.set(AEGIS_BOOTSTRAP=",".join(nodes))
        return cluster

    def worker(self, *options):
        command = [*CELERY, "worker", "--concurrency=2", *options]
        worker = psutil.Popen(command, env=self.variables, stdin=subprocess.DEVNULL)
        self.stack.callback(kill_with_children, worker)
        return worker

    def starts(self, gate):
        return [file.name.split(".")[1:] for file in self.path.glob(f"{gate}.*")]


@pytest.fixture
def shop(tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield CeleryProject(tmp_path, stack, monkeypatch)


def test_an_application_on_a_directory(shop):
    shop.set(AEGIS_BOOTSTRAP=str(shop.path / "data"))
    early = add.delay(1, 2)
    with pytest.raises(exceptions.TimeoutError):
        early.get(timeout=0.01)
    worker = shop.worker("--task-events")
    assert early.get(WAIT_MAX_S) == 3
    assert app.AsyncResult(early.id).get(timeout=0.000_001) == 3
    app.backend.mark_as_revoked(early.id)
    assert app.backend.get_task_meta(early.id, cache=False)["status"] == "SUCCESS"
    early.forget()
    assert early.state == "PENDING"

    assert (add.s(1, 2) | add.s(3)).apply_async(countdown=0.1).get(WAIT_MAX_S) == 6
    assert group(add.s(n, n) for n in range(4))().get(WAIT_MAX_S) == [0, 2, 4, 6]
    assert chord((add.s(n, n) for n in range(9)), total.s())().get(WAIT_MAX_S) == 72
    failing = chord([add.s(1, 1), stubborn.s()], total.s())()
    with pytest.raises(KeyError):
        failing.get(WAIT_MAX_S)
    with pytest.raises(exceptions.ChordError, match="KeyError"):
        app.AsyncResult(failing.id).get(WAIT_MAX_S)
    assert len(text.delay(5_000_000).get(WAIT_MAX_S)) == 5_000_000

    seen = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": seen.append})
        for _ in receiver.itercapture(timeout=WAIT_MAX_S):
            if seen and seen[-1]["type"] == "task-succeeded":
                break
            if len(seen) == 1:
                add.delay(5, 5)
    inspect = app.control.inspect(timeout=WAIT_MAX_S, limit=1)
    assert [list(map(str, inspect.ping().values()))] == [["{'ok': 'pong'}"]]

    running = gated.delay("gate", 0)
    wait_until(lambda: shop.starts("gate"), "the task runs")
    assert [task["id"] for tasks in inspect.active().values() for task in tasks] == [running.id]
    worker.terminate()
    (shop.path / "gate").touch()
    assert worker.wait(WAIT_MAX_S) == 0
    assert running.state == "SUCCESS"
    assert app.control.purge() == 0


def test_kombu_alone(shop):
    shop.set(AEGIS_BOOTSTRAP=str(shop.path / "data"))
    with (
        Connection("aegis://", transport=Transport) as connection,
        connection.SimpleQueue("plain") as queue,
    ):
        for number in range(3):
            queue.put({"number": number}, compression="zlib")
        first = queue.get(timeout=WAIT_MAX_S)
        assert (first.payload, first.delivery_info["redelivered"]) == ({"number": 0}, False)
        second = queue.get(timeout=WAIT_MAX_S)
        second.ack()
    with Connection("aegis://") as connection, connection.SimpleQueue("plain") as queue:
        left = [queue.get(timeout=WAIT_MAX_S) for _ in range(2)]
        again = {
            message.payload["number"]: message.delivery_info["redelivered"] for message in left
        }
        assert (sorted(again), again[0]) == ([0, 2], True)


@pytest.mark.sampled
@pytest.mark.parametrize(("rounds", "has_keys"), [(1, False), (1, True), (3, True)])
def test_no_task_is_lost_when_workers_and_a_node_are_killed(shop, rounds, has_keys):
    cluster = shop.start_cluster(has_keys=has_keys)
    worker = shop.worker("--without-mingle")
    for turn in range(rounds):
        gate = f"gate{turn}"
        result = chord([gated.s(gate, number) for number in range(20)], total.s())()
        later = add.apply_async((turn, 1), countdown=2)

        def until_started(count, gate=gate):
            wait_until(lambda: len(shop.starts(gate)) >= count, f"{count} tasks have started")

        until_started(2)
        kill(psutil.Process(int(shop.starts(gate)[0][1])))
        until_started(3)
        kill_with_children(worker)
        worker = shop.worker("--without-mingle")
        until_started(5)
        kill(*cluster.processes(coordinator()))
        (shop.path / gate).touch()
        assert result.get(2 * WAIT_MAX_S) == sum(range(20))
        assert later.get(WAIT_MAX_S) == turn + 1
        if turn + 1 < rounds:
            cluster.run("cluster", "up")


def coordinator():
    with StreamingEngine.connect() as engine:
        return engine.persistent_subscription("celery.celery", "celery").describe().coordinator
