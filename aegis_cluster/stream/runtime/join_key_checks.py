"""Warns of keys with which a join pairs nothing, or pairs everything."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from aegis_cluster.stream.node_specs import TableJoin
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.topology import follows_key_by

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
        # In a join of two tables, None is a key like any other.
        has_stream = not isinstance(step.node.spec, TableJoin)
        self._skips_null = has_stream and follows_key_by(step.context.topology, step.node)

    async def process(self, batch: Columns, index: int) -> None:
        if self._types.left.isdisjoint(self._types.right):
            self._check(batch.keys, index)
        await self._step.process(batch, index)

    def _check(self, keys: list[Any], index: int) -> None:
        left = self._types.left
        right = self._types.right
        seen = right if index else left
        seen.update(_type_of(key) for key in keys if key is not None or not self._skips_null)
        if "None" in left & right:
            self._warn_once(
                self.node,
                f"{self.node.name} pairs records without a key with each other, as if they had one"
                " key. To join them by a field, put a key_by() before each input.",
            )
        elif left and right and left.isdisjoint(right):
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
