"""Decides how far a slot may be confirmed, so that a change feed notices if it has lost changes.

The idea: a slot also moves without changes, so a feed's last change says nothing about it. But the
number of a mark (the resume state that the connector stores in the feed) is raised to the LSN that
is to be confirmed, and the slot follows once every partition has that mark.

The rule it protects: a slot is ahead of a partition only if that was restored or recovered, or if
another program has moved the slot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.postgres import slot
from aegis_cluster.host import system
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.output import Output

IDLE_BEATS_MAX: Final = 8
"""Without changes, the pause between marks grows to so many heartbeats, or to `IDLE_BYTES`."""
IDLE_BYTES: Final = 16 * MIB


class SlotConfirmer:
    """Has one mark on its way at a time."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._lsn = self._next_lsn = self._number = 0
        self._position = (0, 0)
        self._marked_at = 0.0
        self._beats = 1

    @property
    def lsn(self) -> int:
        """How far the slot may be confirmed."""
        return self._next_lsn if self._output.is_committed(self._number) else self._lsn

    def is_due(self, lsn: int, *, is_awaited: bool) -> bool:
        """Whether a mark is due.

        lsn: all changes before it were returned.
        is_awaited: commits wait for the slot.
        """
        if lsn <= self._next_lsn or not self._output.is_committed(self._number):
            return False
        beats = self._beats if self._is_idle(lsn) else 1
        return is_awaited or system.monotonic() >= self._marked_at + beats * slot.HEARTBEAT_S

    def mark(self, lsn: int, *, more: bool) -> None:
        output = self._output
        self._beats = min(2 * self._beats, IDLE_BEATS_MAX) if self._is_idle(lsn) else 1
        self._lsn = self.lsn
        self._next_lsn = lsn
        self._number = output.mark(lsn, more=more)
        self._position = output.position
        self._marked_at = system.monotonic()

    def _is_idle(self, lsn: int) -> bool:
        return self._output.position == self._position and lsn < self._next_lsn + IDLE_BYTES
