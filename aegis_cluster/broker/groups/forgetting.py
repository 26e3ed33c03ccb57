"""Lets consumer groups forget deleted topics, so that their size follows the topics that exist.

The idea: a coordinator goes through its groups, a few at a time, when it begins and after a topic
was deleted. A group is also checked an hour after a change, for what late commits and members that
leave have left behind.

The rule it protects: a group reads a recreated topic from its beginning. So it remembers the names
that its members wait for, and while it has no members, those that they may return to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.deadlines import Deadlines
from aegis_cluster.broker.groups.commands import ForgetTopics
from aegis_cluster.errors import Refused

if TYPE_CHECKING:
    from aegis_cluster.broker.command_log import SpeculativeCoordinator
    from aegis_cluster.broker.groups.table import GroupStateMachine, StoredGroup
    from aegis_cluster.ids import LogId

EVERY_MS: Final = 3_600_000
WORK_PER_TICK: Final = 2_000
"""The offsets and topics that one tick looks at; it always finishes its last group."""
WORK_OF_GROUP: Final = 20
ITEMS_PER_COMMAND_MAX: Final = 10_000
"""The logs, and the topics, in one command."""
REMEMBERED_MAX: Final = 100
"""The deleted topics whose names a group without members keeps."""


class DeletedTopicCleaner:
    """Scans the groups of one coordinator. A round is one pass over all of them."""

    def __init__(self, coordinator: SpeculativeCoordinator[GroupStateMachine]) -> None:
        self._coordinator = coordinator
        self._unchecked: list[str] = []
        self._is_round_due = True
        self._changed = Deadlines[str]()

    def request_round(self) -> None:
        """Begin another round as soon as this one is over."""
        self._is_round_due = True

    def changed(self, name: str, now_ms: int) -> None:
        """Check a group later, because a command has changed it."""
        self._changed.schedule(name, now_ms + EVERY_MS)

    def deleted(self, name: str) -> None:
        self._changed.cancel(name)

    def tick(self, now_ms: int, is_gone: Callable[[LogId], bool]) -> None:
        """Check the next groups.

        is_gone: whether a log's topic was deleted.
        """
        if not (self._unchecked or self._is_round_due or self._changed):
            return
        state_machine = self._coordinator.state_machine
        if not self._unchecked and self._is_round_due:
            self._unchecked = list(state_machine.table.groups)
            self._is_round_due = False
        if not self._unchecked:
            self._unchecked = self._changed.pop_due(now_ms, WORK_PER_TICK // WORK_OF_GROUP)
        work = 0
        while self._unchecked and work < WORK_PER_TICK:
            name = self._unchecked[-1]
            group = state_machine.get(name)
            logs = state_machine.table.logs_of(name)
            work += WORK_OF_GROUP + len(logs) + len(group.logs)
            command = to_forget(group, logs, is_gone)
            if command is not None:
                try:
                    self._coordinator.append(name, [command])
                except Refused:
                    return  # a later tick decides again
                if ITEMS_PER_COMMAND_MAX in (len(command.logs), len(command.topics)):
                    self.request_round()
            self._unchecked.pop()


def to_forget(
    group: StoredGroup, logs: Iterable[LogId], is_gone: Callable[[LogId], bool]
) -> ForgetTopics | None:
    """Return what a group no longer needs.

    logs: those in which it has offsets.
    """
    topics = {name for name, log in group.logs.items() if is_gone(log)}
    if topics:
        for member in group.members.values():
            topics.difference_update(member.topics, (partition.topic for partition in member.held))
    if group.members:
        topics -= group.partitions.keys()  # their assignment has yet to change
    else:
        oldest_first = sorted(topics, key=lambda name: group.logs[name])
        topics = set(oldest_first[:-REMEMBERED_MAX])
    gone = sorted(filter(is_gone, logs))
    if not (gone or topics):
        return None
    return ForgetTopics(
        group.name,
        tuple(gone[:ITEMS_PER_COMMAND_MAX]),
        tuple(sorted(topics)[:ITEMS_PER_COMMAND_MAX]),
    )
