"""The controller's decision about a node that wants to join, as a pure function.

The idea: a node is known by its name, and a successor (its replacement) also by its address. A new
name gets an id that no node has ever had, and is registered at once, without a boot id until its
first start. So a command that was cut off can be repeated, and gets the same id.

The rule it protects: no node takes the id of another, unless the operator says that it replaces it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.config import is_loopback, port_span
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId
from aegis_cluster.node_options import HOST, NODE_NAME

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.descriptions import NodeInfo


def admitted(
    table: MetadataTable,
    wanted: NodeInfo,
    *,
    replaces: bool,
    running: Container[NodeId],
    reserved: Iterable[NodeId] = (),
    unstarted: Iterable[NodeInfo] = (),
) -> NodeInfo:
    """Return the node with its id. Raises `ConfigError`.

    running: the nodes that answer.
    reserved: ids of nodes that may not have registered yet.
    unstarted: the initial members that never have.
    """
    nodes = [*table.nodes.values(), *unstarted]
    known = next((info for info in nodes if info.name == wanted.name), None)
    if known is None and replaces:
        at = wanted.host, wanted.base_port
        known = next((info for info in nodes if (info.host, info.base_port) == at), None)
    if known is not None:
        _check_successor(known, wanted, replaces=replaces, runs=known.node in running)
    elif replaces:
        names = ", ".join(info.name for info in sorted(nodes, key=lambda info: info.node))
        raise ConfigError(f"There is no node {wanted.name} to replace; the cluster has {names}.")
    _check_address(wanted, [info for info in nodes if info is not known])
    highest = max((*table.nodes, *table.removed, *table.states, *reserved), default=0)
    return replace(wanted, node=NodeId(highest + 1) if known is None else known.node)


def _check_successor(known: NodeInfo, wanted: NodeInfo, *, replaces: bool, runs: bool) -> None:
    where = f"{known.host}:{known.base_port}"
    if runs and known.incarnation != wanted.incarnation:
        raise ConfigError(
            f"The cluster has a node {known.name}, which runs at {where}. Give the new node another"
            " name. To replace that one, stop it first."
        )
    is_repeat = not known.boot_id and where == f"{wanted.host}:{wanted.base_port}"
    if not (replaces or is_repeat or known.incarnation == wanted.incarnation):
        raise ConfigError(
            f"The cluster has a node {known.name}, at {where}. If its data is permanently lost, say"
            " --replace. Otherwise give the new node another name."
        )


def _check_address(wanted: NodeInfo, others: list[NodeInfo]) -> None:
    try:
        NODE_NAME.parse(wanted.name), HOST.parse(wanted.host)
    except ValueError as error:
        raise ConfigError(f"A node cannot have the name or host {error!s:.100}.") from error
    for other in others:
        if (
            other.host == wanted.host
            and other.base_port < wanted.base_port + port_span(wanted.shards)
            and wanted.base_port < other.base_port + port_span(other.shards)
        ):
            raise ConfigError(
                f"{other.name} has the ports from {other.base_port} on at {other.host}. Give"
                f" {wanted.name} another `host` or `base_port`."
            )
    if others and is_loopback(wanted.host) and not any(is_loopback(n.host) for n in others):
        raise ConfigError(
            f"{wanted.name} has the host {wanted.host}, at which other machines cannot reach it."
            " Set `host` in its file."
        )
