"""The route of the dashboard's plots: throughput and lag over time.

`ClusterMonitor` keeps the samples for all users. They are summed over the topics and groups that
the request's user (`request_access`) has chosen and may see.
"""

from __future__ import annotations

from itertools import filterfalse
from typing import TYPE_CHECKING

from aegis_cluster.errors import Misuse
from aegis_cluster.http.access import request_access
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.parameters import visibility
from aegis_cluster.security.acl.model import Kind, Operation, Permission

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.history import Sample
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.monitoring.groups import Groups


async def rates(watch: ClusterMonitor, call: HttpCall) -> shapes.Rates:
    # The methods with `soon` return earlier figures if fresh ones take long.
    plot = _Plot(call, await watch.groups_soon())
    points = []
    await watch.snapshot_soon()
    if plot.queue:
        await watch.queues.get()
    since_ms = call.number("since") or 0
    for sample in (sample for sample in watch.history.samples if sample.time_ms >= since_ms):
        points.append(plot.point(sample))
        if len(sample.rates) + len(sample.lags or ()) > 100:
            await call.turns.wait()
    return shapes.Rates(points)


class _Plot:
    """The topics and groups that a request asks for."""

    def __init__(self, call: HttpCall, groups: Groups) -> None:
        self._topic, self._group = map(call.request.query_params.get, ("topic", "group"))
        self._sees = visibility(call)
        self._sees_group = visibility(call, Kind.GROUP)
        self.queue = call.request.query_params.get("queue")
        if self.queue:
            if self._group or not self._topic:
                raise Misuse("`queue` needs `topic`, and excludes `group`.")
            visit = request_access(call.request)
            visit.require(Permission(Operation.DESCRIBE, Kind.QUEUE, self.queue))
            visit.require(Permission(Operation.DESCRIBE, Kind.TOPIC, self._topic))
        chosen = [group for name, group in groups.by_name.items() if self._has_group(name)]
        self._read = {topic for group in chosen for topic, _ in group.lag.partitions}
        self._lacks = None
        if (self._group and not chosen) or (self._topic and not self._sees(self._topic)):
            self._lacks = "This user sees nothing of this name."
        elif not self._topic and not all(map(self._sees, self._read)):
            self._lacks = "It lacks topics that this user may not describe."
        elif not self._group and any(
            self._topic in (None, topic)
            for name in filterfalse(self._sees_group, groups.by_name)
            for topic, _ in groups.by_name[name].lag.partitions
        ):
            self._lacks = "It lacks groups that this user may not describe."

    def _has_group(self, name: str) -> bool:
        return self._group in (None, name) and self._sees_group(name)

    def _has_topic(self, name: str) -> bool:
        return self._topic in (None, name) and self._sees(name)

    def _counts(self, topic: str) -> bool:
        return self._has_topic(topic) and (self._group is None or topic in self._read)

    def point(self, sample: Sample) -> shapes.Point:
        messages = round(sum(rate for name, rate in sample.rates.items() if self._counts(name)), 1)
        is_offline = any(map(self._counts if self._read else self._has_topic, sample.offline))
        return shapes.Point(sample.time_ms, messages, *self._lag(sample), is_offline)

    def _lag(self, sample: Sample) -> tuple[int | None, str | None]:
        if self.queue and self._topic:
            length = (sample.queues or {}).get((self._topic, self.queue))
            return length, "The queue is absent, or does not answer." if length is None else None
        lags = {
            (group, topic): lag
            for (group, topic), lag in (sample.lags or {}).items()
            if self._has_group(group)
            and (self._has_topic(topic) if topic else lag is None or not self._topic)
        }
        if sample.lags is None or None in lags.values():
            return None, "A leader or a coordinator does not answer."
        if self._group and not self._lacks and self._group not in sample.groups:
            return None, "The group did not exist."
        known = sum(filter(None, lags.values()))
        why = self._lacks
        if not lags.keys().isdisjoint(sample.unknown):
            why = "Some partitions have no committed offset."
        return (None if why and not known else known), why
