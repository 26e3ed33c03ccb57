"""A real node of ours whose clients of Kafka log in, and which enforces its rules."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from aegis_cluster.client.admin.acls import change_rules, set_mode
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.node.local_cluster.control import UP_SECONDS, LocalCluster
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    bootstrap_of,
    load_nodes,
    write_nodes,
)
from aegis_cluster.node.local_cluster.toml_text import with_settings
from aegis_cluster.security.acl.model import Mode
from chaos.kafka.rights.login import PASSWORD
from chaos.kafka.rights.table import ADMIN, ADMIN_RULES

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextlib.contextmanager
def guarded_node() -> Iterator[str]:
    """Run the node, and give its address for Kafka's clients. Its only user is `ADMIN`."""
    with tempfile.TemporaryDirectory(prefix="aegis-rights-") as name:
        directory, base = Path(name), free_base_port(1)
        write_nodes(directory, ClusterOptions(1, base_port=base, kafka=True, kafka_port=base + 10))
        (node,) = load_nodes(directory)
        text = with_settings(node.file.read_text("utf-8"), {"node.kafka_users": True})
        node.file.write_text(text, "utf-8")
        cluster = LocalCluster(
            directory,
            probe=lambda *asked: asyncio.run(cluster_status(*asked)),
            notify=lambda _: None,
        )
        try:
            cluster.up(ClusterOptions())
            asyncio.run(_enforce(bootstrap_of([node])))
            yield str(node.config.kafka)
        finally:
            cluster.down()


async def _enforce(address: str) -> None:
    cluster = ClusterClient([address])
    try:
        deadline = cluster.deadline_in(UP_SECONDS)
        await cluster.set_user(new_user(ADMIN, PASSWORD.encode()), deadline, replace=False)
        await change_rules(cluster, ADMIN_RULES, (), deadline)
        await set_mode(cluster, Mode.ENFORCE, deadline, without_keys=True)
    finally:
        await cluster.close()
