"""Finds the cluster of a directory, for commands that connect to it.

The rule it protects: a command in a directory reaches the cluster of that directory or none.
Clusters on one machine may use the same ports at different times, so an address does not identify a
cluster. Nor does the id in the nodes' data alone, because a copy has it too until it is started. So
a node of this directory must run, which holds the lock on its data.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.config import is_loopback
from aegis_cluster.errors import Unavailable
from aegis_cluster.host import system
from aegis_cluster.node.directory.copies import original_of
from aegis_cluster.node.directory.identity import IDENTITY_NAME, LOCK_NAME, cluster_id_in
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes

if TYPE_CHECKING:
    from aegis_cluster.node.local_cluster.node_files import LocalNode
    from aegis_cluster.node_config import NodeConfig

_CONNECT_S: Final = 0.2


class LocalAddresses(NamedTuple):
    """The addresses and the id of a directory's cluster."""

    addresses: str
    cluster_id: str
    """The id is empty if we cannot read the data of its nodes. Then any cluster that answers is
    accepted."""


def cluster_here(directory: Path) -> LocalAddresses:
    """Return how to reach the cluster of this directory.

    Raises `ConfigError` if there are no node files, and `Unavailable` if all nodes are down.
    """
    nodes = load_nodes(directory)
    ids = [cluster_id_in(node.config.data) for node in nodes]
    if _is_stopped(nodes):
        where = "this directory" if directory == Path.cwd() else directory
        there = "" if directory == Path.cwd() else " there"
        raise Unavailable(
            f"The cluster of {where} is stopped; `aegis cluster up`{there} starts it."
        )
    return LocalAddresses(bootstrap_of(nodes), next(filter(None, ids), ""))


def embedded_engines(directory: Path) -> list[Path]:
    """Return the subdirectories in which `StreamingEngine.open` has stored data."""
    folders = [file.parent for file in directory.glob(f"*/{IDENTITY_NAME}")]
    return sorted(folder for folder in folders if cluster_id_in(folder))


def runs_here(data: Path) -> bool | None:
    """Whether a process uses this directory, perhaps in a container. None if none ever has, or
    if we may not look."""
    if running_process(data) is not None:
        return True
    try:
        with (data / LOCK_NAME).open("rb") as lock:
            return not system.try_lock(lock.fileno(), shared=True)
    except OSError:
        return None


def _is_stopped(nodes: list[LocalNode]) -> bool:
    runs = [runs_here(node.config.data) for node in nodes]
    if any(runs):
        return False
    unknown = [node.config for node, run in zip(nodes, runs, strict=True) if run is None]
    if False not in runs:
        return all(cluster_id_in(config.data) for config in unknown) and not any(
            map(_listens, unknown)
        )
    is_copy = any(original_of(config, file) for file, config in nodes)
    return is_copy or not any(
        _listens(config) for config in unknown if not is_loopback(config.host)
    )


def _listens(config: NodeConfig) -> bool:
    """Whether the port of a node whose data is elsewhere is open."""
    port = int(config.endpoint.rpartition(":")[2])
    try:
        with socket.create_connection((config.host, port), _CONNECT_S):
            return True
    except ConnectionRefusedError:
        return False
    except OSError:
        return True  # the host may be unreachable while the node runs
