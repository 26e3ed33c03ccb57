"""The planners of a connector's file, for `aegis plan`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.cdc.debezium.publisher import debezium_planner
from aegis_cluster.cdc.edits.connector import ConnectorPlanner
from aegis_cluster.cdc.mirror.plan import MirrorPlanner
from aegis_cluster.cdc.outbox import outbox_planner
from aegis_cluster.databases.names import name_of

if TYPE_CHECKING:
    from aegis_cluster.cdc.configuration import ConnectorConfig
    from aegis_cluster.client.plans import Planner


def planners_of(config: ConnectorConfig, engine: object = None) -> list[Planner]:
    """Return a planner for the connector of a file, and for each of its mirrors and publishers.

    engine: not used, since only `Planner.plan` needs one.
    """
    feed = config.source.name
    planners: list[Planner] = [ConnectorPlanner(config.source, config.tables)]
    targets = {name_of(mirror.target): mirror.target for mirror in config.mirrors}
    for name, target in targets.items():
        mirrors = (mirror for mirror in config.mirrors if name_of(mirror.target) == name)
        planners.append(MirrorPlanner(feed, target, [t for m in mirrors for t in m.tables]))
    planners += (outbox_planner(feed, outbox) for outbox in config.outboxes)
    if config.debezium is not None:
        planners.append(debezium_planner(feed, config.debezium))
    return planners
