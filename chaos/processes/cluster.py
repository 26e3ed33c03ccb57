"""Real nodes on this machine, each in a process group that can be killed, stopped or paused.

The idea: the product creates the node files and identities (`write_nodes`, `format_nodes`) and is
what runs. This module only starts processes and sends signals, and does not wait until nodes serve,
since faults may follow each other quickly.

The rule it protects: no process outlives the run. Nodes end with the process that started them, and
`close` kills the remaining process groups.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.config import PORTS_PER_SHARD, port_span
from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.directory.identity import PLAN_NAME
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    LocalNode,
    ensure_nodes,
    load_nodes,
)
from aegis_cluster.node.processes import wait_for_end
from aegis_cluster.storage.files.disk import RealDisk
from chaos.processes.injection import SETTINGS
from chaos.processes.watched import Watched

ROOT: Final = Path(__file__).parents[2]
END_MS: Final = 10_000


def environment(settings: Path) -> dict[str, str]:
    """The environment of every process of a run."""
    return {**os.environ, "PYTHONPATH": str(ROOT), SETTINGS: str(settings)}


@dataclass(slots=True)
class _Running:
    process: subprocess.Popen[bytes]
    paused: bool = False
    ending: bool = False


class ProcessCluster(Watched):
    """The nodes of one directory. Use it from the main thread only (see `orphans`)."""

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        shards: int = 1,
        keys: bool = False,
        written: Sequence[LocalNode] = (),
    ) -> None:
        """written: nodes whose files the caller has written, instead of the usual ones."""
        self.directory = directory
        self.settings = directory / "settings.json"
        if not written:
            wanted = ClusterOptions(nodes, shards, free_base_port(nodes, shards), secure=keys)
            written = ensure_nodes(directory, wanted)
        super().__init__(written)
        self.prefixes: dict[str, list[str]] = {}
        """For a node, the command by which it runs on another host."""
        self.unexpected: list[str] = []
        """Nodes that ended unexpectedly."""
        self._running: dict[str, _Running] = {}

    def addresses(self, name: str) -> list[tuple[str, int]]:
        """Every address on which a node may listen."""
        config = self.nodes[name].config
        span = port_span(config.shards)
        ports = [p for p in range(span) if p % PORTS_PER_SHARD < 4]
        return [(config.host, config.base_port + port) for port in ports]

    def format(self) -> None:
        """Format the empty directories of nodes."""
        plan = self.directory / NODES_DIRECTORY / PLAN_NAME
        configs = [node.config for node in load_nodes(self.directory)]
        format_nodes(RealDisk(), configs, str(plan))

    # ---- processes

    def alive(self, name: str) -> bool:
        running = self._running.get(name)
        if running is None:
            return False
        code = running.process.poll()
        if code is None:
            return True
        if not running.ending:
            self.unexpected.append(f"{name} ended unexpectedly with code {code}")
        del self._running[name]
        return False

    def start(self, name: str) -> None:
        """Start a node, unless it is running, and do not wait until it serves."""
        running = self._running.get(name)
        if running is not None and running.ending:
            self._wait_for_end(name)
        if self.alive(name):
            return
        node = self.nodes[name]
        with (self.directory / f"{name}.out").open("ab") as said:
            process = subprocess.Popen(
                [
                    *self.prefixes.get(name, ()),
                    sys.executable, "-m", "chaos.processes.node",
                    "--config", str(node.file),
                    "--parent-pid", str(os.getpid()),
                ],
                cwd=self.directory,
                env=environment(self.settings),
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
                start_new_session=True,
            )  # fmt: skip
        self._running[name] = _Running(process)

    def family(self, name: str) -> list[psutil.Process]:
        """The processes of a running node."""
        return _family(self._running[name].process.pid)

    def stop(self, name: str) -> None:
        """Ask a node to stop gracefully; `start` waits until it has ended."""
        if self.alive(name):
            running = self._running[name]
            running.ending = True
            running.process.send_signal(signal.SIGTERM)
            self._resume(running)

    def kill(self, *names: str) -> None:
        """Kill all processes of these nodes at once, and wait until they have ended."""
        families = []
        hit = [name for name in names if self.alive(name)]
        for name in hit:
            families += self.family(name)
        for name in hit:
            os.killpg(self._running[name].process.pid, signal.SIGKILL)
        for name in hit:
            self._running.pop(name).process.wait()
        wait_for_end(families, END_MS)

    def pause(self, name: str) -> None:
        """Pause all processes of a node with SIGSTOP."""
        if self.alive(name) and not self._running[name].ending:
            os.killpg(self._running[name].process.pid, signal.SIGSTOP)
            self._running[name].paused = True

    def resume(self, name: str) -> None:
        """Resume all processes of a node with SIGCONT."""
        if self.alive(name):
            self._resume(self._running[name])

    def _resume(self, running: _Running) -> None:
        if running.paused:
            os.killpg(running.process.pid, signal.SIGCONT)
            running.paused = False

    def _wait_for_end(self, name: str) -> None:
        try:
            self._running[name].process.wait(END_MS / 1000)
        except subprocess.TimeoutExpired:
            self.unexpected.append(f"{name} did not stop gracefully")
            self.kill(name)
        self._running.pop(name, None)

    def close(self) -> None:
        """Kill all nodes."""
        self.kill(*self.nodes)

    # ---- directories

    def wipe(self, name: str) -> None:
        """Replace the disk of a dead node by an empty one."""
        shutil.rmtree(self.data(name))
        self.format()


def _family(pid: int) -> list[psutil.Process]:
    try:
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []
