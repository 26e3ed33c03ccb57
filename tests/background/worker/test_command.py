"""`aegis worker` with real processes and signals."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
from contextlib import contextmanager

import psutil
import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.sync import StreamingEngine
from tests.background.worker.processes import WORKER, program
from tests.cli.test_real_cluster import runs
from tests.cluster_directory import Directory
from tests.examples.test_recipes import answers, ask
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

APP = """
import logging, multiprocessing, os, re, signal, subprocess
from aegis_cluster import Worker

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

def work(job):
    say("began", job.payload, "try", job.delivery_count)
    if job.payload == "exit":
        os._exit(3)
    logging.info("works\\x1b on %s", job.payload)
    if job.payload == "freeze":
        re.fullmatch("(a+)+", "a" * 99 + "!")
    if job.payload == "system":
        os.system("sleep 1000")
    if job.payload == "hang":
        with subprocess.Popen(["sleep", "1000"]) as other:
            say("waits for", other.pid)
    if job.payload == "gate":
        with subprocess.Popen(["sh", "-c", "until [ -e open ]; do sleep 0.05; done"]) as other:
            say("waits for", other.pid)
        assert other.returncode == 0
    if job.payload == "programs":
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            with subprocess.Popen(["sleep", "1000"]) as other:
                other.send_signal(number)
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.map(abs, [1])
    say("done", job.payload)

async def blocking(job):
    work(job)

TOPIC = os.environ["TOPIC"]
rules = {"max_deliveries": 2, "dead_letter": f"{TOPIC}.dead", "retry_delay": 0}
jobs = Worker(TOPIC, "workers", work, **rules)
hasty = Worker(TOPIC, "workers", work, time_limit="1s", **rules)
hasty_loop = Worker(TOPIC, "workers", blocking, time_limit="1s", ack_timeout="1h", **rules)
patient = Worker(TOPIC, "workers", work, time_limit="8s", ack_timeout="6s", **rules)
stubborn = Worker(TOPIC, "workers", work, max_deliveries=None)
nowhere = Worker("missing", "workers", work)
number = 7

def of_blocking_engine(engine):
    with engine.persistent_subscription(TOPIC, "workers") as queue:
        queue.run(work)

async def fails(engine):
    raise KeyError("no such setting")
