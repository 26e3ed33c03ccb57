"""The messages between replicas of one log, and the entries that they name.

The idea: every message is a value with the sender's term, so a receiver recognises old
messages (Raft §5.1). Messages refer to entries by index and term; the core never sees the bytes of
an entry.

The rule it protects: a reply is a promise about durable state. So each type of reply states exactly
what it promises, and its meaning does not depend on when it arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    from aegis_cluster.ids import LogIndex, Member, Term
    from aegis_cluster.raft.voters import Membership

# The core distinguishes only these two kinds. Their numbers are those of the frame format.
KIND_NOOP: Final = 2
KIND_MEMBERSHIP: Final = 3


class Entry(Value):
    """An entry of the log without its bytes, which the shell stores by (index, term)."""

    index: LogIndex
    term: Term
    kind: int
    """The frame kind. The core interprets only no-op and membership."""
    size: int
    """Bytes of the whole frame, for flow control. A wrong value costs speed, not safety."""
    membership: Membership | None = None
    """Set only in membership entries. It is in effect as soon as it is appended (thesis §4.1)."""
    skipped: int = 0
    """The entry also stands for this many entries before it, which the leader's shell no longer
    has. They are committed, and have the same term."""


class PreVoteRequest(Value):
    """Asks whether a vote would be granted. No state changes (thesis §9.6)."""

    term: Term
    """The sender's current term, which it has not raised."""
    proposed_term: Term
    """The term in which the sender would campaign."""
    last_index: LogIndex
    last_term: Term


class PreVoteReply(Value):
    """The reply to a pre-vote. It is not a promise, so nothing has to be on disk."""

    term: Term
    proposed_term: Term
    """The request's term, so that a reply to an older round is not counted."""
    granted: bool


class VoteRequest(Value):
    """Asks for a vote (Raft §5.2), once the candidate's own term and vote are durable."""

    term: Term
    last_index: LogIndex
    last_term: Term
    transfer: bool
    """The current leader asked for this election, so leader stickiness is off (thesis §4.2.3)."""


class VoteReply(Value):
    """A durable vote, or a refusal."""

    term: Term
    granted: bool


class AppendRequest(Value):
    """Entries `prev_index + 1 .. last_index`, and the commit index (Raft §5.3).

    It leaves the core as a range with `entries=()`. The shell adds entries and bytes and may
    shorten the range. The receiver looks only at `entries`.
    """

    term: Term
    prev_index: LogIndex
    prev_term: Term
    commit_index: LogIndex
    acknowledged: LogIndex
    """The highest index that the receiver has acknowledged to this leader. If the receiver's log is
    shorter, it has lost acknowledged data.
    """
    last_index: LogIndex
    entries: tuple[Entry, ...] = ()


class AppendReply(Value):
    """Acknowledges that the sender has the leader's log on disk up to and including `matched`."""

    term: Term
    matched: LogIndex
    commit_index: LogIndex
    """The sender's commit index, from which the leader learns when all members are up to date."""


class AppendRefusal(Value):
    """The sender has no entry (`prev_index`, `prev_term`). The logs may agree at the hint."""

    term: Term
    prev_index: LogIndex
    """The request's `prev_index`, so that a late refusal is not taken for a new one."""
    hint_index: LogIndex
    """The last index, at most `prev_index`, whose term here is at most the request's. The logs
    cannot agree between it and `prev_index` (conflict back-off by term, end of Raft §5.3).
    """
    hint_term: Term


class Heartbeat(Value):
    """Shows that the leader is alive. One message can carry those of many logs."""

    term: Term
    commit_index: LogIndex
    """The commit index, at most what this receiver has acknowledged: a heartbeat compares no
    logs."""
    read_round: int
    """The number of the newest read-index round of this term, 0 = none yet (thesis §6.4)."""
    quiet: bool
    """All members are up to date, so the leader stops its heartbeats until something happens."""


class HeartbeatReply(Value):
    """Confirms that the sender follows this leader in this term."""

    term: Term
    read_round: int
    commit_index: LogIndex
    quiet: bool
    """The sender has become quiet too."""


class TimeoutNow(Value):
    """Asks a voter to campaign at once, to transfer leadership (thesis §3.10)."""

    term: Term


class InstallSnapshot(Value):
    """Reports that the shell has a complete snapshot from the leader, up to `index`."""

    term: Term
    index: LogIndex
    index_term: Term
    membership: Membership


Message = (
    PreVoteRequest
    | PreVoteReply
    | VoteRequest
    | VoteReply
    | AppendRequest
    | AppendReply
    | AppendRefusal
    | Heartbeat
    | HeartbeatReply
    | TimeoutNow
    | InstallSnapshot
)


class Envelope(Value):
    """A message and its receiver."""

    to: Member
    message: Message
