"""Finds the deployment of an application that has stored none, as those of release 0.3 and earlier.

Its changelogs have the name and shape of each step, and its group shows which topics it has read.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec import structs

from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.deployments.deployment import StoredStep, stored_steps
from aegis_cluster.stream.stores.state import CHECKPOINT_KEY
from aegis_cluster.stream.tables.rebuild import NO_STEPS
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.messages.groups import GroupPosition

    Positions = Mapping[TopicPartition, GroupPosition]


async def adopted(
    app: Application,
    topology: Topology,
    stored: Deployment,
    positions: Positions,
    sinks: tuple[str, ...],
) -> Deployment:
    """Add to a deployment without steps what the cluster shows.

    sinks: those that may have had results.

    Raises `TopologyChanged` if the group's offsets do not belong to the state.
    """
    read = sorted({partition.topic for partition in positions})
    repartitions, changelogs = await app.topics([*read, *topology.task_topics])
    saved = {topic: await _saved_steps(app, topic) for topic in changelogs}
    committed = {p: at.offset for p, at in positions.items() if at.offset and not at.is_reset}
    if any(saved.values()):
        _require_unmoved(app, topology, stored, positions)
    elif not committed and not await app.workers():
        return stored
    steps = _steps_in_use(app, topology, saved)
    unused = {step.name for found in saved.values() for step in found} - steps.keys()
    used = {*read, *(topic for topic in saved if saved[topic]), *(s.topic for s in steps.values())}
    # `behind` lists what is downstream of a step. `dropped` has the version of the deployment that
    # has removed each step.
    return structs.replace(
        stored,
        steps=tuple(structs.replace(step, behind=sinks) for step in steps.values()),
        sinks=sinks,
        repartitions=tuple(topic for topic in repartitions if topic in used),
        dropped=dict.fromkeys(sorted(unused), 1),
        floors=stored.floors
        | {log: committed[p] for p, log in app.logs(read).items() if p in committed},
    )


async def _saved_steps(app: Application, topic: str) -> list[StoredStep]:
    labels = {
        (int(number), label)
        for saved in await app.saved(topic, CHECKPOINT_KEY)
        for number, label in unpack(saved)[3].items()
        if number not in NO_STEPS
    }
    parts = (label.partition(": ") for _, label in sorted(labels))
    return [StoredStep(name, shape, topic) for name, _, shape in parts]


def _steps_in_use(
    app: Application, topology: Topology, saved: Mapping[str, list[StoredStep]]
) -> dict[str, StoredStep]:
    """Return the saved steps that the application still uses.

    saved: the steps in each changelog, by the topic of its tasks.
    """
    new = stored_steps(topology)
    topics = {step.topic for step in new}
    steps = {s.name: s for topic in sorted(saved, key=topics.__contains__) for s in saved[topic]}
    for step in new:  # one that has had no record yet has only left its changelog
        if saved.get(step.topic) == [] and _is_of_earlier_release(app, step.topic):
            steps.setdefault(step.name, StoredStep(step.name, step.shape, step.topic))
    if any(step.name not in steps or steps[step.name].topic != step.topic for step in new):
        return steps
    # No step looks for its state in the other changelogs, which may be long out of use.
    in_order = {step.name: steps[step.name] for step in new}
    return in_order | {name: step for name, step in steps.items() if step.topic in topics}


def _is_of_earlier_release(app: Application, topic: str) -> bool:
    """Whether the changelog of a topic is older than the topology topic."""
    logs = app.logs([app.names.changelog_topic(topic), app.names.topology_topic])
    return min(logs, key=logs.__getitem__).topic != app.names.topology_topic


def _require_unmoved(
    app: Application, topology: Topology, stored: Deployment, positions: Positions
) -> None:
    """A task without state of its own cannot know where it was before a reset of its group."""
    feeding = filter(topology.feeds_state, topology.source_topics)
    for partition, log in app.logs(t for t in feeding if not topology.stateful(t)).items():
        at = positions.get(partition)
        is_moved = at is not None and at.is_reset and at.offset != stored.floors.get(log)
        if is_moved or not positions:
            keep = f" If it is right, `aegis stream reset {app.id} --keep-state` accepts it."
            raise TopologyChanged(
                f"The committed offset of {app.id} in {partition} was reset or deleted, but its"
                f" state was not. `aegis stream reset {app.id}` resets both. {RESET_CAVEAT}"
                + (keep if is_moved else "")
            )
