"""No thread of an engine is left in uWSGI's master when it forks, so no worker can hang."""

import subprocess
import sys

import pytest

from tests.cluster_directory import ENVIRONMENT
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOAD = """
import ctypes, os, sys, threading, types
from aegis_cluster import Worker, sync
sys.ps1 = sys.ps2 = ""
sys.modules["uwsgi"] = types.SimpleNamespace(masterpid=os.getpid, worker_id=int)
def load(works=False):
    global lazy, producer
    lazy = sync.LazyEngine(sys.argv[1])
    lazy.create_topic("t")
    engine = sync.StreamingEngine.connect(sys.argv[1]).start()
    producer = engine.producer()
    producer.post("t", "master")
    if works:
        sync.Background(engine, Worker("t", "w", str)).__enter__()

"""
FORK = """
def serve():
    print([thread.name for thread in threading.enumerate()], flush=True)
    if not (pid := ctypes.PyDLL(None).fork()):
        producer.post("t", "worker")
        producer.flush()
        lazy.publish("t", "lazy")
        os._exit(0)
    os.waitpid(pid, 0)
    print([message.payload for message in lazy.history("t", 9)])

load()
serve()
"""


def interpreted(statements, directory):
    """Like uWSGI, the interactive interpreter returns to C after each statement."""
    return subprocess.run(
        [sys.executable, "-i", "-", str(directory)],
        input=LOAD + statements,
        env=ENVIRONMENT | {"PYTHON_BASIC_REPL": "1"},
        capture_output=True,
        text=True,
        timeout=WAIT_MAX_S,
        check=True,
    )


def test_engines_of_the_master_end_their_threads_and_reopen_in_each_process(tmp_path):
    done = interpreted(FORK, tmp_path)
    assert done.stdout == "['MainThread']\n['master', 'worker', 'lazy']\n", done.stderr
    assert "may hang" not in done.stderr


def test_background_work_goes_on_in_the_master_with_a_warning(tmp_path):
    done = interpreted("load(works=True)\nprint(producer.flush())\n", tmp_path)
    assert done.stdout == "None\n", done.stderr
    assert "may hang. Pass --lazy-apps" in done.stderr
