"""The long-running commands have one runner: its probe, log, signals and restarts."""

from __future__ import annotations

import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager, suppress

import psutil
import pytest

from aegis_cluster.event import Event
from aegis_cluster.sync import EventStore, StreamingEngine
from tests.background.worker.processes import program
from tests.cluster_directory import ENVIRONMENT
from tests.examples.test_recipes import answers, ask
from tests.needs import needs
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

APP = """
import subprocess
from aegis_cluster import Worker
from aegis_cluster.event import Projection
from aegis_cluster.stream import StreamProcessor

def note(value):
    with open("notes", "a") as notes:
        notes.write(f"{VERSION}:{value} ")
    return value

class View(Projection):
    name = "view"
    def drop(self, db): note("dropped")
    def apply(self, event, db): note(event.data)

def orphan(job):
    subprocess.run(f"true & echo $! >> orphans", shell=True)

jobs = Worker("in", "workers", lambda job: note(job.payload), max_deliveries=1)
processor = StreamProcessor(None, "app", state_dir="state").source("in").map(note).sink("out")
orphans = Worker("in", "workers", orphan)
"""
BLOCKS_WHEN_DISMISSED = """
import threading
from aegis_cluster.cli.runner.reporter import Reporter

def block(reporter):
    print("It is dismissed.", flush=True)
    threading.Event().wait()

Reporter.stop = block
"""
WORDS = {
    "worker": "worker app:jobs",
    "stream": "stream run app:processor",
    "project": "event project app:View --file view.db --follow --rebuild",
    "cdc": "cdc run shop.toml",
}


class VersionedPrograms:
    """A directory with a program for each command, whose results show its version."""

    def __init__(self, kind, path, engine):
        self.kind, self.path, self.engine = kind, path, engine
        for topic in ("in", "out"):
            engine.create_topic(topic)
        self._sql("shop.db", "CREATE TABLE items (n INTEGER PRIMARY KEY)")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port = free.getsockname()[1]
        self.write(1)

    def write(self, version):
        """version: None for a program that cannot be loaded."""
        if self.kind == "cdc":
            text = (
                f'[cdc]\nsource = "sqlite:shop.db"\n[[cdc.mirror]]\ntarget = "sqlite:{version}.db"'
            )
            (self.path / "shop.toml").write_text(text if version else "[cdc")
        else:  # of another size, or Python might take its cached form
            text = f"VERSION = {version}{' ' * (version or 0)}\n{APP}"
            (self.path / "app.py").write_text(text if version else "def (")

    @contextmanager
    def running(self, *options):
        words = *WORDS[self.kind].split(), "--bootstrap=data", f"--health={self.port}", *options
        with program(self.path, "aegis_cluster.cli", *words) as running:
            yield running

    def probe(self):
        if not answers(self.port):
            return None
        with ask(self.port, "GET", "/") as answer:
            return answer.status

    def send(self, number):
        if self.kind == "cdc":
            self._sql("shop.db", f"INSERT INTO items VALUES ({number})")
        elif self.kind == "project":
            EventStore(self.engine).append("all", Event("Sent", number))
        else:
            self.engine.publish("in", number)

    def notes(self):
        notes = self.path / "notes"
        return notes.read_text().split() if notes.exists() else []

    def expect(self, version, number):
        """Send a number, and wait until this version has handled it."""

        def is_handled():
            if self.kind != "cdc":
                return f"{version}:{number}" in self.notes()
            with suppress(sqlite3.OperationalError):
                return self._sql(f"{version}.db", f"SELECT 1 FROM items WHERE n = {number}")

        self.send(number)
        wait_until(lambda: bool(is_handled()), f"version {version} has handled {number}")

    def _sql(self, file, statement):
        with closing(sqlite3.connect(self.path / file, timeout=WAIT_MAX_S)) as db, db:
            return db.execute(statement).fetchall()


@pytest.fixture
def site(kind, tmp_path):
    with StreamingEngine.open(tmp_path / "data", shared=True, request_timeout=WAIT_MAX_S) as engine:
        yield VersionedPrograms(kind, tmp_path, engine)


def until_replaced(site, running, times):
    running.until_it_says("has to restart", times)
    wait_until(lambda: len(running.children()) == 1 and site.probe() == 200, "for the successor")


