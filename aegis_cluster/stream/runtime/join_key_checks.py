"""Refuses messages without a key before a join, and warns of types with which it pairs nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import Misuse
from aegis_cluster.stream.common.message_keys import as_message_key
from aegis_cluster.stream.deployments.deployment import has_message_keys
from aegis_cluster.stream.node_specs import TableJoin
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.topology import has_text_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.topology import Node


@dataclass(slots=True)
class JoinKeyTypes:
    """The types of the keys that each input of a join has had. The tasks of a worker share them,
    because keys of different types are sent to different partitions."""

    left: set[str] = field(default_factory=set)
    right: set[str] = field(default_factory=set)


class JoinKeyCheck(Step):
    """Looks at the keys on their way into a join, until its inputs have a type in common."""

    def __init__(
        self, step: Step, types: JoinKeyTypes, warn_once: Callable[[Node, str], None]
    ) -> None:
        super().__init__(step.node, step.context)
        self.shifts = step.shifts  # the watermark delay of each input
        self._step = step
        self._types = types
        self._warn_once = warn_once
        topology = step.context.topology
        # After a key_by(), a stream's None matches nothing, like NULL. Two tables would pair it.
        pairs_none = isinstance(step.node.spec, TableJoin)
        self._needs_keys = [
            pairs_none or has_message_keys(topology, port) for port in step.node.inputs
        ]
        self._has_text_keys = has_text_keys(topology, step.node)

    async def process(self, batch: Columns, index: int) -> None:
        if self._needs_keys[index] and None in batch.keys:
            batch = without_keyless(self, batch, "the join cannot find its partner")
        if self._types.left.isdisjoint(self._types.right):
            self._check(batch.keys, index)
        await self._step.process(batch, index)

    def _check(self, keys: list[Any], index: int) -> None:
        left = self._types.left
        right = self._types.right
        seen = right if index else left
        if self._has_text_keys:
            keys = [*map(as_message_key, keys)]
        seen.update(_type_of(key) for key in keys if key is not None)
        if left and right and left.isdisjoint(right):
            self._warn_once(
                self.node,
                f"{self.node.name} has matched nothing so far, because its first input has keys of"
                f" type {' or '.join(sorted(left))}, and its second of type"
                f" {' or '.join(sorted(right))}. Convert them to one type in a key_by().",
            )


def _type_of(key: Any) -> str:
    if type(key) is tuple:
        return f"({', '.join(map(_type_of, key))})"
    return "None" if key is None else type(key).__name__


def without_keyless(step: Step, batch: Columns, why: str, remedy: str = "") -> Columns:
    """Let the records without a key fail, and return the others."""
    error = Misuse(
        f"The record has no key, so {why}. Publish with keys, or put a key_by() before this"
        f" step{remedy}"
    )
    for key, origin in zip(batch.keys, batch.origins, strict=True):
        if key is None:
            step.context.failed(step.node, origin, error)
    return batch.chosen(key is not None for key in batch.keys)
