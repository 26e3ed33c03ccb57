"""A project from `startproject` and the manual, under gunicorn and on PostgreSQL, with three nodes,
keys and the manual's ACLs. No task is lost, whatever is killed."""

from __future__ import annotations

import shlex
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, closing, suppress

import psutil
import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.testing.postgres_server import postgres
from tests.cluster_directory import ENVIRONMENT, ROOT, Directory
from tests.needs import needs_postgres
from tests.pages.blocks import blocks
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.release, needs_postgres(), pytest.mark.timeout(900)]

SETTINGS, TASKS, _, COMMANDS, OPTIONS, ACLS, *_ = (
    block.text for block in blocks((ROOT / "docs/guides/django.md").read_text("utf-8"))
)
MORE_TASKS = """
import os, time

@task
def slowly(name):
    if name == "poison":
        os._exit(1)
    User.objects.exists()
    time.sleep(0.5)
    return sign_up.call(name)
"""
URLS = """
from django.http import HttpResponse
from shop.tasks import slowly

urlpatterns += [
    path("enqueue/<name>", lambda request, name: HttpResponse(slowly.enqueue(name).id)),
    path("status/<id>", lambda request, id: HttpResponse(slowly.get_result(id).status)),
]
"""


class Project:
    def __init__(self, path, stack):
        self.path, self.stack, self.tasks = path, stack, {}
        self.cluster = Directory(path, free_base_port())
        self.database = stack.enter_context(postgres())
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        nodes = (f"tcp://127.0.0.1:{self.cluster.base_port + 100 * n + 1}" for n in (1, 2, 3))
        self.variables = ENVIRONMENT | {
            "HOME": str(path),
            "AEGIS_BOOTSTRAP": ",".join(nodes),
            "AEGIS_STREAMING__SECURITY__KEY": str(path / "nodes/keys/shop.key"),
        }

    def start(self, command, **options):
        words = [sys.executable, *shlex.split(command.removeprefix("python"))]
        process = subprocess.Popen(words, cwd=self.path, env=self.variables, **options)
        self.stack.callback(kill_with_children, process)
        return process

    def create(self):
        assert self.start("-m django startproject shop .").wait() == 0
        database = dict.fromkeys(("NAME", "USER"), "postgres") | {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": str(self.database.directory),
            "CONN_MAX_AGE": None,
        }
        often = OPTIONS.replace("30 2 * * *", "*/2 * * * * *")
        settings = f"{SETTINGS}\n{often}\nDATABASES = {{'default': {database}}}\n"
        for name, text in {"settings": settings, "tasks": TASKS + MORE_TASKS, "urls": URLS}.items():
            with (self.path / f"shop/{name}.py").open("a") as file:
                file.write(text)
        assert self.start("manage.py migrate -v0").wait() == 0  # no node runs yet

    def start_cluster(self):
        aegis, keys = self.cluster.run, self.path / "nodes/keys"
        self.stack.callback(aegis, "cluster", "down")
        aegis("cluster", "up", "--secure", "--base-port", str(self.cluster.base_port))
        aegis("keys", "new", "shop", "--out", str(keys))
        (keys / "shop.pub").rename(keys / "clients/shop.pub")
        for command in (
            "aegis acl add --user client --allow all --cluster",
            ACLS,
            "aegis acl enable",
        ):
            aegis(*shlex.split(command)[1:])

    def get(self, path):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://127.0.0.1:{self.listener.getsockname()[1]}/{path}"
        with direct.open(url, timeout=WAIT_MAX_S) as response:
            return response.read().decode()

    def load(self):
        """Enqueue tasks, and return while they run."""
        names = [f"user-{len(self.tasks) + number}" for number in range(30)]
        self.tasks |= {name: self.get(f"enqueue/{name}") for name in names}
        self.until(self.tasks[names[-1]], "RUNNING", "SUCCESSFUL")

    def until(self, id, *states):
        def is_reached():
            return self.get(f"status/{id}") in states or time.sleep(0.2)  # spares the server

        wait_until(is_reached, f"{id} is {states}", 150)


def kill_with_children(process):
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        for started in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                started.kill()
    process.wait()


@pytest.fixture
def project(tmp_path):
    with ExitStack() as stack:
        project = Project(tmp_path, stack)
        project.create()
        project.start_cluster()
        number = project.listener.fileno()
        server = f"-m gunicorn shop.wsgi --workers 2 --preload --bind fd://{number}"
        project.start(server, pass_fds=[number])
        yield project


def test_no_task_is_lost(project):
    worker = project.start(command := COMMANDS.splitlines()[-1])
    for end in (project.database.stop, project.database.kill):
        project.load()
        end()
        project.tasks[end.__name__] = project.get(f"enqueue/{end.__name__}")
        project.database.start()
    project.load()
    for child in psutil.Process(worker.pid).children():
        child.kill()
    project.load()
    worker.kill()
    worker = project.start(command)
    project.load()
    for process in project.cluster.processes("node-1"):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    project.load()
    for id in project.tasks.values():
        project.until(id, "SUCCESSFUL")
    with closing(project.database.connect()) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT username FROM auth_user")
        assert {name for (name,) in cursor} == {*project.tasks, "owl"}
    project.until(project.get("enqueue/poison"), "FAILED")
    worker.terminate()
    assert worker.wait(WAIT_MAX_S) == 0
