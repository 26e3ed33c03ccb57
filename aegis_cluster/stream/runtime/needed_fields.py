"""Finds the topics of which a processor reads only some fields, so that no others are decoded."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from aegis_cluster.client.read.message_batch import UNDECODED
from aegis_cluster.stream.common.bytecode import keys_looked_up
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.node_specs import Call, FlatMap, RunningAggregate, WindowAggregate
from aegis_cluster.stream.operators.terms import batch_aggregator_of
from aegis_cluster.stream.tables.logged import reads_messages
from aegis_cluster.stream.topology import Node, NodeOutput, Topology
from aegis_cluster.stream.windows import Hopping, Tumbling
from aegis_cluster.wire.json_batches import DictKeys, joined_fields

type NeededFields = frozenset[str] | None
"""None: the whole value."""


def needed_fields(topology: Topology) -> dict[str, frozenset[str]]:
    """Return the fields by topic. Other topics are needed whole."""
    found = {}
    for topic in topology.source_topics:
        needs = joined_fields(_of_source(topology, root) for root in topology.roots(topic))
        if topology.is_read_as_changes(topic) or all(map(reads_messages, topology.roots(topic))):
            found[topic] = UNDECODED
        elif needs is not None:
            found[topic] = needs
    return found


def _of_source(topology: Topology, node: Node) -> NeededFields:
    source = node.spec
    if source.model is not None:  # it reads the stored bytes
        return frozenset()
    if source.reader is not None:
        return None
    time: NeededFields = frozenset([source.timestamp] if isinstance(source.timestamp, str) else [])
    if callable(source.timestamp):
        time = _of_function(source.timestamp)
    return joined_fields([time, *_of_followers(topology, node)])


def _of_followers(topology: Topology, node: Node) -> Iterable[NeededFields]:
    # Output 1 of a window has its late records.
    return (_of_step(topology, step) for step in topology.fed_by(NodeOutput(node.number)))


def _of_step(topology: Topology, node: Node) -> NeededFields:
    """A step that stores values or sends them on needs them whole."""
    spec = node.spec
    if isinstance(spec, Call | FlatMap) and spec.with_record:
        return None
    if isinstance(spec, FlatMap):
        return _of_function(spec.function)
    if isinstance(spec, Call):
        used = _of_function(spec.function, position=int(spec.with_key))
        if spec.key_field:
            used = DictKeys([spec.key_field])
        replaces_values = spec.apply is Columns.with_values
        return used if replaces_values else joined_fields([used, *_of_followers(topology, node)])
    keeps_no_values = isinstance(spec, RunningAggregate) or (
        isinstance(spec, WindowAggregate)
        and isinstance(spec.window, Tumbling | Hopping)
        and not topology.fed_by(NodeOutput(node.number, 1))
    )
    batch_aggregator = batch_aggregator_of(node.aggregator) if keeps_no_values else None
    return None if batch_aggregator is None else batch_aggregator.fields


def _of_function(function: Callable[..., Any], position: int = 0) -> NeededFields:
    keys = keys_looked_up(function, position)
    return None if keys is None else DictKeys(keys)
