"""The cluster's record of an application: its steps with state, and where that state is.

A deployment describes a topology without its functions. So it can be stored, and the next version
of the application can be compared with it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field

from aegis_cluster.client.plans import short_id
from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.deployments.functions import StreamFingerprints
from aegis_cluster.stream.node_specs import (
    Call,
    Merge,
    Repartition,
    Sink,
    Source,
    TableLookup,
    WriteRows,
    WriteTable,
)
from aegis_cluster.stream.sinks.table_sink import address_digest
from aegis_cluster.stream.tables.specs import (
    DERIVED,
    CapturedTable,
    GroupBy,
    TableSpec,
    View,
)

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology

_MESSAGE_KEY = "the message's key"


class StoredStep(Struct, frozen=True):
    """A step with state.

    topic: the one whose tasks run it.
    behind: the steps with state and the sinks that it feeds.
    inputs: where the records of each input come from (`origins_of`); empty if not known.
    fields: what its keys and aggregates read, in words, unless a function does that.
    is_automatic: whether Aegis has added the step, and not the user.
    digest: of a live table's functions, or of the address of a table sink; empty if not known.
    functions: for a step of a stream, the fingerprints on which its state depends, by their role.
    version: of its state, which `convert=` raises.
    converter: the fingerprint of the function for that version.
    dialect: of a view, "source" or "duckdb"; empty if a release up to 0.7 has stored it.
    """

    name: str
    shape: str
    topic: str
    behind: tuple[str, ...] = ()
    inputs: tuple[tuple[str, ...], ...] = ()
    fields: dict[str, str] = field(default_factory=dict)
    is_automatic: bool = False
    digest: str = ""
    functions: dict[str, str] = field(default_factory=dict)
    version: int = 0
    converter: str = ""
    dialect: str = ""

    @property
    def is_live(self) -> bool:
        return is_live_shape(self.shape)

    @property
    def is_output(self) -> bool:
        return self.shape.startswith("TableOutput")

    @property
    def is_view(self) -> bool:
        return self.shape.startswith("View ")

    @property
    def is_table_sink(self) -> bool:
        return self.shape.startswith("WriteTable ")


class Backfill(Struct, frozen=True):
    """A backfill: new steps that get the records which the application had read before them.

    topics: the sources that are read again.
    sinks: those that get the results of these records.
    outputs: those of live tables, which send all their rows instead.
    """

    steps: tuple[str, ...] = ()
    topics: tuple[str, ...] = ()
    sinks: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ()


class WaitingRecords(Struct, frozen=True):
    """The records that an earlier version has left in a repartition topic.

    fingerprint: of the steps that have made them.
    ends: by partition, the offset after them.
    steps: those that were added after these steps, and that they have yet to pass.
    """

    fingerprint: str
    ends: dict[int, int]
    steps: tuple[str, ...] = ()


class Failure(Struct, frozen=True):
    """The failure of a step at which the application has last stopped.

    id: as for `aegis stream skip`.
    position: the committed offset of its task then.
    before: once a correction is deployed, the fingerprints of the state by step. They count again
        if the record still fails.
    """

    step: str
    id: str
    topic: str
    partition: int
    position: int
    before: dict[str, dict[str, str]] = field(default_factory=dict)


class Deployment(Struct, frozen=True):
    """One record of an application's topology topic.

    number: counts these records.
    generation: rises whenever the steps with state change.
    revision: the version number that the user has given the application.
    unfinished: "reset" or "delete" while that command works.
    is_deployed: False if no worker has stored its topology since the beginning, or since a reset.
    tables: the sources that only feed the tables of joins.
    sinks, repartitions: also those of earlier versions.
    dropped: the generation that has dropped each step.
    floors: by log id, an offset before which nothing is left to process.
    histories: for each table sink, the generation in which its state began.
    rebuilt: the generation in which the live tables were last computed again.
    distributed: that in which they last left the only task of a source, which had grown.
    reset: that of the last reset which has left the state of outputs.
    resent: the generation in which each output sends all rows.
    is_guarded: `unfinished` means nothing. Releases 0.5 to 0.7 store both during a rebuild.
    skips: the ids of the failures that `aegis stream skip` has named, the oldest first.
    repartitioned: by repartition topic, the fingerprint of the steps that write to it.
    waiting: by repartition topic, the records of earlier versions, the oldest first.
    record_versions: for each repartition topic whose records can be made again from the sources,
        the number of the deployment that last edited the steps before it; 0 if none has.
    conversions: by step and version of its state, the generation that converts it.
    repeated: those of these generations that follow a deployment of an earlier release. That
        forgets the versions, so the state may have them already.
    kept_rows: the table sinks that did not empty their tables, each with the time before which
        it leaves the rows of windows alone.
    written: by the shape of an earlier table sink, the fingerprint of its rows.
    overwritten: the tables whose rows a `DatabaseSink` of any version may have replaced.
    may_replace_rows: the last reset has accepted that tables lose rows.
    logs: for each source, the id of its first log when the steps last changed.
    read_again: for each source, the generation in which steps last got its old records.
    exemptions: `keep=` and its like, as the last version has given them; None up to release 0.7.
    replaced: the versions of this revision that edits have replaced; see `version_of`.
    alone: by step, the fingerprint of its own functions, without the steps before it.
    edited_ms: when one of these last changed.
    table_ends: for each join with a table, the time after the last row that was stored at its first
        start. Earlier records wait for their rows until then.
    table_deadlines: for each join whose table was empty then, the time until which records
        wait for its first rows. Once these are stored, the join is in `table_ends` too.
    """

    number: int
    generation: int = 0
    revision: int = 0
    unfinished: str = ""
    is_deployed: bool = False
    steps: tuple[StoredStep, ...] = ()
    sources: tuple[str, ...] = ()
    tables: tuple[str, ...] = ()
    sinks: tuple[str, ...] = ()
    repartitions: tuple[str, ...] = ()
    fill: Backfill = Backfill()
    dropped: dict[str, int] = field(default_factory=dict)
    floors: dict[int, int] = field(default_factory=dict)
    histories: dict[str, int] = field(default_factory=dict)
    rebuilt: int = 0
    reset: int = 0
    resent: dict[str, int] = field(default_factory=dict)
    is_guarded: bool = False
    skips: tuple[str, ...] = ()
    repartitioned: dict[str, str] = field(default_factory=dict)
    waiting: dict[str, tuple[WaitingRecords, ...]] = field(default_factory=dict)
    record_versions: dict[str, int] = field(default_factory=dict)
    conversions: dict[str, dict[int, int]] = field(default_factory=dict)
    repeated: tuple[int, ...] = ()
    kept_rows: dict[str, int] = field(default_factory=dict)
    written: dict[str, str] = field(default_factory=dict)
    overwritten: tuple[str, ...] = ()
    may_replace_rows: bool = False
    logs: dict[str, int] = field(default_factory=dict)
    read_again: dict[str, int] = field(default_factory=dict)
    distributed: int = 0
    exemptions: dict[str, dict[str, str]] | None = None
    replaced: tuple[str, ...] = ()
    failure: Failure | None = None
    alone: dict[str, str] = field(default_factory=dict)
    edited_ms: int = 0
    table_ends: dict[str, int] = field(default_factory=dict)
    table_deadlines: dict[str, int] = field(default_factory=dict)

    @property
    def empty_tables(self) -> set[str]:
        """The joins whose tables may have no row yet."""
        return self.table_deadlines.keys() - self.table_ends.keys()

    def next_generation(self, now_ms: int) -> int:
        """A generation follows the clock, so that none repeats if stored deployments are lost."""
        return max(self.generation + 1, now_ms)

    @property
    def is_of_earlier_release(self) -> bool:
        """Whether a release that knows no functions of streams has stored its steps."""
        return bool(self.steps) and not any(step.functions for step in self.steps)

    @property
    def table_functions(self) -> dict[str, str]:
        """As `written`, with the present table sinks."""
        sinks = (step for step in self.steps if step.is_table_sink)
        return self.written | {sink.shape: sink.functions.get("input", "") for sink in sinks}

    @property
    def places(self) -> set[tuple[str, str, str]]:
        """The name, shape and topic of each step. Workers that differ in them cannot share work."""
        return {(step.name, step.shape, step.topic) for step in self.steps}


def superseded(application_id: str) -> TopologyChanged:
    return TopologyChanged(
        f"Since this worker has started, {application_id} was reset, deleted, or deployed with"
        " other steps. Start the worker again, with the current version."
    )


def version_of(steps: Iterable[StoredStep]) -> str:
    """Return a name for the code of some steps."""
    return short_id(
        sorted(short_id(step.shape, step.functions, step.digest * step.is_live) for step in steps)
    )


def is_live_shape(shape: str) -> bool:
    return shape.partition(" ")[0] in {kind.__name__ for kind in (*DERIVED, CapturedTable)}


def stored_steps(topology: Topology) -> tuple[StoredStep, ...]:
    """Describe the steps with state. Those of each topic are in the order in which they run."""
    origins = origins_of(topology)
    fingerprints = StreamFingerprints(topology)
    return tuple(
        StoredStep(
            node.name,
            node.shape,
            topic,
            names_behind(topology, node),
            tuple(tuple(sorted(_at(topology, origins, port))) for port in node.inputs),
            _fields(topology, node),
            isinstance(node.spec, TableSpec) and node.spec.is_automatic,
            address_digest(node.spec.target)
            if isinstance(node.spec, WriteTable)
            else fingerprints.of_table(node),
            fingerprints.of_state(node),
            max(node.converters, default=0),
            fingerprints.of_converter(node),
            node.spec.dialect if isinstance(node.spec, View) else "",
        )
        for topic in topology.task_topics
        for node in topology.stateful(topic)
    )


def sink_name(node: Node) -> str:
    """Return what identifies a sink from one version to the next; "" for other nodes."""
    spec = node.spec
    if isinstance(spec, Sink):
        return f"topic {spec.topic}"
    if isinstance(spec, WriteRows) or (isinstance(spec, Call) and spec.is_sink):
        return f"sink {node.name}" if node.is_named else "a sink without a name"
    return ""


def sink_names(topology: Topology) -> set[str]:
    return {sink_name(node) for node in topology.nodes} - {""}


def origins_of(topology: Topology) -> dict[int, set[str]]:
    """Return where the records of each node come from: a topic, a space, and a pattern of its
    tables or streams. A lookup passes on the records of its stream only."""
    origins: dict[int, set[str]] = {}
    for node in topology.nodes:
        spec = node.spec
        if isinstance(spec, Source):
            parts = ("*",) if spec.reader is None else spec.reader.parts
            origins[node.number] = {f"{topic} {part}" for topic in spec.topics for part in parts}
        else:
            ports = node.inputs[:1] if isinstance(spec, TableLookup) else node.inputs
            origins[node.number] = {
                origin for port in ports for origin in _at(topology, origins, port)
            }
    return origins


def topic_of(origin: str) -> str:
    return origin.partition(" ")[0]


def captured_feeds(topology: Topology) -> set[str]:
    return {node.spec.feed for node in topology.nodes if isinstance(node.spec, CapturedTable)}


def table_feeds(topology: Topology) -> set[str]:
    """Return the feeds that are read for captured tables only."""
    sources = (node.spec for node in topology.nodes if isinstance(node.spec, Source))
    others = {t for s in sources if not _is_captured(s) for t in s.topics}
    return captured_feeds(topology) - others


def _is_captured(source: Source) -> bool:
    return source.reader is not None and source.reader.is_table and source.reader.is_feed


def table_sources(topology: Topology) -> tuple[str, ...]:
    """Return the sources whose records end only in the tables of joins, or make captured tables."""
    origins = origins_of(topology)
    feeding = {port.node for node in topology.nodes for port in node.inputs}
    ends = (node for node in topology.nodes if node.number not in feeding)
    streams = {topic_of(origin) for node in ends for origin in origins[node.number]}
    streams -= captured_feeds(topology)
    return tuple(topic for topic in topology.source_topics if topic not in streams)


def _at(topology: Topology, origins: Mapping[int, set[str]], port: NodeOutput) -> set[str]:
    return origins[writer_of(topology, port).number]


def writer_of(topology: Topology, port: NodeOutput) -> Node:
    """Return the node whose records a port has. A repartition only passes them on."""
    node = topology.nodes[port.node]
    if isinstance(node.spec, Repartition):
        return topology.nodes[node.inputs[port.output].node]
    return node


def names_behind(topology: Topology, step: Node) -> tuple[str, ...]:
    names = {node.name if node.is_stateful else sink_name(node) for node in topology.behind([step])}
    return tuple(sorted(names - {""}))


def _fields(topology: Topology, step: Node) -> dict[str, str]:
    roles = zip(("key", "second key"), step.inputs, strict=False)
    fields = {role: _key_field(topology, port) for role, port in roles}
    if (aggregator := step.aggregator) is not None:
        read = aggregator._fields_read("value")  # noqa: SLF001
        fields |= {role: f"the field {name!r}" for role, name in read.items()}
    return {role: name for role, name in fields.items() if name}


def has_message_keys(topology: Topology, port: NodeOutput) -> bool:
    """Whether the records at a port have the keys of a topic's messages."""
    return _key_field(topology, port) == _MESSAGE_KEY


def _key_field(topology: Topology, port: NodeOutput) -> str:
    """Return what the keys at a port are; "" if that is unknown."""
    node = writer_of(topology, port)
    while node.inputs:
        if isinstance(node.spec, Merge | CapturedTable | GroupBy | View):
            return ""
        if isinstance(node.spec, Call) and node.spec.key_field is not None:
            return node.spec.key_field and f"the field {node.spec.key_field!r}"
        node = writer_of(topology, node.inputs[0])
    return _MESSAGE_KEY
