"""Describes many consumer groups with few requests."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import ask_coordinator, list_groups
from aegis_cluster.client.read.consumer_group import description_of
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.limits import GROUPS_DESCRIBED_MAX
from aegis_cluster.wire.messages.groups import DescribeGroups
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.read.group_description import GroupDescription
    from aegis_cluster.client.session import Session


@dataclass(slots=True)
class Descriptions:
    """The answers about some groups, by name.

    found: None for a group that does not exist.
    failed: the error of a group's coordinator.
    """

    found: dict[str, GroupDescription | None] = field(default_factory=dict)
    failed: dict[str, AegisError] = field(default_factory=dict)


async def describe_groups(
    session: Session, names: Iterable[str], reply_s: float, ask_until: float = math.inf
) -> Descriptions:
    """Describe groups that were listed, those of each coordinator in their order.

    reply_s: the time for each reply.
    ask_until: no further request begins after this time. The groups that are left are missing in
        the result.
    """
    cluster = session.cluster
    by_partition = defaultdict[int, list[str]](list)
    for name in names:
        count = len(cluster.metadata.topic(GROUPS_TOPIC).partitions)
        by_partition[partition_for(name.encode(), count)].append(name)
    result = Descriptions()

    async def ask(partition: int) -> None:
        left = by_partition[partition]
        try:
            while left and cluster.now() < ask_until:
                found = await _describe_first(session, partition, left, reply_s)
                result.found |= found
                del left[: len(found)]
        except AegisError as error:
            result.failed |= dict.fromkeys(left, error)

    await map_concurrently(ask, sorted(by_partition))
    return result


async def describe_all(session: Session, reply_s: float) -> list[GroupDescription]:
    """Describe all groups, sorted by name. Raises the error of a coordinator."""
    listed = await list_groups(session.cluster, session.cluster.deadline_in(reply_s))
    result = await describe_groups(session, (group.name for group in listed), reply_s)
    for error in result.failed.values():
        raise error
    return [found for group in listed if (found := result.found[group.name])]


async def _describe_first(
    session: Session, partition: int, names: Sequence[str], reply_s: float
) -> dict[str, GroupDescription | None]:
    """Describe the first of these groups, and as many more as one reply holds."""
    cluster = session.cluster
    request = DescribeGroups(partition, tuple(names[:GROUPS_DESCRIBED_MAX]))
    reply = await ask_coordinator(cluster, request, cluster.deadline_in(reply_s))
    found = {row.name: description_of(cluster, *row) for row in reply.groups}
    return {name: found.get(name) for name in request.groups[: reply.answered]}
