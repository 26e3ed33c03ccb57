"""Three nodes that were formed from a secret, with credentials and ACLs.

`secret-cluster.tar.gz` has the nodes' directories, the secret, and the credentials of two users.
The user `former` was removed.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import PORTS_PER_NODE

if TYPE_CHECKING:
    from pathlib import Path

    from chaos.rolling.programs import Program

NODES = (1, 2, 3)


class SecretCluster:
    """The nodes in a folder that has the file `secret`. Each start gives them other ports."""

    def __init__(self, program: Program, folder: Path) -> None:
        self._program = program
        self._folder = folder
        first = free_base_port()
        self._ports = {node: first + node * PORTS_PER_NODE for node in NODES}
        self.bootstrap = ",".join(f"127.0.0.1:{port + 1}" for port in self._ports.values())

    @contextmanager
    def running(self):
        with ExitStack() as stack:
            for node in NODES:
                process = stack.enter_context(self._start(node))
                stack.callback(process.terminate)
            yield self

    def _start(self, node: int) -> subprocess.Popen:
        settings = {
            "AEGIS_NAME": f"node-{node}",
            "AEGIS_BASE_PORT": str(self._ports[node]),
            "AEGIS_PEERS": ",".join(f"127.0.0.1:{port}" for port in self._ports.values()),
            "AEGIS_SHARDS": "1",
        }
        command = [sys.executable, "-P", "-m", "aegis_cluster.cli", "node", "run"]
        return subprocess.Popen(
            [*command, "--data", f"node-{node}", "--secret-file", "secret"],
            cwd=self._folder,
            env=self._program.environment | settings,
            stdin=subprocess.DEVNULL,
            stdout=sys.__stderr__,
        )

    def administer(self, line: str) -> str:
        """Run a command with the secret, and return its output."""
        options = "--bootstrap", self.bootstrap, "--secret-file", "secret"
        return self._program.aegis(self._folder, *line.split(), *options)


def store(program: Program, folder: Path) -> None:
    program.aegis(folder, "keys", "secret", "--out", "secret")
    (folder / "invoices.jsonl").write_text("1\n2\n")
    with SecretCluster(program, folder).running() as cluster:
        for line in (
            "cluster init --timeout 3m",
            "topic create invoices --partitions 1 --retention unlimited",
            "topic create salaries --partitions 1",
            "publish invoices --file invoices.jsonl",
            "keys issue billing --out billing.credential",
            "keys issue former --out former.credential",
            "acl add --user billing --producer --consumer --topic invoices",
            "acl add --user former --producer --consumer --topic invoices",
            "acl enable",
            "user remove former",
            "cluster status --ready --wait 3m",
        ):
            cluster.administer(line)
