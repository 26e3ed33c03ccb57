"""Changes the ports of a stopped local cluster, so that a copy can run beside its original."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.node.local_cluster.node_files import (
    PORTS_PER_NODE,
    FileEdit,
    LocalNode,
    check_cluster_options,
)
from aegis_cluster.node.local_cluster.toml_text import with_settings

if TYPE_CHECKING:
    from aegis_cluster.node.local_cluster.node_files import ClusterOptions

KAFKA_OFFSET: Final = 10
HTTP_OFFSET: Final = 45
"""Gateways move too, into the ports between the base port and those of the first node."""


def moves_for(nodes: Sequence[LocalNode], wanted: ClusterOptions) -> list[FileEdit]:
    """Return the changes for the wanted base port, each with its node as it will be; none if the
    nodes have that port. Nothing is written. Raises `ConfigError`."""
    base = wanted.base_port
    if base is None:
        return []
    peers = tuple(
        config.address._replace(base_port=base + PORTS_PER_NODE * config.node_id)
        for _, config in nodes
    )
    if peers == tuple(config.address for _, config in nodes):
        return []
    last = nodes[-1].config.node_id
    check_cluster_options(
        len(nodes),
        max(node.config.shards for node in nodes),
        base + PORTS_PER_NODE * (last - len(nodes)),
    )
    changes = []
    for index, (file, config) in enumerate(nodes):
        if config.kafka_listeners or config.http_metrics:
            key = "http_metrics" if config.http_metrics else "kafka_listeners"
            raise ConfigError(
                f"{file} has `{key}`, whose ports this command cannot choose. Change all"
                " ports and `peers` in the configuration files while the cluster is down.",
                file=str(file),
            )
        kafka = (wanted.kafka_port or base + KAFKA_OFFSET) + config.node_id - 1
        http = (wanted.http_port or base + HTTP_OFFSET) + config.node_id - 1
        ports = {"kafka": kafka, "kafka_advertised": kafka, "http": http}
        gateways: dict[str, Any] = {
            key: address._replace(port=port)
            for key, port in ports.items()
            if (address := getattr(config, key)) is not None
        }
        moved = replace(config, base_port=peers[index].base_port, peers=peers, **gateways)
        values: dict[str, object] = {key: str(address) for key, address in gateways.items()}
        values |= {"base_port": moved.base_port, "peers": [str(peer) for peer in peers]}
        if config.node_id != index + 1:
            moved = replace(moved, id=config.node_id)
            values["id"] = config.node_id
        if config.join:
            moved = replace(moved, join=peers)
            values["join"] = values["peers"]
        settings = {f"node.{key}": value for key, value in values.items()}
        text = with_settings(file.read_text("utf-8-sig"), settings)
        changes.append(FileEdit(LocalNode(file, moved), {}, {}, text))
    return changes
