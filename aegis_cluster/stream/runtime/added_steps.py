"""Runs the steps that were added before a repartition on the records that waited in its topic."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.stream.runtime.wiring import STEPS

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.deployments.deployment import WaitingRecords
    from aegis_cluster.stream.operators.steps import Step


class AddedSteps:
    """Takes the place of a task's first step for these records.

    waiting: in the order of their offsets.
    """

    def __init__(self, root: Step, waiting: Iterable[WaitingRecords]) -> None:
        self._root = root
        self._chains: list[tuple[int, Step]] = []
        context = root.context
        nodes = {node.name: node for node in context.topology.nodes}
        for records in waiting:
            following = root.next
            for name in reversed(records.steps):
                step = STEPS[type(nodes[name].spec)](nodes[name], context)
                step.next = following
                step.shifts = [0]
                following = {0: [(step, 0)]}
            chain = type(root)(root.node, context)
            chain.next = following
            self._chains.append((records.ends.get(context.source.partition, 0), chain))

    async def emit(self, batch: Columns, output: int) -> None:
        for end, chain in self._chains:
            if count := bisect_left(batch.origins, end):
                await chain.emit(batch.taken([*range(count)]))
                batch = batch.taken([*range(count, len(batch))])
        await self._root.emit(batch, output)
