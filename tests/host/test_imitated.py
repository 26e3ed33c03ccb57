"""Nodes, commands and programs run with conda's Python, and with the calls of macOS or Windows."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.host import imitations
from tests.needs import CONDA_PYTHON, needs_conda_python
from tests.pages.blocks import ROOT, environment
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Machine:
    """Runs Python in a directory, as it is or with an imitation."""

    def __init__(self, directory, imitation=None, python=sys.executable):
        self.directory, self.python = directory, str(python)
        paths = [str(ROOT), sysconfig.get_path("purelib")]
        if imitation is not None:
            site = directory / f"like-{imitation}"
            site.mkdir()
            code = Path(imitations.__file__).read_text()
            (site / "sitecustomize.py").write_text(f"{code}\n{imitation}()\n")
            paths.insert(0, str(site))
        self.variables = environment() | {
            "PYTHONPATH": os.pathsep.join(paths),
            "TMPDIR": str(directory),
            imitations.SYNCS: str(directory / "syncs"),
        }

    def start(self, *words):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [self.python, *map(str, words)]
        return subprocess.Popen(command, cwd=self.directory, env=self.variables, text=True, **pipes)

    def run(self, *words, given="", code=0):
        with self.start(*words) as process:
            try:
                output, errors = process.communicate(given, timeout=3 * WAIT_MAX_S)
            finally:
                process.kill()
        assert process.returncode == code, errors
        assert "sitecustomize" not in errors
        return errors if code else output

    def aegis(self, words, **how):
        return self.run("-m", "aegis_cluster", *words.split(), **how)

    @contextmanager
    def node(self, options="", *others):
        port = free_base_port()
        try:
            self.aegis(f"cluster up --nodes 1 --base-port {port} {options}")
            for machine in (self, *others) if "--secure" in options else ():
                machine.variables["AEGIS_STREAMING__SECURITY__KEY"] = "nodes/keys/client.key"
                machine.variables["AEGIS_STREAMING__SECURITY__SERVERS"] = "nodes/keys/peers"
            yield f"tcp://127.0.0.1:{port + 101}"
        finally:
            self.aegis("cluster down")

    def passes_a_message(self):
        self.aegis("topic create orders")
        self.aegis("publish orders", given="tea\n")
        assert "tea" in self.aegis("consume orders --from earliest --to-end")


LEASE_AND_PROCESSOR = """
import asyncio, sys
from aegis_cluster import StreamingEngine, sync
from aegis_cluster.client.leases import Leases
from aegis_cluster.stream import Count, StreamProcessor

async def main():
    async with StreamingEngine.connect(sys.argv[1]) as engine:
        lease = await Leases(engine.cluster).acquire("job", holder="me", ttl=30, timeout=60)
        await lease.release()
        for topic in ("large", "counts"):
            await engine.create_topic(topic)
        await engine.publish_many("large", [bytes(900_000)] * 8, ["key"] * 8)
        processor = StreamProcessor(engine, "counter")
        processor.source("large").aggregate({"n": Count()}).sink("counts")
        async with await processor.start(), engine.subscribe("counts", start="earliest") as counts:
            async for count in counts:
                if count.payload == {"n": 8}:
                    break

asyncio.run(main())
with sync.StreamingEngine.connect(sys.argv[1]) as engine:
    print(len(engine.history("large", 9)))
"""


@pytest.mark.release
@needs_conda_python
def test_nodes_start_with_the_python_of_conda(tmp_path):
    conda = Machine(tmp_path, python=CONDA_PYTHON)
    with conda.node() as address:
        conda.passes_a_message()
        assert conda.run("-c", LEASE_AND_PROCESSOR, address) == "8\n"


def test_a_node_with_keys_runs_on_macos_and_flushes_the_drive(tmp_path):
    mac = Machine(tmp_path, "macos")
    with mac.node("--secure") as address:
        assert mac.run("-c", LEASE_AND_PROCESSOR, address) == "8\n"
        mac.aegis("cluster kill node-1")
        mac.aegis("cluster up")
        assert len(mac.aegis("consume counts --from earliest --to-end").splitlines()) >= 1
    assert set((tmp_path / "syncs").read_text().split()) == {"full"}
    boot = "from aegis_cluster.host import system; print(system.boot_id())"
    assert mac.run("-c", boot).strip() == imitations.BOOT


IMPORT_ALL = """
import importlib, pkgutil, aegis_cluster
for module in pkgutil.walk_packages(aegis_cluster.__path__, "aegis_cluster."):
    of_django = module.name.partition("integrations.django.")[2]
    needs_project = of_django in (
        "admin", "backend", "calling", "execution", "upgrades.attempts", "record", "worker"
    )
    is_celery = "integrations.celery" in module.name  # Celery does not support Windows
    if not (needs_project or is_celery or module.name.endswith("__main__")):
        importlib.import_module(module.name)
"""


@pytest.mark.parametrize("options", ["", "--secure"], ids=["without keys", "with keys"])
def test_programs_and_commands_of_windows_use_a_node(tmp_path, options):
    windows = Machine(tmp_path, "windows")
    with Machine(tmp_path).node(options, windows) as address:
        for key in tmp_path.rglob("client.key"):
            key.chmod(0o666)  # as every file seems to be there
        assert windows.run("-c", LEASE_AND_PROCESSOR, address) == "8\n"
        if not options:
            windows.passes_a_message()
            assert json.loads(windows.aegis("cluster status --json"))["nodes"]


def test_windows_imports_everything_and_says_that_it_runs_no_nodes(tmp_path):
    windows = Machine(tmp_path, "windows")
    windows.run("-c", IMPORT_ALL)
    windows.aegis("keys new billing --out keys")
    assert "need Linux or macOS" in " ".join(windows.aegis("cluster up", code=2).split())
    embedded = "from aegis_cluster.sync import StreamingEngine as E; E.open('data').start()"
    assert "need Linux or macOS" in windows.run("-c", embedded, code=1)
    assert not {"data", "nodes"} & {path.name for path in tmp_path.iterdir()}


PROCESSOR = """
from aegis_cluster.stream import StreamProcessor

processor = StreamProcessor(None, "app").source("orders").sink(print)
"""


@pytest.mark.parametrize("workers", [1, 2])
def test_ctrl_c_stops_a_command_of_windows_in_order(tmp_path, workers):
    (tmp_path / "app.py").write_text(PROCESSOR)
    windows = Machine(tmp_path, "windows")
    words = "stream", "run", "app:processor"
    with Machine(tmp_path).node():
        windows.aegis("topic create orders")
        with windows.start("-m", "aegis_cluster", *words, f"--processes={workers}") as command:
            try:
                said = [*takewhile(lambda line: "is running" not in line, command.stderr)]
                command.send_signal(signal.SIGTERM)
                assert command.wait(WAIT_MAX_S) == 0, said
                assert "app has stopped" in command.stderr.read()
            finally:
                command.kill()
