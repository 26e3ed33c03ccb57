"""Records the failure at which an application has stopped, so that a correction of that step may
go on with the state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import structs

from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.admin.letters import letters_in
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.deployments.deployment import (
    Deployment,
    Failure,
    stored_steps,
    version_of,
)
from aegis_cluster.stream.deployments.exemptions import Exemptions
from aegis_cluster.stream.deployments.functions import StreamFingerprints

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.errors import ProcessingFailed
    from aegis_cluster.stream.deployments.layout import TopicLayout
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.messages.groups import GroupPosition

    Positions = Mapping[TopicPartition, GroupPosition]


async def note_failure(
    engine: StreamingEngine, layout: TopicLayout, error: ProcessingFailed
) -> None:
    """Store a step's failure at a record, unless another version has been deployed since."""
    app = Application(engine, layout.topology.application_id)
    task = TopicPartition(error.details["topic"], error.details["partition"])
    position = _position(await app.positions(), task)
    failure = Failure(error.details["step"], error.details["skip"], *task, position)
    stored = await app.deployment()
    if (
        not stored.is_deployed
        or stored.steps != layout.deployment.steps
        or stored.failure == failure
    ):
        return
    before = stored.failure.before if stored.failure and stored.failure.id == failure.id else {}
    steps = tuple(
        structs.replace(step, functions=before.get(step.name, step.functions))
        for step in stored.steps
    )
    replaced = tuple(each for each in stored.replaced if each != version_of(steps))
    await app.store(structs.replace(stored, steps=steps, failure=failure, replaced=replaced))


def is_at_failure(stored: Deployment, positions: Positions) -> bool:
    failure = stored.failure
    if failure is None or failure.before or failure.id in stored.skips:
        return False
    return (
        _position(positions, TopicPartition(failure.topic, failure.partition)) == failure.position
    )


async def keeping_corrected(
    engine: StreamingEngine, topology: Topology, settings: ProcessorSettings
) -> ProcessorSettings:
    """Return the settings for a replay: with `keep=`, if only steps with dead letters were
    edited."""
    app = Application(engine, topology.application_id)
    stored = await app.deployment()
    failed = {letter.step async for letter in letters_in(app, settings.dead_letter_topic(app.id))}
    is_corrected = StreamFingerprints(topology).has_all_but(stored.alone, failed)
    if not (failed and is_corrected and settings.revision == stored.revision):
        return settings
    steps = stored_steps(topology)
    exemptions = Exemptions(settings, stored, steps)
    return replace(settings, keep={step.name: exemptions.edit_of(step.name) for step in steps})


def _position(positions: Positions, task: TopicPartition) -> int:
    return max(0, positions[task].offset) if task in positions else 0
