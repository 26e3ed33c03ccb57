"""With one try for each job, graceful changes under a backlog fail no job, and run none twice."""

from __future__ import annotations

import signal
from collections import Counter
from contextlib import ExitStack

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.sync import StreamingEngine
from tests.background.worker.processes import WORKER, program
from tests.cluster_directory import Directory
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1_200)]

APP = """
import os, time
from aegis_cluster import Worker

RUNS = os.open("runs", os.O_WRONLY | os.O_APPEND)

def run(job):
    os.write(RUNS, f"{job.payload} {os.getpid()}\\n".encode())
    time.sleep(0 if os.path.exists("hurry") else 0.02)

jobs = Worker("jobs", "workers", run, concurrency=4, max_deliveries=1)
"""
BACKLOG = 2_000


class BackloggedWorker:
    """Keeps a backlog before `aegis worker`, and changes what serves it."""

    def __init__(self, path, bootstrap, stack):
        self.path, self.bootstrap, self.stack, self.sent = path, bootstrap, stack, 0
        (path / "app.py").write_text(APP)
        (path / "runs").touch()
        self.engine = self._connect()
        self.engine.create_topic("jobs", partitions=2)
        self.worker = self._start()

    def _connect(self):
        engine = StreamingEngine.connect(self.bootstrap, request_timeout=WAIT_MAX_S)
        return self.stack.enter_context(engine)

    def _start(self):
        words = *WORKER, "app:jobs", f"--bootstrap={self.bootstrap}"
        worker = self.stack.enter_context(program(self.path, *words))
        worker.until_it_says("is running")
        return worker

    def runs(self):
        return [line.split() for line in (self.path / "runs").read_text().split("\n")[:-1]]

    def work_for_a_while(self):
        done = len(self.runs())
        self.engine.publish_many("jobs", range(self.sent, done + BACKLOG))
        self.sent = done + BACKLOG
        wait_until(lambda: len(self.runs()) > done + 20, "for more jobs")

    def take_over(self):
        """The process that serves the directory ends, and comes back."""
        self.engine.close()
        done = len(self.runs())
        wait_until(lambda: len(self.runs()) > done + 20, "for the takeover")
        self.engine = self._connect()

    def restart(self):
        known = {pid for _, pid in self.runs()}
        self.worker.process.send_signal(signal.SIGHUP)
        wait_until(lambda: {pid for _, pid in self.runs()} > known, "for the successor")

    def deploy(self):
        """Another command starts, and the old one stops together with the application."""
        old, self.worker = self.worker, self._start()
        old.process.terminate()
        self.engine.close()
        assert old.code() == 0
        self.engine = self._connect()

    def check(self):
        (self.path / "hurry").touch()
        queue = self.engine.persistent_subscription("jobs", "workers")
        wait_until(lambda: not sum(queue.lag().values()), "for the backlog", 2 * WAIT_MAX_S)
        assert queue.parked() == []
        assert Counter(int(job) for job, _ in self.runs()) == Counter(range(self.sent))


@pytest.mark.sampled
@pytest.mark.parametrize("rounds", [1, 17])
def test_takeovers_restarts_and_deployments_on_a_directory(tmp_path, rounds):
    with ExitStack() as stack:
        shop = BackloggedWorker(tmp_path, str(tmp_path / "data"), stack)
        for change in (shop.take_over, shop.restart, shop.deploy) * rounds:
            shop.work_for_a_while()
            change()
        shop.check()


@pytest.mark.release
def test_restarts_of_a_cluster_and_deployments(tmp_path):
    cluster = Directory(tmp_path, free_base_port())
    cluster.run("cluster", "up", "--nodes", "3", "--base-port", str(cluster.base_port))
    with ExitStack() as stack:
        stack.callback(cluster.run, "cluster", "down")
        shop = BackloggedWorker(tmp_path, bootstrap_of(cluster.nodes()), stack)
        for node in cluster.nodes() * 2:
            shop.work_for_a_while()
            cluster.run("cluster", "restart", node.name)
            shop.work_for_a_while()
            shop.deploy()
        shop.check()