@pytest.mark.parametrize("kind", WORDS)
def test_sighup_restarts_with_the_new_code_unless_that_cannot_be_loaded(site):
    with site.running("--log-format=json") as running:
        wait_until(lambda: site.probe() == 200, "for health")
        site.expect(1, 1)
        site.write(None)
        running.process.send_signal(signal.SIGHUP)
        running.until_it_says("continues with the old code")
        assert site.probe() == 200
        site.expect(1, 2)
        site.write(2)
        running.process.send_signal(signal.SIGHUP)
        until_replaced(site, running, 1)
        site.expect(2, 3)
        running.process.terminate()
        assert running.code() == 0
    logged = [json.loads(line) for line in running.said.splitlines()]
    assert [line["level"] for line in logged if "old code" in line["message"]] == ["error"]
    assert "Traceback" not in running.said
    if site.kind != "cdc":
        rebuilt = ["2:dropped", "2:1", "2:2"] if site.kind == "project" else []
        notes = [note for note in site.notes() if note != "1:dropped"]
        assert notes == ["1:1", "1:2", *rebuilt, "2:3"]


@pytest.mark.parametrize("kind", ["stream"])
def test_a_dismissed_process_is_not_healthy_before_its_parent_reads_its_status(site):
    with (site.path / "app.py").open("a") as app:
        app.write(BLOCKS_WHEN_DISMISSED)
    with site.running() as running:
        wait_until(lambda: site.probe() == 200, "for health")
        running.process.send_signal(signal.SIGHUP)
        running.until_it_says("is dismissed")
        assert site.probe() == 503


@pytest.mark.parametrize("kind", ["stream", "worker", "project", "cdc"])
def test_reload_follows_the_files_also_from_a_start_that_fails(site):
    site.write(None)
    with site.running("--reload") as running:
        running.until_it_says("starts again when a file changes")
        assert site.probe() == 503
        site.write(1)
        site.expect(1, 1)
        site.write(2)
        until_replaced(site, running, 1)
        site.expect(2, 2)
        running.process.terminate()
        assert running.code() == 0


@pytest.mark.parametrize("kind", ["worker", "stream"])
def test_sighup_follows_a_link_to_the_next_release(site):
    current = site.path / "current"
    for version in (2, 1):
        site.write(version)
        (release := site.path / f"release-{version}").mkdir()
        (site.path / "app.py").rename(release / "app.py")
        (release / "notes").symlink_to(site.path / "notes")
    current.symlink_to("release-1")
    words = *WORDS[site.kind].split(), f"--bootstrap={site.path / 'data'}", f"--health={site.port}"
    with program(current, "aegis_cluster.cli", *words, PWD=str(current)) as running:
        site.expect(1, 1)
        (site.path / "next").symlink_to("release-2")
        (site.path / "next").rename(current)
        (site.path / "release-1" / "output-0").rename(current / "output-0")
        running.process.send_signal(signal.SIGHUP)
        until_replaced(site, running, 1)
        site.expect(2, 2)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "code"), [("worker", 0), ("stream", 0), ("project", 0), ("cdc", 130)]
)
def test_ctrl_c_has_its_exit_code(site, code):
    with site.running() as running:
        wait_until(lambda: site.probe() == 200, "for health")
        site.expect(1, 1)
        os.killpg(running.process.pid, signal.SIGINT)
        assert running.code() == code


CONTAINER = [
    "unshare",
    "--user",
    "--map-root-user",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
]


def has_containers():
    with suppress(OSError):
        return subprocess.run([*CONTAINER, "true"], capture_output=True).returncode == 0
    return False


EARLY_SIGTERM = """
import os, signal
from aegis_cluster.cli import app, main

app.run = lambda _: os.kill(os.getpid(), signal.SIGTERM)  # before a command has its own handler
main()
"""


@needs("release", "PID namespaces", has_containers)
def test_the_first_process_of_a_container_ends_at_a_sigterm_during_its_start():
    ended = subprocess.run([*CONTAINER, sys.executable, "-c", EARLY_SIGTERM], env=ENVIRONMENT)
    assert ended.returncode == 128 + signal.SIGTERM


@needs("release", "PID namespaces", has_containers)
@pytest.mark.parametrize("kind", ["worker"])
def test_the_first_process_of_a_container_reaps_orphans(site):
    def zombies():
        started = psutil.Process(container.pid).children(recursive=True)
        return [process for process in started if process.status() == psutil.STATUS_ZOMBIE]

    orphans = site.path / "orphans"
    orphans.touch()
    site.engine.publish_many("in", range(5))
    words = sys.executable, "-m", "aegis_cluster.cli", "worker", "app:orphans", "--bootstrap=data"
    with subprocess.Popen([*CONTAINER, *words], cwd=site.path, env=ENVIRONMENT) as container:
        try:
            wait_until(lambda: len(orphans.read_text().split()) == 5, "for the jobs")
            wait_until(lambda: not zombies(), "until the orphans are reaped")
            (first,) = psutil.Process(container.pid).children()
            first.terminate()
            assert container.wait(WAIT_MAX_S) == 0
        finally:
            container.kill()
