"""Splits the state of a source's task by the new partitions of its keys, and merges such parts.

An *export* is the state that one task hands to another. It has the format of a whole task's state,
so it can be migrated if the application is edited before it is merged. Exports wait in the
receiver's partition of the changelog, under a prefix that no step reads.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.deployments.deployment import superseded
from aegis_cluster.stream.deployments.migration import GENERATION, migrate
from aegis_cluster.stream.operators.stored_values import moved_position
from aegis_cluster.stream.operators.waiting_lookups import PARKED_TAG, WaitingLookups
from aegis_cluster.stream.stores.state import (
    CHECKPOINT_KEY,
    CLOSED_UNTIL_TAG,
    NO_TIME,
    TIME_BYTES,
    MemoryStore,
    TaskState,
    entries,
    key_bytes,
    prefix_of,
    split_key,
)
from aegis_cluster.stream.stores.step_numbers import labels_of
from aegis_cluster.stream.tables import logged, specs
from aegis_cluster.stream.tables.rebuild import Progress
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node, Topology

_EXPORTS: Final = b"\xff\xffexport"
_SINK_TAG: Final = b"o"


class _Keyed(NamedTuple):
    """The entries of a step with one tag.

    key_at: the number of bytes between the tag and the user's key.
    has_position: whether they end with the position of a stored value.
    """

    key_at: int = 0
    has_position: bool = False


_BY_KEY: Final = _Keyed()
_BY_TIME: Final = _Keyed(TIME_BYTES)
_VALUES: Final = _Keyed(has_position=True)
_EXPIRY: Final = {b"d": _BY_KEY, b"x": _BY_TIME}
_FAILED_ROWS: Final = {b"!": _Keyed(1)}
KEYED_TAGS: Final[Mapping[type[Any], Mapping[bytes, _Keyed]]] = {
    spec.WindowAggregate: {b"v": _VALUES, b"s": _BY_KEY}
    | dict.fromkeys((b"w", b"f", b"p", b"e"), _BY_TIME),
    spec.RunningAggregate: {b"a": _BY_KEY} | _EXPIRY,
    spec.TableOf: {b"t": _BY_KEY} | _EXPIRY,
    spec.Process: {b"k": _BY_KEY, b"m": _BY_TIME},
    spec.StreamJoin: {b"l": _VALUES, b"r": _VALUES, b"e": _Keyed(TIME_BYTES + 1, True)},
    spec.TableJoin: {b"l": _BY_KEY, b"r": _BY_KEY},
    spec.TableLookup: {b"t": _BY_KEY, b"k": _BY_KEY, PARKED_TAG: _BY_KEY},
    specs.Route: {b"r": _BY_KEY} | _FAILED_ROWS,
    specs.TableOutput: dict.fromkeys((b"s", b"n", b"k"), _BY_KEY) | _FAILED_ROWS,
}
"""The state that moves with its key. All else belongs to the task."""


class Entry(NamedTuple):
    """An entry of a step's state. `name` is its whole key in the store, and `key` the user's."""

    node: Node
    name: bytes
    value: bytes
    key: Any
    has_position: bool


class SplitKey(Exception):
    """Two tasks have state for one key. args: the step's name, and the key."""


def partition_of(context: Context, key: str | bytes, count: int) -> int:
    """Return the partition among `count` to which the source's producers send a key."""
    name = key.encode(errors="surrogatepass") if isinstance(key, str) else key
    return partition_for(name, count, context.partitioner)


def export_prefix(*place: str | int) -> bytes:
    return _EXPORTS + key_bytes(place)


def tags_of(topology: Topology, node: Node) -> Mapping[bytes, _Keyed]:
    if logged.reads_messages(topology.nodes[node.inputs[0].node]):
        return {}  # views keep all messages, whatever their keys
    return KEYED_TAGS.get(type(node.spec), {})


def keyed_entries(context: Context) -> Iterator[Entry]:
    """Yield all state of a task that belongs to a key. Its steps have to be flushed."""
    for node in context.topology.stateful(context.source.topic):
        for tag, (key_at, has_position) in tags_of(context.topology, node).items():
            prefix = context.state.prefix_of(node.number, tag)
            for rest, value in entries(context.state, prefix):
                yield Entry(node, prefix + rest, value, split_key(rest[key_at:])[0], has_position)


