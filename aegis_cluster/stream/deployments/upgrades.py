"""Converts the deployments that earlier releases have stored, or have not.

Up to release 0.3, an application stores none. Its changelogs have the name and shape of each step,
and its group shows which topics it has read. The fingerprints of releases up to 0.7 are replaced
where the code is still the same. The others stay, equal no present one, and so count as edits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations, islice
from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.basics.fingerprints import upgrades
from aegis_cluster.basics.fingerprints.walker import FingerprintScope
from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.aggregates import Aggregator
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.deployments.deployment import StoredStep, stored_steps
from aegis_cluster.stream.deployments.functions import StreamFingerprints, table_functions
from aegis_cluster.stream.stores.state import CHECKPOINT_KEY
from aegis_cluster.stream.tables.rebuild import NO_STEPS
from aegis_cluster.stream.tables.specs import is_derived
from aegis_cluster.stream.topology import changes_keys
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.messages.groups import GroupPosition

    Positions = Mapping[TopicPartition, GroupPosition]

    from aegis_cluster.stream.topology import Node


# ---- applications without a deployment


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


# ---- fingerprints

_VARIANTS_MAX: Final = 64


class _Fingerprints07(StreamFingerprints):
    """with_equal_numbers: the `key_by` steps that have had that option."""

    def __init__(self, topology: Topology, with_equal_numbers: tuple[Node, ...]) -> None:
        self._with_equal_numbers = with_equal_numbers
        super().__init__(topology)

    def digest(self, *values: object) -> str:
        return upgrades.fingerprint_07(values, FingerprintScope.APPLICATION, (Aggregator,))

    def merged(self, node: Node, inputs: list[str]) -> str:
        distinct = sorted({*inputs})
        return distinct[0] if len(distinct) == 1 else self.digest(*distinct)

    def settings(self, node: Node, output: int) -> tuple[object, ...] | None:
        found = super().settings(node, output)
        return (3, *found[1:]) if found and node in self._with_equal_numbers else found


def with_present_fingerprints(stored: Deployment, topology: Topology) -> Deployment:
    if stored.exemptions is not None or not (stored.steps or stored.written):
        return stored
    present = dict(_pairs(topology))

    def renewed(fingerprints: dict[str, str]) -> dict[str, str]:
        return {name: present.get(old, old) for name, old in fingerprints.items()}

    steps = tuple(
        structs.replace(
            step,
            digest=present.get(step.digest, step.digest),
            functions=renewed(step.functions),
            converter=present.get(step.converter, step.converter),
        )
        for step in stored.steps
    )
    return structs.replace(
        stored,
        steps=steps,
        repartitioned=renewed(stored.repartitioned),
        written=renewed(stored.written),
    )


def _pairs(topology: Topology) -> Iterator[tuple[str, str]]:
    """Yield each earlier fingerprint of a topology's code with the present one."""
    now = StreamFingerprints(topology)
    keyed = [*filter(changes_keys, topology.nodes)]
    subsets = (some for count in range(len(keyed)) for some in combinations(keyed, count))
    present = now.all()
    for variant in (*islice(subsets, _VARIANTS_MAX), tuple(keyed)):
        yield from zip(_Fingerprints07(topology, variant).all(), present, strict=True)
    for node in topology.nodes:
        if is_derived(node.spec):
            functions = table_functions(node.spec)
            yield upgrades.table_digest(functions, Aggregator), now.digest(*functions)
