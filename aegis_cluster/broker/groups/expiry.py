"""Deletes consumer groups that nobody has used for the node's `group_retention`.

The idea: the coordinator writes into the log when it finds a group without members, and any member
or commit takes that note away. So the time survives restarts and changes of the coordinator, and
none of it passes before the setting is made.

The rule it protects: a group with a member, an open transaction or a pending command stays.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.deadlines import Deadlines
from aegis_cluster.broker.groups.commands import DropGroup, MarkGroupEmpty
from aegis_cluster.errors import Refused

if TYPE_CHECKING:
    from aegis_cluster.broker.command_log import SpeculativeCoordinator
    from aegis_cluster.broker.groups.reports import Reports
    from aegis_cluster.broker.groups.sessions import Sessions
    from aegis_cluster.broker.groups.table import GroupStateMachine

CHECKS_PER_RETENTION: Final = 10
CHECK_MS_MAX: Final = 600_000
GROUPS_PER_TICK: Final = 100

log = logging.getLogger(__name__)


class Expiry:
    """The groups of one coordinator that may expire.

    retention_ms: None keeps all groups.
    """

    def __init__(
        self,
        coordinator: SpeculativeCoordinator[GroupStateMachine],
        sessions: Sessions,
        reports: Reports,
        retention_ms: int | None,
    ) -> None:
        self._reports = reports
        self._sessions = sessions
        self._coordinator = coordinator
        self._retention_ms = retention_ms or 0
        self._check_ms = min(self._retention_ms // CHECKS_PER_RETENTION, CHECK_MS_MAX)
        groups = coordinator.state_machine.table.groups.values() if retention_ms else ()
        self._checks = Deadlines((group.name, 0) for group in groups if not group.unused_ms)
        """Groups that may have become unused, by the shard's clock."""
        self._unused = Deadlines(
            (group.name, group.unused_ms) for group in groups if group.unused_ms
        )
        """Groups by the append time of their note."""

    def changed(self, name: str, now_ms: int) -> None:
        """Check a group soon, because it has got a command."""
        if self._retention_ms:
            self._checks.schedule(name, now_ms + self._check_ms)

    def deleted(self, name: str) -> None:
        self._checks.cancel(name)
        self._unused.cancel(name)

    def tick(self, now_ms: int, is_needed: Callable[[str], bool]) -> None:
        """Look at the groups that are due.

        is_needed: whether other state depends on a group's offsets.
        """
        due_ms = self._coordinator.partition.time.ago(self._retention_ms)
        names = self._unused.pop_due(due_ms, GROUPS_PER_TICK)
        names += self._checks.pop_due(now_ms, GROUPS_PER_TICK - len(names))
        for name in names:
            try:
                is_settled = self._expire_if_unused(name, is_needed)
            except Refused:
                is_settled = False
            if not is_settled:
                self.changed(name, now_ms)

    def _expire_if_unused(self, name: str, is_needed: Callable[[str], bool]) -> bool:
        """Note or delete an unused group. Return False if it has to be checked again."""
        coordinator = self._coordinator
        state_machine = self._coordinator.state_machine
        group = state_machine.table.groups.get(name)
        # An uncommitted command, or offsets in an open transaction.
        if state_machine.index_of(name) or state_machine.table.pending_partitions(name):
            return False
        if group is None or group.size:
            return True
        if not group.unused_ms:
            coordinator.append(name, [MarkGroupEmpty(name)])
        elif coordinator.partition.time.age(group.unused_ms) < self._retention_ms:
            self._unused.schedule(name, group.unused_ms)
        elif is_needed(name):
            return False
        else:
            if reports := self._reports.forget_group(name):
                coordinator.write(reports)
            coordinator.append(name, [DropGroup(name)])
            self._sessions.last.pop(name, None)
            log.info("Group %r was unused for its retention, and is deleted.", name)
        return True
