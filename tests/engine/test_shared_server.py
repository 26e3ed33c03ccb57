"""Which process serves a shared directory, and what root leaves in another user's."""

import os
import pwd
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from aegis_cluster import sync
from aegis_cluster.cli.app import run
from aegis_cluster.event import Event
from aegis_cluster.host import owners
from aegis_cluster.stream import Count
from tests.cluster_directory import ENVIRONMENT
from tests.needs import needs_root
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = pytest.mark.slow

USER = """
import os, sys, tempfile
from aegis_cluster import errors, sync

def use(path):
    engine = sync.StreamingEngine.connect(path).start()
    engine.create_topic("jobs", exist_ok=True)
    engine.publish("jobs", 1)
    return engine

if user := int(sys.argv[2]):
    with tempfile.TemporaryDirectory() as other:  # the user may be unable to read the modules
        use(other).close()
    os.setgroups([]), os.setgid(user), os.setuid(user)
try:
    engine = use(sys.argv[1])
except errors.ConfigError as error:
    sys.exit(print(error))
print("open", flush=True)
for line in sys.stdin:
    exec(line)
    print("done", flush=True)
"""
JOBS = """
import subprocess, sys
from aegis_cluster import Worker, sync

own = sync.LazyEngine()
OWN_PROGRAM = "from aegis_cluster import sync; e = sync.LazyEngine(); e.publish('done', 1); input()"

def run(job):
    global program
    own.list_topics()
    program = subprocess.Popen([sys.executable, "-c", OWN_PROGRAM], stdin=subprocess.PIPE)

jobs = Worker("jobs", "workers", run)
"""


@contextmanager
def started(*words, **options):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, *words], env=ENVIRONMENT, **pipes, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def user_of(path, user=0):
    with started("-c", USER, path, str(user)) as process:
        process.said = process.stdout.readline()
        yield process


def tell(process, line):
    print(line, file=process.stdin, flush=True)
    assert process.stdout.readline() == "done\n"


def server_of(path):
    return int(((path / "shared/server").read_text().split() or ["", 0])[1])


def serves(path, process):
    wait_until(lambda: server_of(path) == process.pid, f"process {process.pid} serves")


def ranks_in(path):
    return sorted(int(file.name.split("-")[1]) for file in path.glob("shared/standby-*"))


@pytest.mark.processes
def test_a_process_that_takes_tasks_hands_over_and_loses_none(tmp_path):
    with user_of(tmp_path) as first, user_of(tmp_path) as web:
        assert server_of(tmp_path) == first.pid
        tell(first, "jobs = engine.persistent_subscription('jobs', 'a').__enter__()")
        tell(first, f"job = jobs.poll(1, timeout={WAIT_MAX_S})[0]")
        serves(tmp_path, web)
        tell(first, "job.ack(); assert job.delivery_count == 1")
        web.kill()
        serves(tmp_path, first)
        tell(first, "jobs.close()")
        wait_until(lambda: ranks_in(tmp_path) == [0], "it is as good as any again")


@pytest.mark.processes
def test_no_engine_of_a_task_serves_while_the_workers_parent_runs(tmp_path):
    (tmp_path / "app.py").write_text(JOBS)
    data = tmp_path / "data"
    words = "-m", "aegis_cluster", "worker", "app:jobs", "--bootstrap", data
    with user_of(data) as web:
        tell(web, "engine.create_topic('done')")
        with started(*words, cwd=tmp_path) as parent:
            wait_until(lambda: ranks_in(data) == [0, 0, 2, 2, 2], "the task has opened its engines")
            parent.send_signal(signal.SIGSTOP)
            web.kill()
            others = {0, web.pid, parent.pid}
            wait_until(lambda: server_of(data) not in others, "nobody waits for it any more")
            parent.send_signal(signal.SIGCONT)
            serves(data, parent)


FORKED_IN_C = """
import _thread, ctypes, os, select, sys
from aegis_cluster import sync

def take_turns(turns, own):
    while len(turns) < 20:
        if len(turns) % 2 == own:
            turns.append(own)

def fork():
    "If a thread waits for the GIL at a fork in C, the child hangs. So try its GIL first."
    while True:
        reading, writing = os.pipe()
        if not (pid := ctypes.PyDLL(None).fork()):
            # CPython lists waiting threads on their own stacks, which new threads here reuse.
            ctypes.pythonapi._PyParkingLot_AfterFork()
            turns = []
            _thread.start_new_thread(take_turns, (turns, 0))
            take_turns(turns, 1)
            os.write(writing, b"!")
            os.read(go, 1)
            return 0
        if select.select([reading], [], [], 5)[0]:
            os.write(let_go, b"!")
            return pid
        os.kill(pid, 9)
        os.waitpid(pid, 0)

go, let_go = os.pipe()
engine = sync.LazyEngine(sys.argv[1])
engine.create_topic("t")
for publishes in (False, True):
    if not (pid := fork()):
        sys.exit(publishes and engine.publish("t", 1).offset)
    assert os.waitpid(pid, 0)[1] == 0
reading, writing = os.pipe()
if not fork():  # it has the descriptors of all locks
    os.close(writing), os.read(reading, 1), os._exit(0)
engine.close()
print(len(engine.history("t", 9)))
"""
AT_EXIT = """
import atexit, sys
from aegis_cluster import sync

engine = sync.LazyEngine(sys.argv[1])
atexit.register(lambda: print(engine.publish("t", 1).offset + 1))
engine.create_topic("t")
"""


