"""Refuses the records for which a join can find no partner: those without a key, and those whose
key has a type that the other input lacks."""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import Misuse
from aegis_cluster.stream.common.key_types import are_comparable, is_mistyped, mistyped, type_name
from aegis_cluster.stream.common.message_keys import as_message_key
from aegis_cluster.stream.deployments.deployment import has_message_keys
from aegis_cluster.stream.node_specs import TableJoin
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.topology import has_text_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns


class JoinKeyTypes:
    """The types of the keys that each input of a join has had. The tasks of a worker share them,
    because keys of different types are sent to different partitions.

    samples: for each input, one key of each type.
    have_met: whether the inputs have a type in common.
    """

    def __init__(self) -> None:
        self.samples: tuple[dict[str, Any], dict[str, Any]] = {}, {}
        self.have_met = False


class JoinKeyCheck(Step):
    """Looks at the keys on their way into a join, until its inputs have a type in common."""

    def __init__(self, step: Step, types: JoinKeyTypes) -> None:
        super().__init__(step.node, step.context)
        self.shifts = step.shifts  # the watermark delay of each input
        self._step = step
        self._types = types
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
        if not self._types.have_met:
            batch = self._checked(batch, index)
        await self._step.process(batch, index)

    def _checked(self, batch: Columns, index: int) -> Columns:
        """Return the records that may go on."""
        mine = self._types.samples[index]
        theirs = [*self._types.samples[1 - index].values()]
        keys = [*map(as_message_key, batch.keys)] if self._has_text_keys else batch.keys
        samples = {type_name(key): key for key in keys if key is not None}
        mine.update(samples)
        if any(are_comparable(key, other) for key in samples.values() for other in theirs):
            self._types.have_met = True
        if self._types.have_met or not theirs:
            return batch
        are_wrong = [is_mistyped(key, theirs[0]) for key in keys]
        for key, origin in compress(zip(keys, batch.origins, strict=True), are_wrong):
            self.context.failed(self.node, origin, mistyped(key, theirs[0], "a key_by()"), key=key)
        return batch.chosen(not is_wrong for is_wrong in are_wrong)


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
