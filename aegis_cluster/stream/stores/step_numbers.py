"""Numbers the steps of a task, whose state is stored under these numbers.

A step keeps its number when its index in the topology changes: the task saves the name and shape of
the step under each number. A step without a name from the user is identified by its index only.
Such steps are found again only if no other step without a name is new. So no step ever continues
with the state of another, and no state is silently lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import count
from typing import TYPE_CHECKING

from aegis_cluster.stream.errors import TopologyChanged

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Topology


def labels_of(topology: Topology, topic: str, numbers: Mapping[int, int]) -> dict[str, str]:
    """Return the name and shape of each step with state in a topic's tasks, by number.

    numbers: the result of `numbers_of`; a step that is missing there has the number of its node.
    """
    return {
        str(numbers.get(node.number, node.number)): node.label for node in topology.stateful(topic)
    }


def numbers_of(
    topology: Topology, topic: str, saved: Mapping[str, str], stale: Collection[int] = ()
) -> dict[int, int]:
    """Return the number under which each step's state is stored, by node.

    saved: the result of `labels_of` in an earlier run.
    stale: numbers that are not free.

    Raises `TopologyChanged`.
    """
    steps = {node.label: node for node in topology.stateful(topic)}
    kept = {label: int(number) for number, label in saved.items()}
    for label, number in kept.items():
        if label not in steps:
            raise TopologyChanged(_gone(topology, topic, number, label, list(steps)))
    numbers = {steps[label].number: number for label, number in kept.items()}
    unnamed = {label for label, node in steps.items() if node.is_known_by_place}
    known_by_position = [label for label in kept if label in unnamed]
    for label, node in steps.items():
        if label in kept:
            continue
        if known_by_position and label in unnamed:
            raise TopologyChanged(_unclear(topology, topic, label, known_by_position[0]))
        taken = {*numbers.values(), *stale}
        numbers[node.number] = next(n for n in count(node.number) if n not in taken)
    return numbers


def name_in(label: str) -> str:
    return label.partition(":")[0]


def _gone(topology: Topology, topic: str, number: int, old: str, steps: list[str]) -> str:
    name = name_in(old)
    now = [label for label in steps if name_in(label) == name]
    advice = f"Where it only stands elsewhere now, give it name={name!r}, and its state is found. "
    return (
        f"The state of {topology.application_id} for {topic} was written by another topology: step"
        f" {number} was {old!r} and is {now[0] if now else 'none'!r}. {'' if now else advice}Put"
        " the topology back, or give the new one another application_id."
    )


def _unclear(topology: Topology, topic: str, new: str, old: str) -> str:
    return (
        f"The state of {topology.application_id} for {topic} was written by another topology:"
        f" {new!r} is new, and {old!r} may have been another step, since steps without a name= are"
        " known by their place only. Give the new step a name=, or the topology another"
        " application_id."
    )
