"""The dashboard's routes that create, alter and delete topics, and reset groups.

They act with their user's engine, so the nodes apply the ACLs and write the audit log.

The rule it protects: a reset stores exactly the offsets that its preview has shown, or nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import asdict

from aegis_cluster.basics.topic_roles import PROCESSOR
from aegis_cluster.client.admin.status_snapshot import OffsetBounds
from aegis_cluster.client.connection.coordinators import commit_positions
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.consumer_group import resolved
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError, GroupNotEmpty, Misuse
from aegis_cluster.http.data.calls import answer, problem_of
from aegis_cluster.http.responses import Refusal, path_parameter
from aegis_cluster.http.ui import queue_shapes, shapes
from aegis_cluster.http.ui.searching import position
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.read.group_description import GroupDescription
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.records import FoundOffsets


async def done(change: Awaitable[None], name: str, verb: str) -> Response:
    """Answer a change, or say whether it may have happened."""
    try:
        await change
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        return answer(problem, problem.error_code)
    return answer(shapes.Done(name, verb))


async def affected(change: Awaitable[int]) -> Response:
    """Answer as `done` does, for a change that returns a number."""
    try:
        return answer(queue_shapes.Affected(int(await change)))
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        return answer(problem, problem.error_code)


async def create_topic(watch: ClusterMonitor, call: HttpCall) -> Response:
    (topic,) = await call.parse_body(shapes.NewTopic)
    options = asdict(topic)
    name = options.pop("name")
    return await done(call.engine.create_topic(name, TopicConfig(**options)), name, "created")


async def alter_topic(watch: ClusterMonitor, call: HttpCall) -> Response:
    (changes,) = await call.parse_body(shapes.TopicOptions)
    name = call.topic_name
    config = TopicConfig(**asdict(changes))
    if config == TopicConfig():
        raise Misuse("No setting is changed.")
    return await done(call.engine.alter_topic(name, config), name, "altered")


async def delete_topic(watch: ClusterMonitor, call: HttpCall) -> Response:
    return await done(call.engine.delete_topic(call.topic_name), call.topic_name, "deleted")


# ---- groups


async def preview_reset(watch: ClusterMonitor, call: HttpCall) -> shapes.ResetPreview:
    group = await _group(call)
    query = call.request.query_params
    if not (text := query.get("to", "").strip()):
        raise Misuse("Give `to`: earliest, latest, an offset, a time, or how long ago, such as 1h.")
    to = position(text, "to")
    number = call.number("partition")
    topics = [query["topic"]] if query.get("topic") else group.topics
    moves = []
    for partition, (log, ends) in (await _partitions(call, topics, to.time_ms)).items():
        if number in (None, partition.partition):
            offset = group.positions.get(partition)
            target = resolved(to, partition, ends)
            bounds = OffsetBounds(ends.log_start, ends.high_watermark)
            lags = None if offset is None else bounds.lag(offset), bounds.lag(target)
            moves.append(shapes.OffsetMove(*partition, log, offset, target, *lags))
    if not moves:
        raise Misuse("There is no such partition." if topics else "Name a topic for this group.")
    remarks = []
    if group.has_hidden_topics:
        remarks.append("Its offsets in topics that you may not see stay as they are.")
    known = (await watch.snapshot_soon()).infos.values()
    # A stream processor's internal topics begin with the name of its group.
    if any(info.role is PROCESSOR and info.name.startswith(f"{group.name}.") for info in known):
        remarks.append("A stateful stream processor ignores this; use `aegis stream reset`.")
    return shapes.ResetPreview(moves, len(group.members), remarks)


async def reset(watch: ClusterMonitor, call: HttpCall) -> Response:
    (plan,) = await call.parse_body(shapes.Reset)
    group = await _group(call)
    if group.members:
        raise GroupNotEmpty(f"Group {group.name} has members. Stop them first.")
    present = await _partitions(call, sorted({move.topic for move in plan.moves}), None)
    targets = {}
    logs = {}
    for move in plan.moves:
        partition = TopicPartition(move.topic, move.partition)
        is_same = partition in present and present[partition][0] == move.log
        if not is_same or group.positions.get(partition) not in (move.offset, move.target):
            raise Refusal(409, f"{partition} has changed since the preview. Preview it again.")
        logs[partition], ends = present[partition]
        targets[partition] = resolved(Offset.at(move.target), partition, ends)
    cluster = call.engine.cluster
    deadline = call.engine.deadline(None)
    committing = commit_positions(cluster, group.name, targets, logs, deadline)
    return await done(committing, group.name, "reset")


async def _group(call: HttpCall) -> GroupDescription:
    group = await call.engine.group(path_parameter(call.request, "group")).describe()
    if group.type == "share":
        raise Misuse("A share group has no offsets; `aegis queue reset` moves its queues.")
    return group


async def _partitions(
    call: HttpCall, topics: Iterable[str], time_ms: int | None
) -> dict[TopicPartition, tuple[LogId, FoundOffsets]]:
    """The log and the present offsets of each partition of these topics."""
    found = {}
    engine = call.engine
    for topic in topics:
        info = await call.topic(topic)
        ends = await offsets_at(engine.cluster, topic, engine.deadline(None), time_ms=time_ms)
        for row in info.partitions[: len(ends)]:
            found[TopicPartition(topic, row.partition)] = row.log_id, ends[row.partition]
    return found
