"""Collects the lags of all consumer groups.

It asks for the offsets of a few groups at a time, for `GROUPS_S` seconds at most. Groups that were
not reached come first the next time, and their lags go on from their earlier offsets.

The rule it protects: old figures are not shown as new. A silent group has an unknown lag.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import together
from aegis_cluster.client.connection.coordinators import list_groups
from aegis_cluster.client.read.consumer_group import ConsumerGroup
from aegis_cluster.client.read.lag import GroupLag, group_lag, share_progress
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import FIGURES_OLD_S_MAX
from aegis_cluster.monitoring.ages import Ages

if TYPE_CHECKING:
    from aegis_cluster.client.admin.survey import Survey
    from aegis_cluster.client.read.consumer_group import GroupDescription
    from aegis_cluster.client.read.lag import QueueProgress
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition

GROUPS_S = 2.0
GROUPS_AT_ONCE: Final = 8
SILENT: Final = "The group's coordinator has not answered."


@dataclass(frozen=True, slots=True)
class GroupFigures:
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

    by_name: Mapping[str, GroupFigures]
    unknown: str | None = None


class _Group(NamedTuple):
    """What a group has answered, and when."""

    described: GroupDescription
    queues: QueueProgress
    asked_at: float


class GroupCollector:
    """Collects figures, and remembers what the next collection needs."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.ages = Ages(session)
        self._members: dict[str, int] = {}
        """The groups of the last list, with the numbers of their members."""
        self._groups: dict[str, _Group] = {}
        """The last answer of each group, the oldest first."""

    async def groups_at(self, survey: Survey) -> Groups:
        """Return the consumer groups, with their lags at the ends of a survey.

        survey: of all topics.
        """
        unknown = None
        self.ages.begin(survey)
        try:
            await self._ask_groups()
        except AegisError:  # its text may name what some users must not see
            unknown = "The groups cannot be listed, because a coordinator does not answer."
            for name in list(self._groups):
                self._forget_if_old(name)
        deadline = self._session.cluster.deadline_in(GROUPS_S)
        names = list(self._members)
        found = await together(lambda n: self._figures(n, survey, deadline), names, GROUPS_AT_ONCE)
        return Groups(dict(zip(names, found, strict=True)), unknown)

    async def _ask_groups(self) -> None:
        """Renew the offsets of as many groups as the time allows, those with the oldest first."""
        cluster = self._session.cluster
        deadline = cluster.deadline_in(GROUPS_S)
        listed = self._members = {g.name: g.members for g in await list_groups(cluster, deadline)}
        self._groups = {name: known for name, known in self._groups.items() if name in listed}

        async def ask(name: str) -> None:
            if (left_s := deadline - cluster.now()) <= 0:
                return
            try:
                group = await ConsumerGroup(self._session, name).describe(timeout=left_s)
                queues = await share_progress(cluster, group, deadline)
            except AegisError:
                self._forget_if_old(name)
            else:
                self._groups.pop(name, None)
                self._groups[name] = _Group(group, queues, cluster.now())

        new = [name for name in listed if name not in self._groups]
        await together(ask, [*new, *self._groups], GROUPS_AT_ONCE)

    def _forget_if_old(self, name: str) -> None:
        """A group has not answered. Its coordinator may be moving, which takes a moment."""
        group = self._groups.get(name)
        if group and self._session.cluster.now() - group.asked_at > FIGURES_OLD_S_MAX:
            del self._groups[name]

    async def _figures(self, name: str, survey: Survey, deadline: float) -> GroupFigures:
        members = self._members.get(name, 0)
        if (group := self._groups.get(name)) is None:
            return GroupFigures(members, GroupLag({}, SILENT))
        lag = group_lag(group.described, group.queues, survey.bounds)
        ages = {}
        for source, row in lag.partitions.items():
            if row.lag:
                ages[source] = (await self.ages.of(survey, source, row.offset, deadline)).seconds
            elif row.lag == 0 and row.offset >= 0:
                ages[source] = 0.0
        age_s = self._session.cluster.now() - group.asked_at
        return GroupFigures(members, lag, group.described.type, ages, age_s, group.described)
