"""`aegis node format`: creates the identities of the nodes whose configuration files are given.

The rule it protects: one call of `format_nodes` creates a new cluster with all of its nodes. A node
whose peers are on other machines can only join an existing cluster, by its id.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.node.directory.format_plan import format_nodes, join_cluster
from aegis_cluster.node.directory.identity import PLAN_NAME, Identity
from aegis_cluster.node.local_cluster.node_files import (
    LocalNode,
    check_one_cluster,
    lock_node_files,
)
from aegis_cluster.node_config import NodeConfig, load_node_config
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from pathlib import Path


def format_files(files: Sequence[Path], join: str | None) -> list[tuple[NodeConfig, Identity]]:
    """Format the nodes of these files. Returns each with its identity, in order of node id.

    join: the id of the cluster to join; None creates a new one.
    """
    system.require_nodes()
    paths = {file.absolute() for file in files}
    nodes = [LocalNode(path, load_node_config(path)) for path in sorted(paths)]
    nodes.sort(key=lambda node: node.config.node_id)
    configs = [node.config for node in nodes]
    folder = nodes[0].file.parent
    if join is None:
        check_one_cluster(nodes)
    elif not re.fullmatch(r"[0-9a-f]{32}(-[0-9a-f]{8})?", join):
        raise ConfigError(
            f"{join[:80]!r} is not a cluster's id, which has 32 hexadecimal digits; `aegis cluster"
            " status --json` shows it as `cluster_id`"
        )
    with lock_node_files(folder):  # a lock against other commands
        if join is None:
            # The plan file lets an interrupted formatting be completed.
            identities = format_nodes(RealDisk(), configs, str(folder / PLAN_NAME))
        else:
            identities = join_cluster(RealDisk(), configs, join)
    return list(zip(configs, identities, strict=True))
