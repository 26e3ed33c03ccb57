"""Three nodes with keys and gateways for Kafka, each on its own host."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.host.process_tree import runs
from aegis_cluster.node.local_cluster.local_keys import CLIENT, KEYS_DIRECTORY
from aegis_cluster.node.local_cluster.node_files import load_nodes
from aegis_cluster.node.log import LOG_NAME
from aegis_cluster.security.keys import new_pair, write_new_pair, write_public
from chaos.outages.network import Network, address_of
from chaos.processes.cluster import ProcessCluster
from chaos.processes.injection import disk_order, write_settings

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node.local_cluster.node_files import LocalNode

HOSTS: Final = (1, 2, 3)
PORTS: Final = range(7_100, 7_200)
KAFKA_PORT: Final = 9_092
KAFKA_BOOTSTRAP: Final = ",".join(f"{address_of(host)}:{KAFKA_PORT}" for host in HOSTS)
MODULES: Final = {
    "supervisor": "chaos.processes.node",
    "shard": "chaos.processes.shard",
    "view": "aegis_cluster.node.view_host",
    "gateway": "aegis_cluster.kafka",
}
_FILE: Final = """\
[node]
name = "node-{host}"
host = "{address}"
base_port = {port}
shards = 1
data = "../data-{host}"
peers = {peers}
kafka = "{address}:{kafka}"
insecure = true # only for Kafka's clients
without_login = ["kafka"]

[node.security]
key = "keys/node-{host}.key"
gateway = "keys/gateway.key"
peers = "keys/peers"
clients = "keys/clients"
"""


def name_of(host: int) -> str:
    return f"node-{host}"


class Nodes(ProcessCluster):
    """The nodes of a run. mistake: see `write_settings`."""

    def __init__(self, directory: Path, mistake: str = "") -> None:
        super().__init__(directory, written=_write_files(directory))
        self.network = Network(directory / "hosts", HOSTS)
        self.prefixes = {name_of(host): self.network.on(host) for host in HOSTS}
        self._processes: dict[tuple[int, str], psutil.Process] = {}
        write_settings(self.settings, {}, mistake)

    def note_processes(self) -> None:
        """Remember the processes of all nodes, once they serve."""
        for host in HOSTS:
            for process in self.family(name_of(host)):
                with suppress(psutil.NoSuchProcess):
                    words = process.cmdline()
                    found = [role for role, module in MODULES.items() if module in words]
                    self._processes |= {(host, role): process for role in found}
        assert len(self._processes) == len(HOSTS) * len(MODULES), self._processes

    def process(self, host: int, role: str) -> psutil.Process:
        return self._processes[host, role]

    def deaths(self) -> list[str]:
        """A sentence for each process that has ended, with what its node's log says."""
        dead = [key for key, process in self._processes.items() if not runs(process)]
        return [f"the {role} of {name_of(host)} has died{self._why(host)}" for host, role in dead]

    def _why(self, host: int) -> str:
        lines = (self.data(name_of(host)) / LOG_NAME).read_text().splitlines()
        markers = ("Assertion failed", "Fatal Python error", "starts again", "ends:")
        return "".join(f"\n    {line}" for line in lines if any(word in line for word in markers))

    def order_disk(self, host: int, order: str) -> None:
        """order: see `disk_order`; "": the disk is as it really is."""
        file = disk_order(self.settings, name_of(host))
        file.with_suffix(".new").write_text(order)
        file.with_suffix(".new").replace(file)


def _write_files(directory: Path) -> list[LocalNode]:
    folder = directory / NODES_DIRECTORY
    keys = folder / KEYS_DIRECTORY
    for accepted, names in (("peers", map(name_of, HOSTS)), ("clients", (CLIENT, "gateway"))):
        (keys / accepted).mkdir(parents=True)
        for pair in map(new_pair, names):
            write_new_pair(pair, keys)
            write_public(pair, keys / accepted / f"{pair.name}.pub")
    peers = json.dumps([f"{address_of(host)}:{PORTS[0]}" for host in HOSTS])
    for host in HOSTS:
        text = _FILE.format(
            host=host, address=address_of(host), port=PORTS[0], peers=peers, kafka=KAFKA_PORT
        )
        (folder / f"{name_of(host)}.toml").write_text(text)
    return load_nodes(directory)
