"""Finds the message at which a step has failed, and who else has got it.

With `on_error="dead_letter"`, a record in a repartition topic carries its `Provenance`, so that its
dead letter has the key, time and headers of the source's message.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import Message
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.common.failure_ids import record_id
from aegis_cluster.stream.deployments.deployment import sink_name
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.record import decoded_headers
from aegis_cluster.stream.runtime.repartition import WATERMARK_KIND
from aegis_cluster.stream.topology import NodeOutput, own_topic
from aegis_cluster.wire.payload import decode_payload
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import FailedRecord
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.topology import Node, Topology

SOURCE: Final = "source"
REACHED: Final = "reached"
APPLICATION: Final = "application"
"""The headers that only some dead letters have."""
_PLACE: Final = re.compile(r"(.+)/([0-9]{1,9})@([0-9]{1,18})")


class Provenance(NamedTuple):
    """The source's message from which a record was made.

    place: its topic, partition and offset, as in `orders/0@17`.
    """

    place: str
    key: Any
    time_ms: int
    headers: list[Any]


class Original(NamedTuple):
    """The contents of a dead letter.

    place: as in `Provenance`, for a record behind a repartition.
    """

    message: Message
    place: str = ""


def provenance_of(task: Task, records: Records, offset: int) -> list[Any] | None:
    """Return the `Provenance` of a record in a batch of a source, as it is stored."""
    index = bisect_left(records.offsets, offset)
    if records.offsets[index : index + 1] != [offset]:
        return None
    stored = records.columns
    headers = [*map(list, stored.headers[index])] if stored and stored.has_headers else []
    return [record_id(task.source, offset), records.keys[index], records.timestamps[index], headers]


def original_of(task: Task, dead: FailedRecord, records: Records | None) -> Original:
    """Return the record at which a step failed. It is empty if the step failed because event time
    advanced."""
    if dead.window is None and task.join_buffer and dead.offset in task.join_buffer.taken:
        return repartitioned(task.join_buffer.taken[dead.offset][0])
    if records is None or dead.window is not None:
        return Original(Message())
    index = bisect_left(records.offsets, dead.offset)
    if records.offsets[index : index + 1] != [dead.offset]:
        return Original(Message())
    if task.is_behind_repartition:
        return repartitioned(records.values[index])
    # The payload is decoded again, since functions may have changed their values.
    stored = records.columns.part(index, index + 1)
    payload = decode_payload(stored.values[0], stored.headers[0])
    key = records.keys[index]
    return Original(_message(key, payload, records.timestamps[index], stored.headers[0]))


def repartitioned(data: bytes) -> Original:
    """Return the contents of the dead letter for a record in a repartition topic."""
    kind, *fields = unpack(data)
    if kind == WATERMARK_KIND:
        return Original(Message())
    key, value, time_ms, *more = fields
    provenance = more[2] if len(more) > 2 else None
    provenance = provenance["provenance"] if isinstance(provenance, dict) else provenance
    if isinstance(provenance, list):
        source = Provenance(*provenance)
        key = key if source.key is None else source.key
        return Original(_message(key, value, source.time_ms, source.headers), source.place)
    return Original(_message(key, value, time_ms, more[1] if more else ()))


def _message(key: Any, payload: Any, time_ms: int, headers: Any) -> Message:
    message = Message(key, payload, timestamp=moment_of(max(0, time_ms)))
    return replace(message, headers=shown) if (shown := decoded_headers(headers)) else message


def replay_headers(topology: Topology, step: str, topic: str, place: str) -> dict[str, str]:
    """Return the headers by which a dead letter in this topic can be replayed."""
    is_shared = topic != own_topic(topology.application_id, ".dead")
    headers = {
        SOURCE: place,
        REACHED: ", ".join(also_reached(topology, step)),
        APPLICATION: topology.application_id if is_shared else "",
    }
    return {name: text for name, text in headers.items() if text}


def message_of(headers: Mapping[str, Any]) -> tuple[TopicPartition, int] | None:
    """Return the partition and the offset of a letter's message, if it has one."""
    read_at = f"{headers.get('topic')}/{headers.get('partition')}@{headers.get('offset')}"
    place = _PLACE.fullmatch(str(headers.get(SOURCE) or read_at))
    return (TopicPartition(place[1], int(place[2])), int(place[3])) if place else None


def also_reached(topology: Topology, step: str) -> list[str]:
    """Return the steps with state and the sinks that may have got a source's record, although this
    step has failed at it."""
    failed = [node for node in topology.nodes if node.name == step]
    ports: set[NodeOutput] = set()
    path = {node.number for node in failed}
    for node in reversed(topology.nodes):
        if node.number in path:
            is_repartition = isinstance(node.spec, spec.Repartition) and node not in failed
            outputs = [port.output for port in ports if port.node == node.number]
            inputs = [node.inputs[n] for n in outputs] if is_repartition else node.inputs
            ports.update(inputs)
            path.update(port.node for port in inputs)
    before = [topology.nodes[number] for number in path if topology.nodes[number] not in failed]
    topics = {t for n in path for t in getattr(topology.nodes[n].spec, "topics", ())}
    others = [root for t in topics for root in topology.roots(t) if root.number not in path]
    # A branch has sent the record along the path only.
    others += [node for port in ports for node in topology.fed_by(port) if node.number not in path]
    reached = [*before, *others, *topology.behind(others)]
    if any(isinstance(node.spec, spec.FlatMap) for node in before):  # its other results went on
        reached += [*failed, *topology.behind(failed)]
    return sorted({name for node in reached if (name := _effect_of(node))})


def _effect_of(node: Node) -> str:
    return node.name if node.is_stateful else sink_name(node)
