"""The dashboard's routes for consumer groups.

Lags come from `ClusterMonitor`, the cache that all users share, and are filtered by the permissions
of the request's user (`request_access`, `visibility`) and by its search text (`filter_text`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.client.read.lag import ask_lag
from aegis_cluster.errors import Unavailable
from aegis_cluster.http.responses import path_parameter
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.parameters import filter_text, may, page, visibility
from aegis_cluster.security.acl.model import Kind, Operation

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.ids import TopicPartition


async def listed(watch: ClusterMonitor, call: HttpCall) -> shapes.Groups:
    text = filter_text(call)
    sees = visibility(call, Kind.GROUP)
    sees_topic = visibility(call)
    groups, unknown = await watch.groups.get()
    names = [name for name in groups if text in name.casefold() and sees(name)]
    if unknown and not names:
        raise Unavailable(unknown)

    def row(name: str) -> shapes.GroupRow:
        group = groups[name]
        lag = groups[name].lag.within(sees_topic)
        ages = [age for source, age in group.lag_s.items() if source in lag.partitions]
        lag_s = None if lag.total is None else max(ages, default=None)
        topics = list(lag.by_topic())
        return shapes.GroupRow(
            name, group.members, lag.total, lag_s, topics, lag.unknown, group.type
        )

    if call.choice("sort", "name", "lag") == "lag":  # an unknown lag comes before none
        names.sort(key=lambda name: -0.5 if (lag := row(name).lag) is None else -lag)
    return shapes.Groups(len(names), list(map(row, page(call, names))), unknown)


async def describe(watch: ClusterMonitor, call: HttpCall) -> shapes.Group:
    group = await call.engine.group(path_parameter(call.request, "group")).describe()
    bounds = (await watch.snapshot_of(group.topics)).bounds
    lag = await ask_lag(call.engine.cluster, group, bounds, call.engine.deadline(None))

    def sources(some: Iterable[TopicPartition]) -> list[shapes.Source]:
        return [shapes.Source(*source) for source in some]

    members = [
        shapes.Member(
            member.member_id,
            member.client,
            member.connected,
            member.static,
            *map(sources, (member.assigned, member.revoking, member.target)),
        )
        for member in group.members
    ]
    positions = [shapes.Position(*p, row.offset, row.lag) for p, row in lag.partitions.items()]
    about = group.name, group.state, group.epoch, group.coordinator
    may_reset = group.type != "share" and await may(call, Operation.READ, Kind.GROUP, group.name)
    if may_reset and group.topics:
        may_reset = any([await may(call, Operation.READ, Kind.TOPIC, t) for t in group.topics])
    return shapes.Group(*about, members, positions, lag.total, lag.unknown, group.type, may_reset)
