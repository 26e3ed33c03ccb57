"""Describes the operators of a processor as a plain value, without anything that runs.

The idea: operators (steps) are nodes, and each names its inputs. *Repartition topics* divide a
topology: all operators from one topic up to the next repartition topic run in one *task* for each
partition of that topic. A task reads one partition and nothing else, so it sees records in the
order of a log, and a replay gives the same results.

The rule it protects: a step that keeps state reads one topic only, with the records of a key in one
partition. Where keys were changed, or several topics meet, a repartition topic comes first.

`bounded_name` joins the parts of a topic's name, and shortens a long one with a hash.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.names import bounded_name
from aegis_cluster.limits import STREAM_REPARTITIONS_MAX, TOPIC_NAME_CHARS_MAX
from aegis_cluster.stream.aggregates import Aggregator
from aegis_cluster.stream.event_time import PROCESSING_TIME
from aegis_cluster.stream.node_specs import (
    STATEFUL,
    Call,
    PooledMap,
    Process,
    Repartition,
    RunningAggregate,
    Sink,
    Source,
    StreamJoin,
    TableJoin,
    TableLookup,
    TableOf,
    WindowAggregate,
    WriteRows,
    WriteTable,
)
from aegis_cluster.stream.tables.specs import (
    Route,
    TableOutput,
    TableSpec,
    View,
    is_derived,
    is_live,
)
from aegis_cluster.stream.windows import Session, Sliding
from aegis_cluster.wire.view_topics import view_topic

if TYPE_CHECKING:
    from aegis_cluster.stream.database import DatabaseSink


BY_KEYS: Final = "keys"
SINGLE_PARTITION: Final = "whole"
"""The beginnings of the names of repartitions; see `Repartition.is_single`."""


class NodeOutput(NamedTuple):
    """One output of a node. Most nodes have only output 0."""

    node: int
    output: int = 0


@dataclass(frozen=True, slots=True)
class Node:
    """One operator.

    number: its index in the topology.
    inputs: the outputs that feed it.
    is_named: whether the user named it; otherwise its name contains its number.
    converters: the functions of `convert=`, by the version of the state that each returns.
    line: that of the program which has added it.
    """

    number: int
    name: str
    spec: Any
    inputs: tuple[NodeOutput, ...]
    is_named: bool = False
    converters: Mapping[int, Callable[..., Any]] = field(default_factory=dict, hash=False)
    line: str = field(default="", compare=False)

    @property
    def is_stateful(self) -> bool:
        """Whether the operator keeps state."""
        return isinstance(self.spec, (*STATEFUL, TableSpec, Process, WriteTable))

    @property
    def is_known_by_place(self) -> bool:
        """Whether its state could be taken for that of another step. A rebuild follows any change
        of a live table."""
        # A step without a name is identified only by its position in the topology.
        return not self.is_named and not is_live(self.spec)

    @property
    def aggregator(self) -> Aggregator | None:
        """The operator's incremental aggregate, if it has one."""
        aggregate = getattr(self.spec, "aggregate", None)
        return aggregate if isinstance(aggregate, Aggregator) else None

    @property
    def always_stores_values(self) -> bool:
        """Whether it has windows that aggregate their values only when they close."""
        return isinstance(getattr(self.spec, "window", None), Session | Sliding)

    @property
    def stores_values(self) -> bool:
        """Whether it has windows that store their values one by one."""
        has_function = isinstance(self.spec, WindowAggregate) and self.aggregator is None
        return has_function or self.always_stores_values

    @property
    def shape(self) -> str:
        """A description of the settings on which the operator's state depends. An operator of
        another shape cannot read that state as it is; see `migration`."""
        spec = self.spec
        kind = type(spec).__name__
        if isinstance(spec, WindowAggregate):
            form = "values" if self.aggregator is None else self.aggregator.form
            return f"{kind} {spec.window} grace {spec.grace_ms} ms of {form}"
        if isinstance(spec, RunningAggregate):
            return f"{kind} of {spec.aggregate.form}{_until(spec.ttl_ms)}"
        if isinstance(spec, WriteTable):
            return f"{kind} {spec.target.table!r}"
        if isinstance(spec, TableOf):
            return f"{kind}{_until(spec.ttl_ms)}"
        if isinstance(spec, StreamJoin):
            return f"{kind} within {spec.within_ms} ms grace {spec.grace_ms} ms {spec.how}"
        return spec.shape if isinstance(spec, TableSpec) else kind

    @property
    def follows_event_time(self) -> bool:
        """Whether the operator's results depend on when the watermark moves."""
        if isinstance(self.spec, Process):
            return self.spec.on_timer is not None
        has_ttl = isinstance(self.spec, RunningAggregate | TableOf) and self.spec.ttl_ms is not None
        return has_ttl or isinstance(self.spec, WindowAggregate | StreamJoin)

    @property
    def label(self) -> str:
        """The operator's name and shape, which identify its state."""
        return f"{self.name}: {self.shape}"


