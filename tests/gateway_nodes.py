"""Real nodes with gateways, and a certificate for them."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from aegis_cluster.node.local_cluster.node_files import ClusterOptions, write_nodes
from tests.integration.cluster import RunningCluster
from tools.benchmarks import certificates

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

TLS = '[node.tls]\ncertificate = "../node.pem"\nkey = "../node.key"\n'


class GatewayNodes(RunningCluster):
    """Nodes whose files end with some lines, in which `{address}` is a free one for each node."""

    def __init__(self, path: Path, lines: str, nodes: int) -> None:
        super().__init__(path, nodes=nodes)
        write_nodes(path, ClusterOptions(nodes, base_port=self.base_port))
        self.addresses = [
            f"127.0.0.1:{self.base_port + 100 * node + 99}" for node in range(1, nodes + 1)
        ]
        for node, address in enumerate(self.addresses, start=1):
            file = path / "nodes" / f"node-{node}.toml"
            file.write_text(file.read_text() + lines.format(address=address))


@contextmanager
def gateway_nodes(path: Path, lines: str, nodes: int = 1) -> Iterator[GatewayNodes]:
    """Run such nodes."""
    running = GatewayNodes(path, lines, nodes)
    try:
        running.up()
        yield running
    finally:
        running.down()


def certify(path: Path) -> str:
    """Write the files that `TLS` names; return the path of the certificate."""
    return str(certificates.certify(path)[0])
