"""Nodes that are started and restarted by an operator's commands (`aegis cluster`).

The idea: each release's own command writes the node files and starts the nodes, so each release
finds the directories as the other one has left them.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.node import processes
from aegis_cluster.node.free_ports import free_base_port
from aegis_cluster.node.node_files import NODES_DIRECTORY, load_nodes
from aegis_cluster.node.run_file import running_mark
from chaos.keys import using_keys
from chaos.processes.watched import Watched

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
        mark = running_mark(self.data(name))
        if mark is not None:
            processes.kill(mark, END_MS)


@contextmanager
def started(directory: Path, program: Program, keys: bool = False) -> Iterator[RollingCluster]:
    """Run three nodes of this program until the end of the block. keys: they have keys, which all
    clients use."""
    options = ["--nodes", str(NODES), "--base-port", str(free_base_port(NODES))]
    try:
        with using_keys(directory, keys):
            program.aegis(directory, "cluster", "up", *options, *(["--secure"] if keys else []))
            yield RollingCluster(directory)
    finally:
        if (directory / NODES_DIRECTORY).exists():
            cluster = RollingCluster(directory)
            for name in cluster.nodes:
                cluster.kill(name)
