"""The members of a Kafka consumer group, and the decisions on them as pure functions.

The group is hosted by a gateway, the process that speaks Kafka's protocol.

The idea: the coordinator knows nothing of the gateway's protocol. It stores what the gateway has
decided, and compares names and numbers.

The rule it protects: a gateway that another one has replaced changes nothing, and neither does a
member that has left or whose epoch is over.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import MemberFenced, Throttled
from aegis_cluster.limits import GROUP_MEMBERS_MAX
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.hosted import GroupHeader, HostedMember, MembersChange

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.hosted import CommitHosted, StoreMembers


class HostedMembers(NamedTuple):
    """The members at a gateway.

    host: the gateway that has changed them last.
    revision: counts the changes.
    """

    host: str
    revision: int
    heading: GroupHeader
    members: Mapping[str, HostedMember]

    @property
    def timeout_ms(self) -> int:
        """How long the members outlive a silent host."""
        return max((member.timeout_ms for member in self.members.values()), default=0)

    @property
    def state_bytes(self) -> int:
        return sum(len(member.state) for member in self.members.values())

    def after(self, host: str, change: MembersChange) -> HostedMembers:
        members = {**self.members, **{member.name: member for member in change.put}}
        for name in change.dropped:
            members.pop(name, None)
        return HostedMembers(host, self.revision + 1, change.heading, members)

    def expiry(self) -> MembersChange:
        """Return the change that removes all members."""
        return MembersChange(self.heading, (), tuple(self.members))

    def to_fields(self) -> list[Any]:
        """Return the members as snapshots hold them."""
        members = [list(member) for member in self.members.values()]
        return [self.host, self.revision, list(self.heading), members]

    @classmethod
    def from_fields(cls, fields: list[Any]) -> HostedMembers:
        host, revision, heading, rows = fields
        members = [read(HostedMember, row) for row in rows]
        return cls(
            host, revision, read(GroupHeader, heading), {member.name: member for member in members}
        )


NONE_HOSTED: Final = HostedMembers("", 0, GroupHeader(), {})


def change_to_store(stored: HostedMembers, request: StoreMembers) -> MembersChange | None:
    """Return the request's change, or None if it has none or is a repeat.

    Raises `MemberFenced`, `Throttled`.
    """
    change = request.change
    present = (stored.host, stored.revision)
    if change is not None and present == (request.host, request.revision + 1):
        return None
    if present != (request.last_host, request.revision):
        raise _replaced(request.group)
    if change is not None and len(stored.after(request.host, change).members) > GROUP_MEMBERS_MAX:
        raise Throttled(f"Group {request.group} has {GROUP_MEMBERS_MAX} members, the limit.")
    return change


def check_commit(stored: HostedMembers, request: CommitHosted) -> None:
    """Raise `MemberFenced` unless the request comes from the host, for a member at its epoch."""
    group = request.group
    name = request.member
    if stored.host != request.host:
        raise _replaced(group)
    if not name:
        return
    member = stored.members.get(name)
    if member is None:
        raise MemberFenced(f"Group {group} has no member {name}. Join again.", member=name)
    if member.epoch != request.epoch:
        raise MemberFenced(
            f"Member {name} of group {group} commits as of epoch {request.epoch}, and it is at"
            f" {member.epoch} by now.",
            stale=True,
        )


def _replaced(group: str) -> MemberFenced:
    return MemberFenced(
        f"The members of group {group} have changed without this gateway. Read them again.",
        replaced=True,
    )