def changes_keys(node: Node) -> bool:
    """Whether a node is a `key_by`."""
    return isinstance(node.spec, Call) and node.spec.key_field is not None


def follows_key_by(topology: Topology, node: Node) -> bool:
    """Whether a `key_by` is upstream of a node."""
    upstream = {port.node for port in node.inputs}
    for earlier in reversed(topology.nodes[: node.number]):
        if earlier.number in upstream:
            if changes_keys(earlier):
                return True
            upstream.update(port.node for port in earlier.inputs)
    return False


def has_text_keys(topology: Topology, join: Node) -> bool:
    """Whether a join compares its keys as messages have them; see `Repartition.as_text`."""
    return len(join.inputs) == 2 and getattr(
        topology.nodes[join.inputs[0].node].spec, "as_text", False
    )


def _until(ttl_ms: int | None) -> str:
    return "" if ttl_ms is None else f", kept {ttl_ms} ms"


def own_topic(beginning: str, ending: str) -> str:
    """Return the name of an application's internal topic, shortened if it is too long."""
    return bounded_name(beginning, ending, bytes_max=TOPIC_NAME_CHARS_MAX)


@lru_cache(maxsize=16)
def _possible_repartitions(application_id: str) -> dict[str, str]:
    numbers = range(1, STREAM_REPARTITIONS_MAX + 1)
    names = (f"{kind}-{number}" for kind in (BY_KEYS, SINGLE_PARTITION) for number in numbers)
    return {own_topic(f"{application_id}.{name}", ".repartition"): name for name in names}


