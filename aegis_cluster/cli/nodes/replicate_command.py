"""`aegis cluster replicate`: give the topics of a grown cluster more replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, cluster_command
from aegis_cluster.cli.nodes.from_directory import REPLICAS
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine


@click.command()
@cluster_command("60s")
async def replicate(engine: StreamingEngine) -> Output:
    """Raise all topics to three replicas, and return when these are in sync.

    Topics keep their replication factor when nodes are added, so run this after a cluster has grown
    to three nodes. It gives up if nothing is copied for --timeout. The copying continues after that
    and after Ctrl-C, and the command is safe to repeat.

    \b
    Example:
      aegis cluster replicate
    """
    from aegis_cluster.cli.backup.progress import progress
    from aegis_cluster.client.admin.replication import replicate_all

    names = await engine.list_topics()
    metadata = engine.cluster.metadata
    if len(metadata.nodes) < REPLICAS:
        raise CommandFailed(
            f"{REPLICAS} replicas need as many nodes, and there are {len(metadata.nodes)}."
            " `aegis node add` adds one."
        )
    raised = [name for name in names if metadata.topics[name].replication_factor < REPLICAS]
    with progress("replicated") as show:
        await replicate_all(engine.cluster, REPLICAS, engine.request_timeout, show)
    text = f"{pluralize(len(raised), 'topic')} got more replicas; all have {REPLICAS} in sync."
    return {"replicas": REPLICAS, "topics": raised}, text
