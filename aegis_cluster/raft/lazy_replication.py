"""Delays new entries for members that no majority needs.

The idea: an entry is committed when a majority has it. So it is sent at once only to the members
that make a majority together with the leader; the others get it with the next few, in one append
(called thrifty in EPaxos, SOSP 2013). With three replicas, small writes cost a third less. Large
batches go to all members at once.

The rule it protects: this must not make commits slow. No member lags by more than a few entries and
one tick. If a commit takes long, the I/O layer calls `hurry`, and the entries go to all members. If
those are often quicker, entries go to all members at once for a while, which gets longer each time.
If they are not, the leader or the load is the cause, and more messages would only add to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster.ids import NO_INDEX, LogIndex

if TYPE_CHECKING:
    from aegis_cluster.ids import Member
    from aegis_cluster.raft.config import RaftConfig
    from aegis_cluster.raft.log import RaftLog
    from aegis_cluster.raft.progress import MemberProgress

SLOW_ENTRIES: Final = 10
"""The number of quick commits that make up for a slow one."""
SLOW_MAX: Final = 2
"""More slow commits than this, close together, suspend lazy replication for a while."""
ASK_ALL_ENTRIES_MIN: Final = 100
ASK_ALL_ENTRIES_MAX: Final = 12_800
"""How many entries go to all members at once after slow commits. Each failure doubles it."""
_RANK: Final = attrgetter("matched", "is_needed")


class SlowCommits:
    """Counts the slow commits that a member outside the bare majority has completed."""

    def __init__(self) -> None:
        self.ask_all_until: LogIndex = NO_INDEX
        """Up to this index, all members get entries at once."""
        self._entries = 0
        """The number of entries in the last such period."""
        self._to_make_up = 0
        """The number of entries to commit quickly before the slow commits are forgotten."""
        self._slow_at: LogIndex = NO_INDEX

    def note(self, last_index: LogIndex) -> None:
        """Count a slow commit.

        last_index: the newest entry at that time.
        """
        self._to_make_up = max(0, self._to_make_up - (last_index - self._slow_at)) + SLOW_ENTRIES
        self._slow_at = last_index
        if self._to_make_up > SLOW_MAX * SLOW_ENTRIES:
            self._to_make_up = 0
            went_well = last_index - self.ask_all_until > self._entries
            wanted = 0 if went_well else min(2 * self._entries, ASK_ALL_ENTRIES_MAX)
            self._entries = max(ASK_ALL_ENTRIES_MIN, wanted)
            self.ask_all_until = LogIndex(last_index + self._entries)


class LazyReplication:
    """Decides which members a leader needs now, and which may wait."""

    def __init__(self, config: RaftConfig, log: RaftLog) -> None:
        self.slow_commits = SlowCommits()
        self.holds_back = False
        """Some member was not sent the newest entries."""
        self.asks_all = False
        """All members get the newest entries in the next round."""
        self.hurried_index: LogIndex = NO_INDEX
        """The newest entry when a commit was last found to be slow."""
        self._asked_late: set[Member] = set()
        self._config = config
        self._log = log

    def choose(self, voters: Iterable[MemberProgress], count: int) -> None:
        """Choose the `count` voters with the longest logs.

        If two are equal, the one chosen before stays, so the first to reply stays ahead.
        """
        for each in sorted(voters, key=_RANK, reverse=True):
            each.is_needed = count > 0 and each.takes_entries
            count -= each.is_needed
        self.holds_back = False

    def hurried(self, members: Iterable[MemberProgress]) -> None:
        """Note that the members which no majority needs get the newest entries, too."""
        self.hurried_index = self._log.last_index
        self._asked_late = {each.member for each in members if not each.is_needed}

    def committed_by(self, member: Member) -> None:
        """Note whose acknowledgement has committed `hurried_index`."""
        if member in self._asked_late:
            self.slow_commits.note(self._log.last_index)

    def may_wait(self, progress: MemberProgress) -> bool:
        """Whether a member may get the newest entries later."""
        if progress.is_needed or self.asks_all or not progress.had_all:
            return False
        log = self._log
        config = self._config
        last_sent = LogIndex(progress.next_index - 1)
        waits = (
            self.slow_commits.ask_all_until <= log.last_index < last_sent + config.lazy_entries
            and progress.next_index >= log.first_cached_index
            and log.bytes_between(last_sent, log.last_index) < config.lazy_bytes
        )
        self.holds_back |= waits
        return waits
