"""A group coordinator's record of its members' processes, which is only kept in memory.

A new coordinator knows nothing of it, and grants every member a full session timeout from its
election on. So the failure of a coordinator does not move any partition. Time for which the
coordinator itself was suspended does not count against its members.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import NotReady

if TYPE_CHECKING:
    from aegis_cluster.broker.groups.commands import GroupMember
    from aegis_cluster.broker.groups.decisions import SeenState
    from aegis_cluster.broker.network.exchange import Exchange

GONE_GRACE_MS: Final = 300
"""The time for a member to reconnect after its connection has closed."""
UNHEARD_MS: Final = 2_000
"""Within this time, every living process has contacted a new coordinator. After that, another
process can take over the name of a silent member without waiting for its session timeout."""
NOTICE_MS_MAX: Final = 500
"""The time to notice that a session has ended, to commit the new assignment and to send it."""


@dataclass(slots=True)
class MemberSession:
    """The last known state of one member's process.

    deadline_ms: the process counts as dead if it is silent until then.
    seen: the version and partitions in its last heartbeat; None if this coordinator has not heard
        from it.
    origin: identifies its connection.
    exchange: its heartbeat, which waits for changes until `wait_ms`.
    revoking_since_ms: when it was asked to give up partitions.
    unacknowledged: the messages that it has received, if it has never acknowledged any.
    """

    session: str
    timeout_ms: int
    deadline_ms: int
    seen: SeenState | None = None
    origin: object = None
    exchange: Exchange | None = None
    wait_ms: int = 0
    connected: bool = True
    revoking_since_ms: int | None = None
    static: bool = False
    client: str = ""
    unacknowledged: int = 0


class FormerMember(NamedTuple):
    """A member that has left.

    unacknowledged: as in `MemberSession`.
    """

    name: str
    client: str
    unacknowledged: int


def deadline_of(now_ms: int, timeout_ms: int) -> int:
    """Return when a member that is heard now counts as dead.

    That is a little before its session timeout, so that others have its partitions within that
    time.
    """
    return now_ms + timeout_ms - min(NOTICE_MS_MAX, timeout_ms // 5)


class Sessions:
    """The sessions by group and member."""

    def __init__(self) -> None:
        self._groups: defaultdict[str, dict[str, MemberSession]] = defaultdict(dict)
        self._last_ms: int | None = None
        self.last: dict[str, FormerMember] = {}
        """The last member that left each group, if it had not acknowledged any message."""
        self.hosts: dict[str, int] = {}
        """When the Kafka clients of each group expire, unless their gateway is heard before."""

    def begin(self, group: str, member: GroupMember, now_ms: int, *, is_dead: bool) -> None:
        """Start the session of a member from the log.

        is_dead: its process has ended.
        """
        timeout_ms = member.session_timeout_ms
        deadline_ms = now_ms if is_dead else deadline_of(now_ms, timeout_ms)
        self._groups[group][member.name] = MemberSession(member.session, timeout_ms, deadline_ms)

    def get(self, group: str, name: str) -> MemberSession | None:
        return self._groups[group].get(name) if group in self._groups else None

    def put(self, group: str, name: str, session: MemberSession) -> None:
        self._groups[group][name] = session

    def drop(self, group: str, name: str) -> MemberSession | None:
        sessions = self._groups.get(group)
        if sessions is None:
            return None
        session = sessions.pop(name, None)
        if not sessions:
            del self._groups[group]
        self.last.pop(group, None)
        if session is not None and session.unacknowledged:
            self.last[group] = FormerMember(name, session.client, session.unacknowledged)
        return session

    def groups(self) -> list[str]:
        """Return the groups that have members outside the Kafka gateways."""
        return list(self._groups)

    def of(self, group: str) -> dict[str, MemberSession]:
        return self._groups.get(group, {})

    def is_alive(self, group: str, name: str, now_ms: int) -> bool:
        """Whether a member's process is alive. Raises `NotReady` if that is not known yet."""
        session = self.get(group, name)
        if session is None or not session.connected or session.deadline_ms <= now_ms:
            return False
        if session.seen is not None:
            return True
        if session.deadline_ms > deadline_of(now_ms - UNHEARD_MS, session.timeout_ms):
            raise NotReady(f"This coordinator is new, and {name} of {group} may be alive.")
        return False

    def waiting(self, group: str) -> dict[str, SeenState]:
        """Return the last reports of the members whose heartbeat is waiting."""
        return {
            name: session.seen
            for name, session in self.of(group).items()
            if session.exchange is not None and session.seen is not None
        }

    def gone(self, origin: object, now_ms: int, *, was_silent: bool) -> None:
        """Give the client of a closed connection a short time to reconnect.

        Static members keep their whole session timeout, because their process may be restarting. So
        do members that were silent before, because they may be alive behind a network failure.
        """
        for _, _, session in self:
            if session.origin == origin and session.connected:
                session.connected = False
                if session.exchange is not None:
                    session.exchange.refuse(NotReady("The connection has closed."))
                    session.exchange = None
                if not (was_silent or session.static):
                    session.deadline_ms = min(session.deadline_ms, now_ms + GONE_GRACE_MS)

    def allow_for_stall(self, now_ms: int, stall_ms: int) -> None:
        """Extend all deadlines by the time that this process was suspended since the last call."""
        last_ms = self._last_ms
        self._last_ms = now_ms
        slept_ms = 0 if last_ms is None else now_ms - last_ms - stall_ms
        if slept_ms > 0:
            self.hosts = {group: at_ms + slept_ms for group, at_ms in self.hosts.items()}
            for _, _, session in self:
                session.deadline_ms += slept_ms
                if session.revoking_since_ms is not None:
                    session.revoking_since_ms += slept_ms

    def __iter__(self) -> Iterator[tuple[str, str, MemberSession]]:
        for group, members in self._groups.items():
            for name, session in members.items():
                yield group, name, session
