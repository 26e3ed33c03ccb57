"""Deletes groups that nobody has used for the node's `group_retention`.

The idea: the coordinator writes into the log when it finds a group without members, and any member
or commit takes that note away. So the time survives restarts and changes of the coordinator, and
none of it passes before the setting is made.

The rule it protects: a group with a member, an open transaction or a pending command stays.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.groups.commands import DropGroup, NoteUnused
from aegis_cluster.errors import Refused

if TYPE_CHECKING:
    from aegis_cluster.broker.command_log import CoordinatorAhead
    from aegis_cluster.broker.groups.reports import Reports
    from aegis_cluster.broker.groups.sessions import Sessions
    from aegis_cluster.broker.groups.table import GroupFold

ROUNDS_PER_RETENTION: Final = 10
EVERY_MS_MAX: Final = 600_000
GROUPS_PER_TICK: Final = 100

log = logging.getLogger(__name__)


class Expiry:
    """The rounds of one coordinator."""

    def __init__(
        self, coordinator: CoordinatorAhead[GroupFold], sessions: Sessions, reports: Reports
    ) -> None:
        self._reports = reports
        self._sessions = sessions
        self._coordinator = coordinator
        self._left: list[str] = []
        self._next_round_ms = 0

    def tick(self, now_ms: int, retention_ms: int, is_needed: Callable[[str], bool]) -> None:
        """Look at the next groups.

        is_needed: whether other state depends on a group's offsets.
        """
        if not self._left and now_ms >= self._next_round_ms:
            self._left = list(self._coordinator.fold.table.groups)
            self._next_round_ms = now_ms + min(retention_ms // ROUNDS_PER_RETENTION, EVERY_MS_MAX)
        for _ in range(min(GROUPS_PER_TICK, len(self._left))):
            try:
                self._look_at(self._left[-1], retention_ms, is_needed)
            except Refused:
                return  # a later tick decides again
            self._left.pop()

    def _look_at(self, name: str, retention_ms: int, is_needed: Callable[[str], bool]) -> None:
        coordinator = self._coordinator
        fold = self._coordinator.fold
        group = fold.table.groups.get(name)
        if (
            group is None
            or group.size
            or fold.index_of(name)
            or fold.table.pending_partitions(name)
        ):
            return
        if not group.unused_ms:
            coordinator.append(name, [NoteUnused(name)])
        elif coordinator.partition.time.age(group.unused_ms) >= retention_ms and not is_needed(
            name
        ):
            if reports := self._reports.forget_group(name):
                coordinator.write(reports)
            coordinator.append(name, [DropGroup(name)])
            self._sessions.last.pop(name, None)
            log.info("Group %r was unused for its retention, and is deleted.", name)
