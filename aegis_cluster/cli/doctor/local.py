"""The checks that need a node's machine: of its files, its disk, and the ports that it will take.

The rule it protects: nothing of a node is changed, whether it runs or not.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
import tempfile
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.doctor.checks import Check
from aegis_cluster.config import control_endpoint, data_endpoint, peers_endpoint, view_endpoint
from aegis_cluster.errors import AegisError
from aegis_cluster.host import system
from aegis_cluster.host.mounts import file_system_of
from aegis_cluster.node.diagnostics import nearest_folder
from aegis_cluster.node.gateways import warnings_of
from aegis_cluster.node.node_security import listening_host, node_keys
from aegis_cluster.storage.files.manifest import PARTITIONS_DIR

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig

SYNCS: Final = 5
SLOW_SYNC_MS: Final = 50
EPHEMERAL_PORTS: Final = 32_768
_UNFIT: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "keeps nothing over a restart of the machine"),
    "overlay": "goes with its container",
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smbfs", "9p"), "may not keep locks and syncs"),
}


def replicas_in(data: Path) -> int:
    try:
        return len(os.listdir(data / PARTITIONS_DIR))
    except OSError:
        return 0


def check_directory(data: Path) -> Iterator[Check]:
    folder = nearest_folder(data)
    kind = file_system_of(folder)
    if kind in _UNFIT:
        what = f"{data} is on {kind}, which {_UNFIT[kind]}."
        yield Check("disk", "warning", "file_system", what, "Put the data on a local disk.")
    try:
        sync_ms = _sync_ms(folder)
    except OSError as error:
        what = f"This user cannot write to {folder}: {error.strerror}."
        do = "Run this as the node's user, make room, or change who owns the directory."
        yield Check("disk", "problem", "not_writable", what, do)
        return
    what = f"A sync takes {sync_ms:.1f} ms."
    if sync_ms < SLOW_SYNC_MS:
        yield Check("disk", "ok", "sync_time", what)
    else:
        do = "Every write waits for one: use a quicker disk, or one that nothing else keeps busy."
        yield Check("disk", "warning", "slow_sync", what, do)
    if folder == data and system.has_file_modes() and data.stat().st_mode & stat.S_IWOTH:
        what = f"Every user of this machine may change {data}."
        yield Check("doors", "problem", "data_open", what, "Run `chmod o-w` on it.")


def _sync_ms(folder: Path) -> float:
    """The median. The file has no name, or one that a node passes over."""
    times = []
    with tempfile.TemporaryFile(dir=folder, suffix=".tmp", buffering=0) as file:
        for _ in range(SYNCS):
            began = time.monotonic()
            file.write(bytes(4_096))
            system.sync_data(file.fileno())
            times.append(1_000 * (time.monotonic() - began))
    return sorted(times)[SYNCS // 2]


def check_keys(config: NodeConfig) -> Iterator[Check]:
    try:
        node_keys(config)
    except AegisError as error:
        yield Check("doors", "problem", "keys", str(error), "Fix that; the node cannot start so.")
    for warning in warnings_of(config):
        yield Check("doors", "warning", "less_guarded", warning, "See docs/operations/security.md.")


def check_ports(config: NodeConfig, *, runs: bool) -> Iterator[Check]:
    try:
        host = listening_host(config)
    except AegisError as error:
        yield Check("ports", "problem", "no_address", str(error), "Change the configuration file.")
        return
    at = config.host, config.base_port
    kinds = (control_endpoint, data_endpoint, peers_endpoint)
    node_endpoints = [
        view_endpoint(*at),
        *(kind(*at, n) for n in range(config.shards) for kind in kinds),
    ]
    addresses = [(host, int(endpoint.rpartition(":")[2])) for endpoint in node_endpoints]
    addresses += [(address.host, address.port) for _, address in config.gateway_addresses]
    if any(port >= EPHEMERAL_PORTS for _, port in addresses):
        yield Check(
            "ports",
            "warning",
            "ephemeral_ports",
            f"The system gives ports from {EPHEMERAL_PORTS} on to any program that connects.",
            "Choose lower ones in the configuration file.",
        )
    if not runs:
        failures = list(dict.fromkeys(filter(None, (_bind(*address) for address in addresses))))
        yield from failures or [Check("ports", "ok", "ports_free", "Its ports are free.")]


def _bind(host: str, port: int) -> Check | None:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
        if system.has_other_listener(host, port):
            raise OSError(errno.EADDRINUSE, "taken")
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            do = "`ss -ltnp` shows by which program; stop that, or choose other ports."
            return Check("ports", "problem", "port_taken", f"Port {port} is taken.", do)
        do = "Run this on the node's machine, or change `host`, `bind` or the port in its file."
        what = f"It cannot listen at {host}: {error.strerror}."
        return Check("ports", "problem", "cannot_listen", what, do)
    return None