"""


@pytest.fixture(scope="module")
def cluster(module_path):
    directory = Directory(module_path, free_base_port())
    directory.run("cluster", "up", "--nodes", "1", "--base-port", str(directory.base_port))
    yield directory
    directory.run("cluster", "down")


class WorkerProject:
    """A topic of its own for one test, and a directory with the program."""

    def __init__(self, engine, bootstrap, directory):
        self.engine, self.directory, self.topic = engine, directory, directory.name
        self._variables = {"AEGIS_BOOTSTRAP": bootstrap, "TOPIC": self.topic}
        engine.create_topic(self.topic)
        self.queue = engine.persistent_subscription(self.topic, "workers")
        (directory / "app.py").write_text(APP, encoding="utf-8")

    @contextmanager
    def worker(self, *arguments, jobs=()):
        self.engine.publish_many(self.topic, jobs)
        with program(self.directory, *WORKER, *arguments, **self._variables) as running:
            yield running

    def lag(self):
        return sum(self.queue.lag().values())

    def letter(self):
        wait_until(lambda: bool(self.queue.dead_letters()), "for a dead letter")
        (letter,) = self.queue.dead_letters()
        return letter


@pytest.fixture
def shop(cluster, tmp_path):
    bootstrap = bootstrap_of(cluster.nodes())
    with StreamingEngine.connect(bootstrap) as engine:
        yield WorkerProject(engine, bootstrap, tmp_path)


@pytest.mark.parametrize(
    ("target", "kill", "number"),
    [
        ("jobs", os.kill, signal.SIGTERM),
        ("of_blocking_engine", os.kill, signal.SIGTERM),
        ("jobs", os.killpg, signal.SIGINT),  # as a terminal does
    ],
)
def test_a_signal_finishes_what_has_begun_and_begins_nothing(shop, target, kill, number):
    with shop.worker(f"app:{target}", jobs=["gate", "other"]) as worker:
        worker.until_it_says("waits for")
        (child,) = worker.children()
        kill(worker.process.pid, number)
        worker.until_it_says("is finishing its running tasks")
        wait_until(lambda: not runs(child) or shop.queue.describe().held == 1, "for the release")
        (shop.directory / "open").touch()
        assert worker.code() == 0
    assert "done gate" in worker.said
    assert "other" not in worker.said
    assert "Traceback" not in worker.said
    assert shop.lag() == 1


def test_processes_share_the_jobs_and_a_second_signal_ends_them(shop):
    with shop.worker("app:jobs", "--processes=2", jobs=["gate", "gate"]) as worker:
        worker.until_it_says("began gate try 1", times=2)
        children = worker.children()
        worker.process.terminate()
        worker.until_it_says("a second signal ends them")
        worker.process.terminate()
        worker.code()
        assert (len(children), any(map(runs, children))) == (2, False)
    assert shop.lag() == 2


def test_processes_are_replaced_after_their_jobs_and_the_log_names_both(shop):
    with shop.worker("app:jobs", "--max-jobs=2", jobs=["a", "b", "c"]) as worker:
        worker.until_it_says("works", times=3)
    line = rf"^\d{{4}}-\S+ INFO \[(\d+) {shop.topic}/0/(\d)\] root: works\\"
    pids = {offset: pid for pid, offset in re.findall(line, worker.said, re.MULTILINE)}
    assert pids["0"] == pids["1"] != pids["2"]


@pytest.mark.release
@pytest.mark.parametrize("job", ["freeze", "system"])
def test_an_attempt_keeps_its_lock_until_the_parent_has_ended_it(shop, job):
    with shop.worker("app:patient", "--processes=2", jobs=[job]) as worker:
        worker.until_it_says(f"began {job} try 2")
        assert "Attempt 1 of the task" in worker.said.partition(f"began {job} try 2")[0]
        letter = shop.letter()
    assert (letter.error[:17], letter.delivery_count) == ("TimeLimitExceeded", 2)


def test_a_job_that_ends_its_process_becomes_a_dead_letter_alone(shop):
    with shop.worker("app:jobs", jobs=["exit", "programs"]) as worker:
        worker.until_it_says("done programs")
        letter = shop.letter()
        worker.until_it_says("ended with code 3; another one starts", times=2)
    assert (letter.message.payload, letter.delivery_count) == ("exit", 2)
    assert letter.error


def test_a_queue_whose_process_keeps_crashing_has_failed(shop, cluster):
    errors = []

    def has_failed():
        found = json.loads(cluster.run("consumer", "list", "--json"))
        (queue,) = (process for process in found if process["name"] == f"{shop.topic}/workers")
        errors.append(queue["last_error"])
        return queue["state"] == "failed"

    with shop.worker("app:stubborn", jobs=["exit"]) as worker:
        worker.until_it_says("ended with code 3; another one starts")
        wait_until(has_failed, "for the report")
    reported = rf"Its process ended with code 3, while it ran {shop.topic}/\d+/0\."
    assert re.fullmatch(reported, errors[-1]["text"])


@pytest.mark.parametrize("target", ["hasty", "hasty_loop"])
def test_the_program_of_a_handler_ends_at_its_time_limit(shop, target):
    with shop.worker(f"app:{target}", jobs=["hang"]) as worker:
        worker.until_it_says("waits for")
        first = psutil.Process(int(re.search(r"waits for (\d+)", worker.said)[1]))
        worker.until_it_says("began hang try 2")
        wait_until(lambda: not runs(first), "for the end of the handler's program")
    assert "time_limit" in worker.said


@pytest.mark.parametrize(
    ("target", "code", "says"),
    [
        (":jobs", 2, 'is not like "app:jobs"'),
        ("shop:jobs", 2, "there is no module shop"),
        ("app:mails", 2, "app has no mails"),
        ("app:number", 2, "gives 7, not a Worker"),
        ("aegis_cluster.event:Projection", 2, "a function that returns its ProjectionRunner"),
        ("app:fails", 1, "KeyError: 'no such setting'"),
        ("app:nowhere", 1, "missing"),
    ],
)
def test_a_program_that_cannot_start_fails_the_command_once(shop, target, code, says):
    with shop.worker(target, "--processes=3") as worker:
        assert worker.code() == code
    assert " ".join(worker.said.split()).count(says) == 1
    assert "Traceback" not in worker.said


def test_the_probe_has_the_reason_and_the_worker_survives_an_outage(shop, cluster):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]

    def probe():
        with ask(port, "GET", "/") as answer:
            return answer.status, " ".join(json.load(answer)["reasons"])

    with shop.worker("app:jobs", f"--health={port}") as worker:
        wait_until(lambda: answers(port) and probe() == (200, ""), "for health")
        with shop.worker("app:jobs", f"--health={port}") as second:
            assert (second.code(), f"127.0.0.1:{port}" in second.said) == (1, True)
        (child,) = worker.children()
        cluster.run("cluster", "down")
        wait_until(lambda: probe()[0] == 503, "for the outage")
        assert f"Process {child.pid}: " in probe()[1]
        cluster.run("cluster", "up")
        wait_until(lambda: probe() == (200, ""), "for health")
        shop.engine.publish(shop.topic, "after")
        worker.until_it_says("done after")
        assert worker.children() == [child]
