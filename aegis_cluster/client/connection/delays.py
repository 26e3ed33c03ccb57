"""Counts the time for which quotas hold back a client's answers.

The rule it protects: a quota causes no timeout. Deadlines stand still while a shard says that it
delays an answer. If the shard falls silent, they run again.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.wire.messages.quotas import NOTICE_EVERY_MS

NOTICE_S: Final = 4 * NOTICE_EVERY_MS / 1_000
"""How long a notice counts."""
POLL_NOTICE_S: Final = 3.0
"""Each long poll gets one such notice."""


class Delays:
    """Those of all links of one client. total_s: the time that notices have covered so far."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self.until = 0.0
        """The end of the last notice, in the time of the event loop."""
        self.polls_until = 0.0
        """The same for notices that long polls get no records, which stop no other deadline."""

    def note_poll(self, now: float) -> None:
        self.polls_until = now + POLL_NOTICE_S

    def note(self, now: float) -> None:
        self.total_s += now + NOTICE_S - max(self.until, now)
        self.until = now + NOTICE_S
