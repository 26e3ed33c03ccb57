"""Finds free ports for new nodes, also if several clusters start on one machine.

The idea: a port that is free now may be taken before a node binds it, because another process found
it too. So a process reserves a whole *block* of ports by binding the block's lowest port, which no
node uses. Only one process can bind it, and the kernel frees it when that process ends in any way.

The rule it protects: two processes on one machine never get the same block.
"""

from __future__ import annotations

import errno
import socket
from typing import Final

from aegis_cluster.config import NodeAddress, port_span
from aegis_cluster.errors import Unavailable
from aegis_cluster.host import system
from aegis_cluster.node.local_cluster.node_files import PORTS_PER_NODE

BLOCKS: Final = range(10_000, 32_000, 1_000)
"""Blocks that avoid the default ports and those that the kernel assigns (from 32,768)."""
NODES_MAX: Final = BLOCKS.step // PORTS_PER_NODE - 1
"""The nodes that fit into a block."""

_taken: dict[int, int] = {}
"""The blocks reserved by this process, each with the descriptor that keeps it reserved."""


def free_base_port(nodes: int = 3, shards: int = 1) -> int:
    """Return a base port for a cluster of this size (up to `NODES_MAX`) that no other process gets.

    A block of this process is used again as soon as nothing listens in it.

    Raises:
        Unavailable: every block is taken, by other processes or by clusters of this one.
    """
    for base in [*_taken, *(base for base in BLOCKS if base not in _taken)]:
        ports = [base + PORTS_PER_NODE * node for node in range(1, nodes + 1)]
        if _is_ours(base) and not any(
            taken_port(NodeAddress("127.0.0.1", port), shards) for port in ports
        ):
            return base
    raise Unavailable(
        f"No range of free ports was found between {BLOCKS.start} and {BLOCKS.stop}. Stop what "
        "listens there; `ss -ltnp` shows it."
    )


def taken_port(address: NodeAddress, shards: int) -> int | None:
    """Return the first port of a node at this address that is already taken, if any."""
    span = range(address.base_port, address.base_port + port_span(shards))
    return next((port for port in span if is_taken(address.host, port)), None)


def is_taken(host: str, port: int) -> bool:
    """Whether the port is taken. False for hosts on other machines, which the node reports."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return system.has_other_listener(host, port)


def _is_ours(base: int) -> bool:
    """Reserve a block, unless this process already has it."""
    if base not in _taken:
        holder = socket.socket()
        try:
            holder.bind(("127.0.0.1", base))
        except OSError:
            holder.close()
            return False
        _taken[base] = holder.detach()
    return True
