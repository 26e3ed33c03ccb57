"""After `kill -9` of a command or a node, none of its descendants is left, even if frozen."""

from contextlib import suppress

import psutil
import pytest

from aegis_cluster.host.process_tree import runs
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.sync import StreamingEngine
from tests.background.worker.processes import program
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

AEGIS = "aegis_cluster.cli"
APP = """
import os, subprocess, time

def work(_):
    options = ({}, {"start_new_session": True})
    programs = [subprocess.Popen(["sleep", "600"], **some) for some in options]
    os.write(1, b"at work\\n")
    time.sleep(600)

def jobs(engine):
    from aegis_cluster import Worker
    return Worker("t", "q", work)

def processor(engine):
    from aegis_cluster.stream import StreamProcessor
    made = StreamProcessor(engine, f"app{os.getppid()}")
    made.source("t").map(work, processes=1).sink("out")
    return made

if __name__ == "__main__":
    import asyncio
    from aegis_cluster.host import children

    async def main():
        command = children.python_command("timeit", "print(flush=True); time.sleep(600)")
        children.start(command).stdout.readline()
        await (await children.start_async(command)).stdout.readline()
        os.write(1, b"at work\\n")
        time.sleep(600)

    asyncio.run(main())
"""


def kill_and_check(running, at_least):
    descendants = psutil.Process(running.process.pid).children(recursive=True)
    try:
        assert len(descendants) >= at_least
        for process in descendants:
            process.suspend()
        running.process.kill()
        wait_until(lambda: not any(map(runs, descendants)), "the end of all descendants")
    finally:
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()


def fill(engine):
    engine.create_topic("t", partitions=1)
    engine.create_topic("out", partitions=1)
    engine.publish("t", 1)


@pytest.fixture(autouse=True)
def _app(tmp_path):
    (tmp_path / "app.py").write_text(APP, encoding="utf-8")


def test_any_module_ends_with_the_process_that_starts_it(tmp_path):
    with program(tmp_path, "app") as running:
        running.until_it_says("at work")
        kill_and_check(running, 2)


@pytest.mark.parametrize("command", ["worker app:jobs", "stream run app:processor"])
def test_pools_and_the_programs_of_jobs_end_with_the_command(command, tmp_path):
    with StreamingEngine.open(tmp_path / "data", request_timeout=WAIT_MAX_S) as engine:
        fill(engine)
    with program(tmp_path, AEGIS, *command.split(), "--bootstrap=data") as running:
        running.until_it_says("at work")
        server = (tmp_path / "data/shared/server").read_text()
        assert server.startswith(f"process {running.process.pid} "), "no child serves the directory"
        kill_and_check(running, 3)


@pytest.mark.release
def test_a_node_and_the_workers_of_a_processor(tmp_path):
    port = free_base_port()
    (tmp_path / "node.toml").write_text(
        f'[node]\nname = "n"\nbase_port = {port}\ndata = "d"\nshards = 1\n'
        f'peers = ["127.0.0.1:{port}"]\nkafka = "127.0.0.1:{port + 150}"\n'
        f'http = "127.0.0.1:{port + 151}"\n'
    )
    with program(tmp_path, AEGIS, "node", "format", "--config=node.toml") as formatting:
        assert formatting.code() == 0
    address = f"tcp://127.0.0.1:{port + 1}"
    with program(tmp_path, AEGIS, "node", "run", "--config=node.toml") as node:
        with StreamingEngine.connect(address, request_timeout=WAIT_MAX_S) as engine:
            fill(engine)
        words = "stream", "run", "app:processor", "--processes=2"
        with program(tmp_path, AEGIS, *words, AEGIS_BOOTSTRAP=address) as running:
            running.until_it_says("is running", times=2)
            running.until_it_says("at work")
            kill_and_check(running, 5)
        kill_and_check(node, 3)


@pytest.mark.release
def test_the_nodes_of_a_benchmark(tmp_path):
    with program(tmp_path, AEGIS, "bench", "--only=publish_many") as running:
        logs = "*/*/data/*/node.log"  # `**` would enter directories that the nodes rename
        wait_until(lambda: len(list(tmp_path.glob(logs))) == 3, "three nodes")
        kill_and_check(running, 3)
