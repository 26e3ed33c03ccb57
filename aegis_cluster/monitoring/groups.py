"""Collects the lags of all consumer groups.

It asks for the offsets of many groups at a time. A collector with a time budget begins no request
after `GROUPS_S`. Groups that were not reached come first the next time, and their lags go on from
their earlier offsets.

The rule it protects: old figures are not shown as new. A silent group has an unknown lag.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import list_groups
from aegis_cluster.client.read.lag import GroupLag, group_lag, share_progress
from aegis_cluster.client.read.many_groups import describe_groups
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import FIGURES_OLD_S_MAX
from aegis_cluster.monitoring.ages import Ages

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.client.read.consumer_group import GroupDescription
    from aegis_cluster.client.read.lag import QueueProgress
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.messages.groups import ListedGroup

GROUPS_S = 2.0
GROUPS_AT_ONCE: Final = 8
SILENT: Final = "The group's coordinator has not answered."
NOT_ASKED: Final = (
    "The time for this list ran out before the group was asked. The node setting"
    " `group_retention` deletes unused groups."
)


@dataclass(frozen=True, slots=True)
class GroupMetrics:
    """A group.

    type: None if it has not answered.
    lag_s: the age of the first message that it has not read, where that is known.
    age_s: the time since it gave its offsets.
    """

    members: int
    lag: GroupLag
    type: str | None = None
    lag_s: Mapping[TopicPartition, float] = field(default_factory=dict)
    age_s: float = 0.0
    described: GroupDescription | None = None


class Groups(NamedTuple):
    """The groups of a cluster.

    unknown: why there may be others.
    """

    by_name: Mapping[str, GroupMetrics]
    unknown: str | None = None


class _GroupAnswer(NamedTuple):
    """A group's last answer, and its time."""

    described: GroupDescription
    # A share group keeps its progress in one queue for each topic.
    queues: QueueProgress
    asked_at: float


class GroupCollector:
    """Collects figures, and remembers what the next collection needs.

    has_budget: it collects again and again, so it may leave groups for the next time.
    """

    def __init__(self, session: Session, *, has_budget: bool = True) -> None:
        self._session = session
        self._has_budget = has_budget
        self.ages = Ages(session)
        self._members: dict[str, int] = {}
        """The groups of the last list, with the numbers of their members."""
        self._groups: dict[str, _GroupAnswer] = {}
        """The last answer of each group, the oldest first."""
        self._not_asked: set[str] = set()

    async def groups_at(
        self, snapshot: StatusSnapshot, is_wanted: Callable[[ListedGroup], bool] = lambda _: True
    ) -> Groups:
        """Return the consumer groups, with their lags at the ends of a status snapshot.

        snapshot: of all topics.
        is_wanted: other groups are left out.
        """
        unknown = None
        self.ages.begin(snapshot)
        try:
            await self._ask_groups(is_wanted)
        except AegisError:  # its text may name what some users must not see
            unknown = "The groups cannot be listed, because a coordinator does not answer."
            self._not_asked.clear()
            for name in list(self._groups):
                self._forget_if_old(name)
        deadline = self._session.cluster.deadline_in(GROUPS_S)
        names = list(self._members)
        found = await map_concurrently(
            lambda n: self._figures(n, snapshot, deadline), names, GROUPS_AT_ONCE
        )
        return Groups(dict(zip(names, found, strict=True)), unknown)

    async def _ask_groups(self, is_wanted: Callable[[ListedGroup], bool]) -> None:
        """Renew the offsets of as many groups as the time allows: first of those with members,
        then of those with the oldest."""
        cluster = self._session.cluster
        listed = await list_groups(cluster, cluster.deadline_in(GROUPS_S))
        members = {group.name: group.members for group in listed if is_wanted(group)}
        self._members = members
        self._groups = {name: known for name, known in self._groups.items() if name in members}
        new = [name for name in members if name not in self._groups]
        names = sorted([*new, *self._groups], key=lambda name: not members[name])
        ask_until = cluster.now() + GROUPS_S if self._has_budget else math.inf
        answers = await describe_groups(self._session, names, GROUPS_S, ask_until)
        self._not_asked = members.keys() - answers.found.keys() - answers.failed.keys()
        for name in answers.failed:
            self._forget_if_old(name)

        shares = []
        for name, group in answers.found.items():
            if group is None:  # it was deleted a moment ago
                del members[name]
                self._groups.pop(name, None)
            elif group.share_topics:
                shares.append(group)
            else:
                self._note(group, {})
        await self._ask_queues(shares)

    async def _ask_queues(self, shares: list[GroupDescription]) -> None:
        """Renew the progress of share groups. It has a budget in any case, because each of them
        would wait for a silent coordinator."""
        cluster = self._session.cluster
        ask_until = cluster.now() + GROUPS_S

        async def ask(group: GroupDescription) -> None:
            if cluster.now() >= ask_until:
                self._not_asked.add(group.name)
                return
            try:
                self._note(
                    group, await share_progress(cluster, group, cluster.deadline_in(GROUPS_S))
                )
            except AegisError:
                self._forget_if_old(group.name)

        await map_concurrently(ask, shares, GROUPS_AT_ONCE)

    def _note(self, group: GroupDescription, queues: QueueProgress) -> None:
        self._groups.pop(group.name, None)
        self._groups[group.name] = _GroupAnswer(group, queues, self._session.cluster.now())

    def _forget_if_old(self, name: str) -> None:
        """A group has not answered. Its coordinator may be moving, which takes a moment."""
        group = self._groups.get(name)
        if group and self._session.cluster.now() - group.asked_at > FIGURES_OLD_S_MAX:
            del self._groups[name]

    async def _figures(self, name: str, snapshot: StatusSnapshot, deadline: float) -> GroupMetrics:
        members = self._members.get(name, 0)
        if (group := self._groups.get(name)) is None:
            why = NOT_ASKED if name in self._not_asked else SILENT
            return GroupMetrics(members, GroupLag({}, why))
        await asyncio.sleep(0)  # thousands of groups must not let other requests time out
        lag = group_lag(group.described, group.queues, snapshot.bounds)
        ages = {}
        for source, row in lag.partitions.items():
            if row.lag:
                ages[source] = (await self.ages.of(snapshot, source, row.offset, deadline)).seconds
            elif row.lag == 0 and row.offset >= 0:
                ages[source] = 0.0
        age_s = self._session.cluster.now() - group.asked_at
        return GroupMetrics(members, lag, group.described.type, ages, age_s, group.described)