@pytest.mark.processes
@pytest.mark.parametrize("program", [FORKED_IN_C, AT_EXIT], ids=["forked in C", "atexit"])
def test_a_lazy_engine_works_until_each_process_ends(tmp_path, program):
    with started("-c", program, tmp_path) as process:
        assert process.communicate(timeout=WAIT_MAX_S)[0] == "1\n"


@pytest.fixture
def home():
    """A folder of another user, who can reach it."""
    user = pwd.getpwnam("nobody").pw_uid
    with tempfile.TemporaryDirectory() as folder:
        os.chown(folder, user, user)
        os.chmod(folder, 0o755)
        yield Path(folder)


def of_root(folder):
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            found += [path] * (path.lstat().st_uid == 0)
    return found


@needs_root
@pytest.mark.parametrize("is_volume", [False, True])
def test_all_that_root_creates_belongs_to_the_owner(home, is_volume):
    data, owner = home / "data", home.stat().st_uid
    with sync.StreamingEngine.connect(data) as engine:
        engine.create_topic("t")
    if is_volume:
        os.chown(data, 0, 0)
    os.chown(data / "lock", 0, 0)  # as release 0.4 has left it
    with sync.StreamingEngine.connect(data) as engine, ExitStack() as stack:
        engine.create_topic("u")
        engine.publish("t", 1, key="k")
        engine.publish("t", 2, delay="1h")
        sync.EventStore(engine).append("cart", [Event("Opened", {})])
        stack.enter_context(engine.lease("job"))
        counts = sync.StreamProcessor(engine, "counts")
        counts.source("t").aggregate(Count())
        running = stack.enter_context(counts.start())
        wait_until(lambda: running.query("k"), "it has state")
        engine.backup(home / "backups")
        wait_until(lambda: of_root(home) == [data] * is_volume, "only the volume is root's")
    for into in (["--embedded", "--into", f"{home}/one"], ["--into", f"{home}/cluster"]):
        assert not run(["backup", "restore", f"{home}/backups", *into])
    assert {path.lstat().st_uid for path in home.rglob("*") if path != data} == {owner}


@needs_root
def test_what_a_thread_creates_in_a_folder_that_is_just_being_made_is_the_owners(home):
    chunk = home / "chunks/one"
    writer = threading.Thread(target=lambda: (chunk.touch(), owners.give(chunk)))
    with owners.creating(chunk.parent):
        chunk.parent.mkdir()
        writer.start()
        wait_until(chunk.exists, "the other thread has made its file")
        writer.join(0.1)  # it ends here only if it does not wait for the folder
    writer.join()
    assert of_root(home) == []


@needs_root
def test_root_gives_away_nothing_but_its_own_entry(home, tmp_path):
    (secret := tmp_path / "secret").touch()
    (home / "link").symlink_to(secret)
    (home / "folder").symlink_to(tmp_path)
    (home / "everybodys").mkdir(0o1777)
    owners.chown_tree(home)
    owners.give(home / "folder/secret")
    owners.make_folders(home / "everybodys/new")
    assert (secret.stat().st_uid, of_root(home)) == (0, [home / "everybodys/new"])


@needs_root
def test_root_hands_over_to_the_owner_and_other_users_are_refused(home):
    data, owner = home / "data", home.stat().st_uid
    with user_of(data) as root, user_of(data, owner) as as_owner:
        assert (root.said, as_owner.said) == ("open\n", "open\n")
        serves(data, as_owner)
        tell(root, "engine.publish('jobs', 2)")
        as_owner.kill()
        serves(data, root)
        tell(root, "engine.create_topic('more'); engine.publish('more', 1)")
    subprocess.run(["chmod", "-R", "a+rwX", data], check=True)
    with user_of(data, owner - 1) as stranger:
        assert "belongs to the user nobody" in stranger.said
    os.chown(data / "lock", 0, 0)
    os.chmod(data / "lock", 0o640)
    with user_of(data, owner) as as_owner:
        assert f"`sudo chown -R nobody {data}`" in as_owner.said
