"""Creates a task's steps from the nodes of its topology, and connects each step to the next."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.operators import join_steps
from aegis_cluster.stream.operators import steps as stateless
from aegis_cluster.stream.operators.process_step import ProcessStep
from aegis_cluster.stream.operators.source_step import SourceStep
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.operators.window_steps import window_step
from aegis_cluster.stream.sinks.write_table_step import WriteTableStep
from aegis_cluster.stream.tables import logged, routing, snapshots, specs
from aegis_cluster.stream.tables.captured import CapturedStep
from aegis_cluster.stream.tables.groups import GroupStep
from aegis_cluster.stream.tables.join import JoinStep
from aegis_cluster.stream.tables.output import OutputStep
from aegis_cluster.stream.tables.seen_keys import SeenKeysStep

if TYPE_CHECKING:
    from aegis_cluster.client.read.typed import Schemas
    from aegis_cluster.stream.node_specs import SpecialTopic
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.runtime.key_checks import KeyChecks
    from aegis_cluster.stream.topology import Node
    from aegis_cluster.stream.views.view_set import ViewSet

# A spec describes an operator, and a step runs it.
STEPS: Final[dict[type[Any], Callable[[Any, Any], Step]]] = {
    spec.Call: stateless.CallStep,
    spec.FlatMap: stateless.FlatMapStep,
    spec.MapBatches: stateless.MapBatchesStep,
    spec.PooledMap: stateless.PooledMapStep,
    spec.WriteRows: stateless.WriteRowsStep,
    spec.WriteTable: WriteTableStep,
    spec.Process: ProcessStep,
    spec.Branch: stateless.BranchStep,
    spec.Merge: stateless.MergeStep,
    spec.Repartition: stateless.SendStep,
    spec.Sink: stateless.SendStep,
    spec.WindowAggregate: window_step,
    spec.RunningAggregate: join_steps.RunningAggregateStep,
    spec.TableOf: join_steps.TableStep,
    spec.StreamJoin: join_steps.StreamJoinStep,
    spec.TableLookup: join_steps.TableLookupStep,
    spec.TableJoin: join_steps.TableJoinStep,
    specs.CapturedTable: CapturedStep,
    specs.LiveJoin: JoinStep,
    specs.GroupBy: GroupStep,
    specs.TableOutput: OutputStep,
    specs.Route: routing.RouteStep,
    specs.Collect: routing.CollectStep,
    specs.AwaitTable: snapshots.AwaitTableStep,
    specs.SeenKeys: SeenKeysStep,
}


class StepBuilder:
    """Builds the steps of one task, once.

    ordered: the repartition topics before a join, whose records must keep their order.
    key_checks: the checks that the worker puts before steps with state.
    """

    def __init__(
        self,
        context: Context,
        ordered: Mapping[str, bool],
        schemas: Schemas | None,
        key_checks: KeyChecks | None,
    ) -> None:
        self._context = context
        self._ordered = ordered
        self._schemas = schemas
        self._key_checks = key_checks
        self.view_set: ViewSet | None = None
        """The SQL views among the steps, if there are any."""

    def wire(self, readers: Mapping[int, SpecialTopic | None]) -> dict[int, Step]:
        """Return the connected steps by the numbers of their nodes.

        readers: replace the readers of the sources with these numbers.
        """
        context = self._context
        topology = context.topology
        steps: dict[int, Step] = {}
        for node in topology.steps(context.source.topic):
            inputs = [(i, port) for i, port in enumerate(node.inputs) if port.node in steps]
            if not inputs:
                root = Step if node.inputs else partial(SourceStep, schemas=self._schemas)
                step = steps[node.number] = root(node, context)
                if isinstance(step, SourceStep):
                    step.reader = readers.get(node.number, step.reader)
                continue
            step = steps[node.number] = self._step_for(node, steps)
            delays = {i: _delay_after(steps[port.node], port.output) for i, port in inputs}
            step.delay = max(delays.values())
            step.shifts = [step.delay - delays.get(i, step.delay) for i in range(len(node.inputs))]
            entry = self._key_checks.before(step) if self._key_checks else step
            # A step takes decoded rows, stored records, or neither if it reads its inputs' state.
            for index, port in inputs if step.needs_rows or step.needs_records else ():
                steps[port.node].next.setdefault(port.output, []).append((entry, index))
        return steps

    def _step_for(self, node: Node, earlier: Mapping[int, Step]) -> Step:
        context = self._context
        if logged.is_of_views(context.topology, node):
            from aegis_cluster.stream.views.view_set import ViewSet  # it needs the extra `sql`

            self.view_set = self.view_set or ViewSet(context)
            return self.view_set.step_for(node, earlier)
        is_end = isinstance(node.spec, spec.Repartition)
        # The own marks of a stream that joins itself must not overtake its other input.
        is_join = len(node.inputs) > 1 and not context.topology.carries_rows(node)
        if is_end and (is_join or context.topology.repartition_topic(node) in self._ordered):
            return stateless.SendInOrderStep(node, context)
        return STEPS[type(node.spec)](node, context)


def _delay_after(step: Step, output: int) -> int:
    return step.delay + (step.adds_delay if output == 0 else 0)
