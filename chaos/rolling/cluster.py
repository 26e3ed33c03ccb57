"""Nodes that are started and restarted by an operator's commands (`aegis cluster`).

The idea: each release's own command writes the node files and starts the nodes, so each release
finds the directories as the other one has left them.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.node import processes
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import load_nodes
from chaos.keys import using_keys
from chaos.processes.watched import Watched
from chaos.rolling.programs import TODAY

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from chaos.rolling.programs import Program

NODES: Final = 3
END_MS: Final = 10_000


class RollingCluster(Watched):
    """The nodes of one directory; each may run another program."""

    def __init__(self, directory: Path) -> None:
        super().__init__(load_nodes(directory))
        self.directory = directory
        self.directories = {name: self.data(name) for name in self.nodes}
        """The data directories of all nodes that it has ever had."""

    def aegis(self, *arguments: str) -> None:
        """Run a command of today that may add or remove nodes. Raises `CommandFailed`."""
        try:
            TODAY.aegis(self.directory, *arguments)
        finally:
            self.nodes = {node.name: node for node in load_nodes(self.directory)}
            self.directories |= {name: self.data(name) for name in self.nodes}

    def restart(self, name: str, program: Program) -> None:
        """Restart a node with this program. Returns when the next node may be restarted. Raises
        `CommandFailed`."""
        program.aegis(self.directory, "cluster", "restart", name)

    def versions(self) -> dict[str, str | None]:
        """The version that each node reports."""
        view = self.status() or {"nodes": []}
        return {node["name"]: node["version"] for node in view["nodes"]}

    def kill(self, name: str) -> None:
        """Kill all processes of a node."""
        _kill(self.data(name))


@contextmanager
def started(
    directory: Path,
    program: Program,
    keys: bool = False,
    nodes: int = NODES,
    *,
    later: int = 0,
    backup: Path | None = None,
) -> Iterator[RollingCluster]:
    """Run nodes of this program until the end of the block. keys: they have keys, which all clients
    use. later: the number of nodes that may be added. backup: it is restored first."""
    options = ["--nodes", str(nodes), "--base-port", str(free_base_port(nodes + later))]
    options += ["--secure"] if keys else []
    cluster = None
    try:
        with using_keys(directory, keys):
            if backup is not None:
                program.aegis(directory, "backup", "restore", str(backup.absolute()), *options)
            program.aegis(directory, "cluster", "up", *options)
            yield (cluster := RollingCluster(directory))
    finally:
        if (directory / NODES_DIRECTORY).exists():
            known = cluster.directories if cluster else {}
            for data in (known | RollingCluster(directory).directories).values():
                _kill(data)


def _kill(data: Path) -> None:
    mark = running_process(data)
    if mark is not None:
        processes.kill(mark, END_MS)