@dataclass(frozen=True)
class Topology:
    """All operators of an application. Each one follows those that feed it. Its methods are for
    this package."""

    application_id: str
    nodes: tuple[Node, ...]
    _feeds: dict[NodeOutput, list[Node]] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        feeds: dict[NodeOutput, list[Node]] = {}
        for node in self.nodes:
            for port in node.inputs:
                feeds.setdefault(port, []).append(node)
        object.__setattr__(self, "_feeds", feeds)

    def fed_by(self, port: NodeOutput) -> list[Node]:
        """Return the nodes that read an output."""
        return self._feeds.get(port, [])

    def behind(self, nodes: Iterable[Node]) -> list[Node]:
        """Return the nodes that these feed, also through others, in order."""
        reached = {node.number for node in nodes}
        found = []
        for node in self.nodes:
            if any(port.node in reached for port in node.inputs):
                reached.add(node.number)
                found.append(node)
        return found

    @cached_property
    def with_metadata(self) -> set[int]:
        """The nodes that pass headers and windows on, because a later one needs them."""
        numbers: set[int] = set()
        for node in reversed(self.nodes):
            if node.number in numbers or getattr(node.spec, "with_record", False):
                for port in node.inputs:
                    # Of a window's outputs, only the late records have earlier metadata.
                    writer = self.nodes[port.node].spec
                    if not isinstance(writer, WindowAggregate) or port.output == 1:
                        numbers.add(port.node)
        return numbers

    @cached_property
    def before_tables(self) -> set[int]:
        """The steps of live tables, and all nodes that feed them."""
        numbers: set[int] = set()
        for node in reversed(self.nodes):
            if node.number in numbers or is_live(node.spec):
                numbers |= {node.number, *(port.node for port in node.inputs)}
        return numbers

    @cached_property
    def behind_tables(self) -> set[int]:
        """All nodes that steps of live tables feed."""
        return {
            node.number for node in self.behind(node for node in self.nodes if is_live(node.spec))
        }

    @cached_property
    def from_state(self) -> set[int]:
        """The steps with state, and all nodes that they feed."""
        steps = [node for node in self.nodes if node.is_stateful]
        return {node.number for node in (*steps, *self.behind(steps))}

    def is_read_as_changes(self, topic: str) -> bool:
        """Whether all sources of a topic read it as a CDC change feed."""
        readers = (getattr(root.spec, "reader", None) for root in self.roots(topic))
        return all(reader is not None and reader.is_feed for reader in readers)

    def has_tables(self, topic: str) -> bool:
        """Whether a topic's tasks take part in a rebuild of live tables."""
        return any(root.number in self.before_tables for root in self.roots(topic))

    @cached_property
    def may_lag(self) -> bool:
        """Whether live tables may fall behind. A stream that joins one would get outdated rows."""
        later = self.behind(node for node in self.nodes if isinstance(node.spec, TableOutput))
        return not any(isinstance(node.spec, TableLookup) for node in later)

    @cached_property
    def awaited(self) -> set[int]:
        """The nodes for whose rows a later live table or join waits."""
        numbers: set[int] = set()
        for node in reversed(self.nodes):
            if (
                node.number in numbers
                or is_derived(node.spec)
                or isinstance(node.spec, TableLookup)
            ):
                numbers.update(port.node for port in node.inputs)
        return numbers

    def carries_rows(self, node: Node) -> bool:
        """Whether a node is a repartition between two steps of live tables."""
        is_repartition = isinstance(node.spec, Repartition)
        return is_repartition and isinstance(self.nodes[node.inputs[-1].node].spec, Route)

    def feeds_state(self, topic: str) -> bool:
        """Whether the records of a topic reach a step with state, in any task."""
        return any(node.is_stateful for node in self.behind(self.roots(topic)))

    def repartition_topic(self, node: Node) -> str:
        """Return the name of a repartition node's topic."""
        return self._own(f".{node.name}", ".repartition")

    @property
    def possible_repartitions(self) -> dict[str, str]:
        """The names that repartition nodes can have, by their topics, in order."""
        return dict(_possible_repartitions(self.application_id))

    def changelog_topic(self, topic: str) -> str:
        """Return the name of the changelog for the tasks of a topic."""
        short_name = topic.removeprefix(f"{self.application_id}.")
        # The name contains the number of dots in the id. Otherwise application "a" with topic "b.c"
        # and application "a.b" with topic "c" would share a changelog.
        dots = self.application_id.count(".")
        return self._own(f".{short_name}", f".changelog{f'-{dots}' if dots else ''}")

    @cached_property
    def views(self) -> list[Node]:
        return [node for node in self.nodes if isinstance(node.spec, View)]

    def view_topic(self, node: Node) -> str:
        """Return the name of the topic with a view's rows."""
        return view_topic(self.application_id, node.name)

    @property
    def shown_topic(self) -> str:
        """The name of the topic that says how far the views have come."""
        return self._own("", ".shown")

    @property
    def has_pool(self) -> bool:
        """Whether some functions run in other processes."""
        return any(isinstance(node.spec, PooledMap) for node in self.nodes)

    @property
    def progress_topic(self) -> str:
        """The name of the topic in which processes share their event time."""
        return self._own("", ".progress")

    @property
    def late_topic(self) -> str:
        """The name of the topic for records that came later than their grace allows."""
        return self._own("", ".late")

    @property
    def has_late_topic(self) -> bool:
        return any(
            isinstance(node.spec, WindowAggregate | StreamJoin)
            and not self.fed_by(NodeOutput(node.number, 1))
            for node in self.nodes
        )

    @property
    def questions_topic(self) -> str:
        """The name of the topic in which processes ask each other for state."""
        return self._own("", ".questions")

    @property
    def topology_topic(self) -> str:
        """The name of the topic with the application's stored topology."""
        return self.changelog_topic("__topology")

    @property
    def database_sinks(self) -> list[DatabaseSink]:
        return [node.spec.target for node in self.nodes if isinstance(node.spec, WriteRows)]

    @property
    def offsets_topic(self) -> str:
        """The name of the topic with the offsets that belong to the application's state."""
        return self.changelog_topic("__offsets")

    def _own(self, what: str, ending: str) -> str:
        return own_topic(self.application_id + what, ending)

    @cached_property
    def source_topics(self) -> list[str]:
        """The topics that sources read, sorted."""
        topics: set[str] = set()
        for node in self.nodes:
            if isinstance(node.spec, Source):
                topics.update(node.spec.topics)
        return sorted(topics)

    @cached_property
    def repartitions(self) -> dict[str, Node]:
        """The repartition nodes by topic, in order of the nodes."""
        return {
            self.repartition_topic(node): node
            for node in self.nodes
            if isinstance(node.spec, Repartition)
        }

    @cached_property
    def ordered(self) -> dict[str, bool]:
        """The repartition topics on the way to a join with a table, whose records are processed in
        the order in which their sources were stored. True: a step on that way follows event time,
        so every watermark has to keep its place in that order, too."""
        on_the_way: dict[int, bool] = {}
        for node in reversed(self.nodes):
            if node.number in on_the_way or isinstance(node.spec, TableLookup | TableJoin):
                is_timed = on_the_way.get(node.number, False) or node.follows_event_time
                for port in node.inputs:
                    on_the_way[port.node] = on_the_way.get(port.node, False) or is_timed
        return {
            topic: on_the_way[node.number]
            for topic, node in self.repartitions.items()
            if node.number in on_the_way
        }

    @property
    def task_topics(self) -> list[str]:
        """All topics that tasks read."""
        return [*self.source_topics, *self.repartitions]

    @property
    def sink_topics(self) -> list[str]:
        """The topics that sinks write, sorted."""
        return sorted({node.spec.topic for node in self.nodes if isinstance(node.spec, Sink)})

    def roots(self, topic: str) -> list[Node]:
        """Return the nodes at which the tasks of a topic begin."""
        repartition = self.repartitions.get(topic)
        if repartition is not None:
            return [repartition]
        return [node for node in self._steps.get(topic, ()) if not node.inputs]

    def steps(self, topic: str) -> list[Node]:
        """Return the nodes that run in the tasks of a topic, in order. Tasks end at repartition
        nodes that are not their roots."""
        return [*self._steps.get(topic, ())]

    @cached_property
    def _steps(self) -> dict[str, list[Node]]:
        """The steps of all topics, found in one pass over the nodes."""
        steps: dict[str, list[Node]] = {}
        repartition_topics = {node.number: topic for topic, node in self.repartitions.items()}
        after: list[set[str]] = []  # for each node, the topics whose tasks get its outputs
        for node in self.nodes:
            topics = {topic for port in node.inputs for topic in after[port.node]}
            if isinstance(node.spec, Source):
                topics = {*node.spec.topics}
            after.append(
                {repartition_topics[node.number]} if node.number in repartition_topics else topics
            )
            for topic in sorted(topics | after[-1]):
                steps.setdefault(topic, []).append(node)
        return steps

    def stateful(self, topic: str) -> list[Node]:
        """Return the nodes with state that run in the tasks of a topic."""
        return [node for node in self.steps(topic) if node.is_stateful]

    def shape_of(self, topic: str) -> dict[str, str]:
        """Return the labels of the steps with state in a topic's tasks, by number."""
        return {str(node.number): node.label for node in self.stateful(topic)}

    def upstream(self, topic: str) -> Iterator[str]:
        """Yield the topics whose tasks write to this repartition topic."""
        return iter(self._upstream.get(topic, ()))

    @cached_property
    def _upstream(self) -> dict[str, list[str]]:
        writers: dict[int, list[str]] = {}
        for topic in self.task_topics:
            for node in self.steps(topic):
                writers.setdefault(node.number, []).append(topic)
        return {
            topic: [other for other in writers[node.number] if other != topic]
            for topic, node in self.repartitions.items()
        }

    @cached_property
    def by_clock(self) -> set[str]:
        """The topics whose tasks use the time of processing, or follow tasks that do."""
        sources = (node.spec for node in self.nodes if isinstance(node.spec, Source))
        topics = {
            topic
            for source in sources
            if source.timestamp is PROCESSING_TIME
            for topic in source.topics
        }
        for topic in self.repartitions:
            if not topics.isdisjoint(self.upstream(topic)):
                topics.add(topic)
        return topics
