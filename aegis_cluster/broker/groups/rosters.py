"""The members of a group that a gateway coordinates, and the decisions on them as pure functions.

The idea: the coordinator knows nothing of the gateway's protocol. It stores what the gateway has
decided, and compares names and numbers.

The rule it protects: a gateway that another one has replaced changes nothing, and neither does a
member that has left or whose epoch is over.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import MemberFenced, Throttled
from aegis_cluster.limits import GROUP_MEMBERS_MAX
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.rosters import Change, Guest, Heading

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.wire.messages.rosters import CommitHosted, KeepRoster


class Roster(NamedTuple):
    """host: the gateway that has changed it last. revision: counts the changes."""

    host: str
    revision: int
    heading: Heading
    guests: Mapping[str, Guest]

    @property
    def timeout_ms(self) -> int:
        """How long the roster outlives a silent host."""
        return max((guest.timeout_ms for guest in self.guests.values()), default=0)

    @property
    def state_bytes(self) -> int:
        return sum(len(guest.state) for guest in self.guests.values())

    def after(self, host: str, change: Change) -> Roster:
        guests = {**self.guests, **{guest.name: guest for guest in change.put}}
        for name in change.dropped:
            guests.pop(name, None)
        return Roster(host, self.revision + 1, change.heading, guests)

    def expiry(self) -> Change:
        """Return the change that removes all guests."""
        return Change(self.heading, (), tuple(self.guests))

    def to_fields(self) -> list[Any]:
        """Return the roster as snapshots hold it."""
        guests = [list(guest) for guest in self.guests.values()]
        return [self.host, self.revision, list(self.heading), guests]

    @classmethod
    def from_fields(cls, fields: list[Any]) -> Roster:
        host, revision, heading, rows = fields
        guests = [read(Guest, row) for row in rows]
        return cls(host, revision, read(Heading, heading), {guest.name: guest for guest in guests})


NO_ROSTER: Final = Roster("", 0, Heading(), {})


def change_to_store(roster: Roster, request: KeepRoster) -> Change | None:
    """Return the request's change, or None if it has none or is a repeat.

    Raises `MemberFenced`, `Throttled`.
    """
    change, present = request.change, (roster.host, roster.revision)
    if change is not None and present == (request.host, request.revision + 1):
        return None
    if present != (request.last_host, request.revision):
        raise _replaced(request.group)
    if change is not None and len(roster.after(request.host, change).guests) > GROUP_MEMBERS_MAX:
        raise Throttled(f"Group {request.group} has {GROUP_MEMBERS_MAX} members, the limit.")
    return change


def check_commit(roster: Roster, request: CommitHosted) -> None:
    """Raise `MemberFenced` unless the request comes from the host, for a guest at its epoch."""
    group, name = request.group, request.member
    if roster.host != request.host:
        raise _replaced(group)
    if not name:
        return
    guest = roster.guests.get(name)
    if guest is None:
        raise MemberFenced(f"Group {group} has no member {name}. Join again.", member=name)
    if guest.epoch != request.epoch:
        raise MemberFenced(
            f"Member {name} of group {group} commits as of epoch {request.epoch}, and it is at"
            f" {guest.epoch} by now.",
            stale=True,
        )


def _replaced(group: str) -> MemberFenced:
    return MemberFenced(
        f"The members of group {group} have changed without this gateway. Read them again.",
        replaced=True,
    )
