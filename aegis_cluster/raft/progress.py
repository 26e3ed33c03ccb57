"""The leader's record of one other member, which determines what is sent next.

    PROBE ──accepted──> REPLICATE   several appends in flight, each starting where the last ended
      ^ │                   │
      │ └──accepted──> CATCH_UP     far behind: sizes are not in memory, one append in flight
      │                     │
      └──refused, link lost─┘   SNAPSHOT   needs entries that are gone; waits for a snapshot

The rule it protects: `matched` only rises, and only when the member itself acknowledges entries.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.ids import NO_INDEX, LogIndex

if TYPE_CHECKING:
    from aegis_cluster.ids import Member


class ReplicationState(Enum):
    """The state of replication to a member."""

    PROBE = "probe"
    REPLICATE = "replicate"
    CATCH_UP = "catch-up"
    SNAPSHOT = "snapshot"


REPLICATE: Final = ReplicationState.REPLICATE
"""A global is quicker to load than a member of an enum."""


@dataclass(slots=True, eq=False)
class MemberProgress:
    """The progress of one member. `matched < next_index` always holds."""

    member: Member
    next_index: LogIndex
    """The first index of the next append. In PROBE it is a guess."""
    sent_at: int
    """The tick of the last append or its reply, which determines when to ask again."""
    heard_at: int
    """The tick of the last message from this member in this term (check-quorum)."""
    state: ReplicationState = ReplicationState.PROBE
    matched: LogIndex = NO_INDEX
    """The highest index that the member acknowledged to this leader in this term."""
    in_flight: deque[LogIndex] = field(default_factory=deque)
    """The last index of each unacknowledged append, in REPLICATE."""
    had_all: bool = False
    """The member was sent the whole log since the last probe."""
    waiting: bool = False
    """The one append has no reply yet or, in SNAPSHOT, a snapshot was requested."""
    resends: int = 0
    """How often the one append of CATCH_UP was sent again."""
    probed_at: int = -1
    """The tick in which a refusal last ended REPLICATE."""
    commit_known: LogIndex = NO_INDEX
    read_round: int = 0  # the newest round of ReadIndex heartbeats that it has answered
    is_quiet: bool = False  # the member has agreed that heartbeats stop while the log is idle
    link_lost: bool = False
    is_needed: bool = False
    """The member gets new entries at once; see `lazy_replication`."""
    held: bool = False
    """The member accepts no entries for now, so none are sent; see `Replica.hold`."""

    def become(self, state: ReplicationState) -> None:
        """Change the state, with no append in flight."""
        self.state = state
        self.in_flight.clear()
        self.waiting = self.had_all = False
        self.resends = 0

    def probe(self, next_index: LogIndex) -> None:
        """Search for the last entry in common, starting before `next_index`."""
        self.become(ReplicationState.PROBE)
        self.next_index = LogIndex(max(next_index, self.matched + 1))

    def acknowledge(self, matched: LogIndex) -> bool:
        """Note that the member has all entries up to `matched`. Returns whether that is new."""
        in_flight = self.in_flight
        while in_flight and in_flight[0] <= matched:
            in_flight.popleft()
        if matched <= self.matched:
            return False
        self.matched = matched
        if self.next_index <= matched or self.state is not REPLICATE:
            self.next_index = LogIndex(matched + 1)
        return True

    def sent(self, last_index: LogIndex, now: int) -> None:
        """Note that an append up to `last_index` was sent."""
        self.sent_at = now
        if self.state is not REPLICATE:
            self.waiting = True
            return
        if last_index < self.next_index - 1:
            raise InvariantBroken("appends follow each other", last=last_index)
        self.in_flight.append(last_index)
        self.next_index = LogIndex(last_index + 1)

    def is_stale_refusal(self, prev_index: LogIndex) -> bool:
        """Whether a refusal belongs to an append that no longer matters."""
        if self.state is REPLICATE:
            return prev_index <= self.matched
        if self.state is ReplicationState.CATCH_UP:  # it may follow a pipeline that has a gap
            return not self.matched < prev_index == self.next_index - 1
        return self.state is not ReplicationState.PROBE or prev_index != self.next_index - 1

    def keeps_up(self, commit_index: LogIndex) -> bool:
        """Whether the member has all committed entries that it was sent (see
        `lazy_replication`)."""
        waits = self.had_all and not self.held
        return self.matched >= (min(commit_index, self.next_index - 1) if waits else commit_index)

    @property
    def takes_entries(self) -> bool:
        """Whether the member can be reached and accepts entries."""
        return not (self.link_lost or self.held)

    def owes_answer(self) -> bool:
        """Whether an append has no reply yet."""
        return self.waiting or bool(self.in_flight)
