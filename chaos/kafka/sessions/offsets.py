"""The steps on a group's offsets, for both kinds of groups and for transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.kafka.messages import groups as wire
from aegis_cluster.kafka.messages.cluster import FindCoordinatorRequest
from chaos.kafka.answers import code_name, plain

if TYPE_CHECKING:
    from collections.abc import Callable

    from chaos.kafka.pair import Broker, Pair


def find_coordinator(pair: Pair, key_type: int = 0) -> None:
    """Both brokers create their coordinators when the first client asks for one."""
    request = FindCoordinatorRequest(pair.name, key_type)
    pair.read("find the coordinator", lambda broker: plain(broker.ask(request, 2), "host", "port"))


def commit(
    pair: Pair, who: str, member_at: Callable[[Broker], tuple[int, str]], *, least: int = 2
) -> None:
    """Commit an offset. member_at: its member's generation and id. least: the oldest version."""
    draw, is_tool = pair.random, who == "a tool"
    # In Kafka, a tool's commit creates its group even if it stores nothing.
    texts = ("", None, "note", *(() if is_tool else ("x" * 5_000,)))
    topic = draw.choice([pair.name] * 7 + [f"{pair.name}-missing"])
    partition, text = draw.choice((0, 0, 1, 1, 99)), draw.choice(texts)
    offset = wire.OffsetCommitRequestPartition(
        partition, draw.choice((0, 5, 10**12)), draw.choice((-1, 0)), text
    )
    if not (text or is_tool) and draw.random() < 0.2:
        offset = wire.OffsetCommitRequestPartition(partition, -1)
    topics = [wire.OffsetCommitRequestTopic(topic, [offset])]
    version = pair.version(wire.OffsetCommitRequest, least, 9)

    def committed(broker: Broker) -> Any:
        request = wire.OffsetCommitRequest(pair.name, *member_at(broker), topics=topics)
        return plain(broker.ask(request, version).topics[0].partitions[0])

    size = len(text or "")
    step = f"commit {offset.committed_offset} for {topic}/{partition} with {size} characters"
    pair.change(f"{step} as {who}, version {version}", committed)


def fetch(pair: Pair, *, stable: bool = False) -> None:
    """Read the offsets of some partitions, or all that the group has."""
    topics = pair.random.choice((None, [wire.OffsetFetchRequestTopic(pair.name, [0, 1, 99])]))
    version = pair.version(wire.OffsetFetchRequest, 7 if stable else 2, 9)
    group = wire.OffsetFetchRequestGroup(pair.name, topics=topics)
    request = wire.OffsetFetchRequest(pair.name, topics, [group], stable)

    def fetched(broker: Broker) -> Any:
        response = broker.ask(request, version)
        answer = response.groups[0] if response.groups else response
        return {"error_code": code_name(answer.error_code)} | {
            f"{topic.name}/{partition.partition_index}": plain(partition)
            for topic in answer.topics
            for partition in topic.partitions
        }

    which = "some" if topics else "all"
    pair.read(f"fetch {which} offsets, stable: {stable}, version {version}", fetched)


def delete(pair: Pair) -> None:
    partition = pair.random.choice((0, 1, 99))
    topic = wire.OffsetDeleteRequestTopic(pair.name, [wire.OffsetDeleteRequestPartition(partition)])
    request = wire.OffsetDeleteRequest(pair.name, [topic])
    pair.change(f"delete the offset of {partition}", lambda broker: plain(broker.ask(request)))


def delete_group(pair: Pair) -> None:
    request, version = wire.DeleteGroupsRequest([pair.name]), pair.version(wire.DeleteGroupsRequest)
    pair.change("delete the group", lambda broker: plain(broker.ask(request, version)))


def list_group(pair: Pair) -> None:
    version = pair.version(wire.ListGroupsRequest)

    def listed(broker: Broker) -> Any:
        groups = broker.ask(wire.ListGroupsRequest(), version).groups
        return [plain(group) for group in groups if group.group_id == pair.name]

    pair.read(f"list groups, version {version}", listed)
