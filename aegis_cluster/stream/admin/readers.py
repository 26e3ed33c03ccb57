"""Says what the processors that read a topic will do if it gets more partitions."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import Forbidden
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.deployments.growth import has_unmovable, needs_repartitions
from aegis_cluster.stream.topology import Topology

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.deployments.deployment import Deployment

_TOPOLOGY: Final = ".__topology.changelog"


class AffectedProcessor(NamedTuple):
    """A processor that reads a topic. Its id is also that of its consumer group.

    effect: continues a sentence that begins with the id, and has no full stop.
    stops: whether it will not go on by itself.
    """

    application_id: str
    effect: str
    stops: bool = False


async def affected_processors(engine: StreamingEngine, topic: str) -> list[AffectedProcessor]:
    """Return the processors with this source whose stored topologies the user may read."""
    names = await engine.list_topics()
    affected = []
    for name in sorted(names):
        application_id = name.rpartition(_TOPOLOGY)[0]
        if application_id and Topology(application_id, ()).topology_topic == name:
            with suppress(Forbidden):
                stored = await Application(engine, application_id).deployment()
                if topic in stored.sources:
                    effect, stops = _effect(stored, topic)
                    effect += "" if stops else _lateness(stored)
                    affected.append(AffectedProcessor(application_id, effect, stops))
    return affected


def _lateness(stored: Deployment) -> str:
    names = ", ".join(step.name for step in stored.steps if " grace 0 ms " in step.shape)
    return names and (
        f". Without a grace, {names} may drop records as late that are sent during the change:"
        " deploy a grace of some seconds first, or pause the producers"
    )


def _effect(stored: Deployment, topic: str) -> tuple[str, bool]:
    steps = [step for step in stored.steps if step.topic == topic]
    shapes = [step.shape for step in steps]
    if has_unmovable(shapes):
        return "stops: the state of tables that it reads from a database cannot move", True
    if needs_repartitions(shapes):
        behind = {
            name for step in steps if needs_repartitions([step.shape]) for name in step.behind
        }
        streams = (s for s in steps if not (s.is_live or s.is_table_sink or s.is_automatic))
        if names := ", ".join(step.name for step in streams if step.name in behind):
            return f"stops: the state of {names} cannot follow its live table to other tasks", True
        return "rebuilds its live tables and views from its state, and then goes on", False
    if names := ", ".join(step.name for step in steps if not step.is_automatic):
        return f"finishes the earlier records, moves the state of {names}, and goes on", False
    effect = "finishes the earlier records, and goes on"
    if stored.steps:
        effect += "; its state is behind a repartition topic, and stays in place"
    return effect, False