def split(
    context: Context, generation: int, count: int, end: int, *, moves_keys: bool
) -> Iterator[tuple[int, bytes, bytes]]:
    """Delete the state of the keys that leave a task. Yields the partition, name and value of each
    entry of its exports.

    generation: of the deployment.
    count: the new number of partitions.
    end: the offset after the task's last record.
    """
    state = context.state
    topic, partition = context.source
    for lookups in _waiting_lookups(context):
        lookups.park()
    labels = labels_of(context.topology, topic, state.numbers)
    shared = {
        name: value
        for number in map(int, labels)
        for name in (prefix_of(number, CLOSED_UNTIL_TAG), prefix_of(number, _SINK_TAG))
        if (value := state.get(name)) is not None
    }
    shared[CHECKPOINT_KEY] = pack([end, context.time.watermark, {}, labels])
    shared[GENERATION] = pack(generation)
    for other in range(count):
        if other != partition:
            yield from ((other, name, value) for name, value in shared.items())
    for entry in keyed_entries(context) if moves_keys else ():
        if (
            entry.key is not None
            and (owner := partition_of(context, entry.key, count)) != partition
        ):
            state.delete(entry.name)
            name = moved_position(entry.name, end) if entry.has_position else entry.name
            yield owner, name, entry.value


def merge(
    context: Context, deployment: Deployment, rows: list[tuple[bytes, bytes]]
) -> Iterator[None]:
    """Add an export to a task's state, and yield after each entry. Raises `SplitKey`."""
    topology = context.topology
    topic = context.source.topic
    export = TaskState(MemoryStore())
    export.put_many(dict(rows))
    if unpack(export.get(GENERATION) or pack(0)) > deployment.generation:
        raise superseded(topology.application_id)
    is_edited = export.get(GENERATION) != pack(deployment.generation)
    migrate(export, topology, topic, deployment)
    _, watermark, _, labels, *_ = unpack(export.get(CHECKPOINT_KEY) or pack([0, NO_TIME, {}, {}]))
    numbers = {label: int(number) for number, label in labels.items()}
    nodes = [node for node in topology.stateful(topic) if node.label in numbers]
    export.numbers = {node.number: numbers[node.label] for node in nodes}
    for node in nodes:
        _merge_shared(context, node, export, watermark)
        for tag, keyed in tags_of(topology, node).items():
            prefix = context.state.prefix_of(node.number, tag)
            for rest, value in entries(export, export.prefix_of(node.number, tag)):
                if context.state.replace(prefix + rest, value) is not None:
                    raise SplitKey(node.name, split_key(rest[keyed.key_at :])[0])
                yield
    if is_edited and (bases := Progress.of(export).bases):  # its rows have missed a rebuild
        progress = context.rebuild.progress
        progress.bases = bases
        progress.is_active = progress.is_repeat = True
        progress.is_ready = False


def end_merges(context: Context) -> None:
    for lookups in _waiting_lookups(context):
        lookups.unpark()


def _merge_shared(context: Context, node: Node, export: TaskState, watermark: int) -> None:
    """Keep windows closed that the sender has closed early, and a table's columns known."""
    state = context.state
    closed = export.closed_until(node.number, watermark)
    if closed > state.closed_until(node.number, context.time.watermark):
        state.put(state.prefix_of(node.number, CLOSED_UNTIL_TAG), pack([NO_TIME, closed]))
    theirs = export.get(export.prefix_of(node.number, _SINK_TAG))
    if isinstance(node.spec, spec.WriteTable) and theirs is not None:
        name = state.prefix_of(node.number, _SINK_TAG)
        first, end, null_row = unpack(state.get(name) or pack([0, 0, {}]))
        state.replace(name, pack([first, end, null_row | unpack(theirs)[2]]))


def _waiting_lookups(context: Context) -> Iterator[WaitingLookups]:
    for node in context.topology.stateful(context.source.topic):
        if isinstance(node.spec, spec.TableLookup):
            yield WaitingLookups(context.state, node.number)
