"""Detects edits of the functions on which the state of a step depends, by their fingerprints.

The fingerprint of a live table's step covers its own functions, since any edit rebuilds all live
tables. That of a stream's step also covers the steps before it, back to the sources.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint
from aegis_cluster.client.plans import short_id
from aegis_cluster.stream import node_specs
from aegis_cluster.stream.aggregates import Aggregator, Together
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.event_time import PROCESSING_TIME
from aegis_cluster.stream.tables.planner import topics_before
from aegis_cluster.stream.tables.specs import TableSpec, is_derived, is_live
from aegis_cluster.stream.topology import changes_keys
from aegis_cluster.wire.models.hints import all_parts
from aegis_cluster.wire.models.kinds import name_of

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology

_JOINS: Final = (node_specs.TableLookup, node_specs.TableJoin, node_specs.StreamJoin)
_VALUE_STEPS: Final = (
    node_specs.Call,
    node_specs.FlatMap,
    node_specs.MapBatches,
    node_specs.PooledMap,
)


def differ(stored: str, now: str) -> bool:
    """Whether two fingerprints are of different functions. Releases before 0.7 have stored none for
    some steps, whose first start adopts the present ones."""
    return bool(stored and now) and stored != now


def table_functions(spec: TableSpec) -> tuple[object, ...]:
    inputs = ((given.route, given.transforms) for given in spec.inputs)
    return (*inputs, getattr(spec, "function", None), getattr(spec, "aggregate", None))


class StreamFingerprints:
    """The fingerprints of a topology's streams. They do not depend on names or repartitions."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._records: dict[NodeOutput, str] = {}
        # In order, so that a long chain of steps needs no deep recursion.
        for port in sorted(_ports_before_state(topology)):
            self._records[port] = self._of_output(topology.nodes[port.node], port.output)

    def digest(self, *values: object) -> str:
        return fingerprint(values, FingerprintScope.APPLICATION, holders=(Aggregator,))

    def of_table(self, step: Node) -> str:
        return self.digest(*table_functions(step.spec)) if is_derived(step.spec) else ""

    def of_converter(self, step: Node) -> str:
        return self.digest(step.converters[max(step.converters)]) if step.converters else ""

    def of_steps(self) -> dict[str, str]:
        """Return the fingerprint of each step alone, for those on which state depends."""
        numbers = {port.node for port in self._records}
        return {
            node.name: short_id(self.digest(*settings))
            for node in self._topology.nodes
            if node.is_stateful or node.number in numbers
            if (settings := self.settings(node, len(getattr(node.spec, "conditions", ()))))
        }

    def has_all_but(self, earlier: Mapping[str, str], corrected: Collection[str]) -> bool:
        """Whether only these steps differ from an earlier result of `of_steps`. Added steps change
        the names of others, so names do not count."""
        others = Counter(found for name, found in earlier.items() if name not in corrected)
        return bool(earlier) and others <= Counter(self.of_steps().values())

    def all(self) -> list[str]:
        """Return every fingerprint that a deployment stores."""
        found = [*self.of_repartitions().values()]
        for node in self._topology.nodes:
            if node.is_stateful:
                found += [
                    *self.of_state(node).values(),
                    self.of_table(node),
                    self.of_converter(node),
                ]
        return found

    def of_state(self, step: Node) -> dict[str, str]:
        """Return the fingerprints of a step's input and functions, by their role. Each field of an
        aggregate has its own, so that fields can be added."""
        spec = step.spec
        if isinstance(spec, TableSpec):
            return {}
        # A lookup stores only its table.
        ports = step.inputs[1:] if isinstance(spec, node_specs.TableLookup) else step.inputs
        found = {"input": self.digest(*(self._records[port] for port in ports))}
        if isinstance(aggregate := step.aggregator, Together):
            return found | {
                f"field {name!r}": self.digest(by) for name, by in aggregate.parts.items()
            }
        if isinstance(spec, _JOINS):  # they store their inputs, and no result of their function
            return found
        return found | {"function": self.digest(*_own_functions(spec))}

    def of_repartitions(self) -> dict[str, str]:
        """Return the fingerprint of the records in each repartition topic."""
        return {
            topic: self.digest(*(self._records.get(port) for port in node.inputs))
            for topic, node in self._topology.repartitions.items()
            if not self._topology.carries_rows(node)
        }

    def added_steps(self, topic: str, earlier: str) -> tuple[str, ...] | None:
        """Return the steps that turn earlier records of a repartition topic into present ones;
        None if there are no such steps.

        earlier: the fingerprint of those records.
        """
        topology = self._topology
        port, *others = topology.repartitions[topic].inputs
        names: list[str] = []
        while not others and self.digest(self._records.get(port)) != earlier:
            node = topology.nodes[port.node]
            is_plain = isinstance(node.spec, _VALUE_STEPS) and not changes_keys(node)
            if not is_plain or getattr(node.spec, "with_record", False):
                return None
            names.append(node.name)
            (port,) = node.inputs
        return None if others else tuple(reversed(names))

    def _of_output(self, node: Node, output: int) -> str:
        spec = node.spec
        if is_live(spec):  # an edit of it reaches later steps as changes of rows
            return ""
        if isinstance(spec, node_specs.Repartition):
            return self._records[node.inputs[output]]
        inputs = [self._records[port] for port in node.inputs]
        if isinstance(spec, node_specs.Merge):
            return self.merged(node, inputs)
        settings = self.settings(node, output)
        return inputs[0] if settings is None else self.digest(*inputs, *settings)

    def merged(self, node: Node, inputs: list[str]) -> str:
        """One more topic is no edit of a function, but more records of the same topic are."""
        topics = (frozenset(topics_before(self._topology, port)) for port in node.inputs)
        counts = Counter(zip(inputs, topics, strict=True))
        distinct = sorted({(found, count) for (found, _), count in counts.items()})
        return inputs[0] if distinct == [(inputs[0], 1)] else self.digest(*distinct)

    def settings(self, node: Node, output: int) -> tuple[object, ...] | None:
        """Return what decides on the records at an output of a node; None if it passes its input
        on."""
        match spec := node.spec:
            case node_specs.Source():
                time = "clock" if spec.timestamp is PROCESSING_TIME else spec.timestamp
                events = spec.reader and spec.reader.events
                upcasters = {**events.given_upcasters} if events else {}
                scale = filter(None, (spec.unit != "s" and spec.unit, spec.zone))
                return time, spec.model and _type_of(spec.model.kind), upcasters, *scale
            case node_specs.Call():
                effects = Columns.with_values, Columns.chosen, Columns.with_keys
                if spec.apply in effects:
                    return effects.index(spec.apply), spec.key_field or spec.function
                return ("peek", spec.function) if spec.with_record else None  # it may set headers
            case node_specs.PooledMap():
                return 0, spec.function
            case node_specs.Branch():
                return "branch", output, spec.conditions[: output + 1]
            case TableSpec() | node_specs.TableOf():
                return None
        return (
            type(spec).__name__,
            str(getattr(spec, "window", "")),
            getattr(spec, "within_ms", None),
            getattr(spec, "how", None),
            node.aggregator and node.aggregator.form,
            output,
            *_own_functions(spec),
        )


def _ports_before_state(topology: Topology) -> set[NodeOutput]:
    ports: set[NodeOutput] = set()
    feeding: set[int] = set()
    for node in reversed(topology.nodes):
        if (node.is_stateful or node.number in feeding) and not is_live(node.spec):
            ports.update(node.inputs)
            feeding.update(port.node for port in node.inputs)
    return ports


def _own_functions(spec: object) -> tuple[object, ...]:
    return tuple(getattr(spec, name, None) for name in ("function", "on_timer", "aggregate"))


def _type_of(kind: Any) -> tuple[object, ...]:
    """The fingerprint of a class lacks the types of its fields."""
    return kind, *map(name_of, all_parts(kind))
