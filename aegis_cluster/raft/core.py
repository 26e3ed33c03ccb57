"""The state that all roles of a replica share: term, vote, log, membership and outgoing messages.

The idea: each call changes only memory and collects effects. `take_effects` returns them to the
caller, and `effects_done` reports in order that they are on disk. Only then do they count as
durable.

The rule it protects: a message that depends on a term, vote or entry is sent only when that is on
disk. So `say` sends at once only if the current term and vote are durable, and `_promise` always
waits.

The caller, which does all I/O, is called the shell.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING

from aegis_cluster.errors import InvariantBroken, NotLeader, invariant
from aegis_cluster.ids import NO_INDEX, HardState, LogIndex, Member, Term, is_leap
from aegis_cluster.raft.effects import Effects, SnapshotInstall, SnapshotNeed
from aegis_cluster.raft.messages import Entry, Envelope, Message, PreVoteRequest
from aegis_cluster.raft.quorum import quorum_size
from aegis_cluster.raft.voters import Membership, MembershipHistory

if TYPE_CHECKING:
    import random

    from aegis_cluster.raft.config import RaftConfig
    from aegis_cluster.raft.log import RaftLog


class Role(Enum):
    """The role of a replica (Raft figure 4), with the pre-vote round of thesis §9.6."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Core:
    """The state that all roles share, and the effects collected since `take_effects`."""

    def __init__(
        self,
        config: RaftConfig,
        me: Member,
        *,
        term: Term,
        vote: Member | None,
        log: RaftLog,
        membership: Membership,
        commit_index: LogIndex,
        rng: random.Random,
        membership_entries: Sequence[tuple[LogIndex, Membership]] = (),
        damaged: bool = False,
    ) -> None:
        """Start as a follower with the state from disk.

        membership: the one in effect at the start of the log.
        membership_entries: those found in the log, in order of index.
        commit_index: a `commit_hint` of an earlier run, or anything lower.
        """
        self.config = config
        self.me = me
        self.term = term
        self.vote = vote
        self.log = log
        self.role = Role.FOLLOWER
        self.leader: Member | None = None
        """The leader of the current term, if known."""
        self.previous_leader: Member | None = None
        """The last leader that this replica has followed, or itself after it has led."""
        self.timeout_factor = 1
        """The factor by which the waits for other members are longer now; see `Replica.tick`."""
        self.damaged = damaged
        """Acknowledged data is missing, so the replica neither votes nor acknowledges."""
        self.quiet = False
        """All replicas are idle: ticks do nothing until another input wakes the replica."""
        # A committed and durable entry that is missing was lost; the hint is never too high.
        self.damaged |= commit_index > log.last_index
        hint = min(commit_index, log.last_index)
        self.commit_index: LogIndex = LogIndex(max(hint, log.first_index - 1))
        self.applied_index: LogIndex = LogIndex(log.first_index - 1)
        """Set by the shell. Only `serving` depends on it."""
        self.durable_index: LogIndex = log.last_index
        """The last own entry that is on disk, among those still in the log."""
        self._history = MembershipHistory(membership, membership_entries)
        self._rng = rng
        self.now = 0
        """The number of ticks while the replica was not quiet."""
        self._elapsed = 0
        """Ticks since a follower heard its leader, or since a campaign began."""
        self._timeout = 0
        self._leaderless_terms = 0
        """The number of terms since a leader was last heard."""
        self.links_lost: set[Member] = set()  # only tested for membership, never iterated
        self._early: dict[Member, PreVoteRequest] = {}
        """Pre-votes that were refused because this replica heard a leader."""
        self._append: list[Entry] = []
        self._send: list[Envelope] = []
        self._reply: list[Envelope] = []
        self.read_ready: list[tuple[int, LogIndex]] = []
        self.read_failed: list[int] = []
        self.snapshots: list[SnapshotNeed] = []
        self._install: SnapshotInstall | None = None
        self._truncate_from: LogIndex | None = None
        self._hard_state_due = False
        self.is_hard_state_durable = True
        self.has_effects = self.commit_index > NO_INDEX
        """Whether `take_effects` may have something to return."""
        self._stored_last: LogIndex = self.log.last_index
        """The last index in storage, as of the effects taken so far."""
        self._unfinished: deque[Effects] = deque()
        self._membership_changed()
        self._draw_timeout()

    # -- membership ---------------------------------------------------------------------------

    @property
    def membership_index(self) -> LogIndex:
        """The index of the entry with the membership in effect; 0 for the first one."""
        return self._history.effective_index

    def membership_at(self, index: LogIndex) -> Membership:
        """Return the membership that a snapshot up to `index` must contain."""
        return self._history.at(index)

    def _membership_changed(self) -> None:
        """Cache values that depend on the membership, because they are read often."""
        self.membership: Membership = self._history.effective
        """The membership in effect, committed or not (thesis §4.1)."""
        self.voters = self.membership.voters
        self.is_voter = self.me in self.voters
        """Whether this replica counts towards majorities."""
        self.quorum = quorum_size(len(self.voters))

    # -- terms and roles ------------------------------------------------------------------------

    @property
    def predates_forced_recovery(self) -> bool:
        """Whether it has heard of a forced recovery from a lost majority, which shows as a leap (a
        very large increase) of the term, and has no entry from since then. Its log may differ from
        the recovered one even where it is committed."""
        return self.log.last_term != self.term and is_leap(self.log.last_term, self.term)

    def _set_hard_state(self, term: Term, vote: Member | None) -> None:
        invariant(term >= self.term, "terms only rise", have=self.term, want=term)
        invariant(
            term > self.term or self.vote in (None, vote), "one vote per term", vote=self.vote
        )
        if (term, vote) != (self.term, self.vote):
            self._leaderless_terms += term > self.term
            self.term = term
            self.vote = vote
            self._hard_state_due = self.has_effects = True
            self.is_hard_state_durable = False

    def become_follower(self, term: Term, leader: Member | None) -> None:
        """Become a follower in `term` (Raft §5.1), whatever the role was."""
        if term > self.term:
            self._set_hard_state(term, None)
        invariant(term == self.term, "nobody follows into the past", have=self.term, want=term)
        if self.role is Role.LEADER:
            self._stop_leading()
            self.previous_leader = self.me
        self.role = Role.FOLLOWER
        self.leader = leader
        if leader is not None:
            self._leaderless_terms = 0
            self.previous_leader = leader
        self.quiet = False
        self._elapsed = 0
        self._draw_timeout()

    def _stop_leading(self) -> None:
        """End the leadership. `Replica` implements it."""

    def _draw_timeout(self) -> None:
        """Choose a random timeout, so that few replicas campaign at once (Raft §5.2)."""
        config = self.config
        drawn = self._rng.randint(config.election_ticks_min, config.election_ticks_max)
        self._timeout = drawn * self._timeout_factor

    @property
    def _timeout_factor(self) -> int:
        """The factor by which to extend the wait before another term.

        Voters reply when their votes are on disk. If that takes longer than a campaign waits, each
        term would end before its votes arrive. So the wait doubles with each term without a leader.
        """
        lost = max(0, self._leaderless_terms - 1)
        return 1 << min(lost, self.config.timeout_doublings_max)

    def not_leader(self) -> NotLeader:
        return NotLeader("this replica does not lead", leader=self.leader, term=self.term)

    # -- outbox -----------------------------------------------------------------------------------

    def say(self, to: Member, message: Message) -> None:
        """Send a message that depends only on the current term and vote."""
        self.has_effects = True
        if self.is_hard_state_durable:
            self._send.append(Envelope(to, message))
        else:
            self._reply.append(Envelope(to, message))

    def _promise(self, to: Member, message: Message) -> None:
        """Send a message after the disk writes of this step are done."""
        self.has_effects = True
        self._reply.append(Envelope(to, message))

    def _take_collected(self) -> Effects:
        self._stored_last = last_index = self.log.last_index
        append = tuple(self._append)
        send = tuple(self._send)
        reply = tuple(self._reply)
        effects = Effects(append, send, reply, self.commit_index, last_index, len(append) > 0)
        self._append = []
        self._send = []
        self._reply = []
        self.has_effects = False
        if self._hard_state_due or self._install is not None or self._truncate_from is not None:
            effects.needs_disk = True
            effects.durable = HardState(self.term, self.vote) if self._hard_state_due else None
            effects.install = self._install
            effects.truncate_from = self._truncate_from
            self._hard_state_due = False
            self._install = None
            self._truncate_from = None
        if self.read_ready or self.read_failed or self.snapshots:
            effects.read_ready = tuple(self.read_ready)
            self.read_ready = []
            effects.read_failed = tuple(self.read_failed)
            self.read_failed = []
            effects.snapshots = tuple(self.snapshots)
            self.snapshots = []
        self._unfinished.append(effects)
        return effects

    def _limit_durable(self, last: LogIndex) -> None:
        """Keep entries after `last`, which will be replaced, from counting as durable."""
        self.durable_index = min(self.durable_index, last)
        self.has_effects = True
        for effects in self._unfinished:
            effects.last_index = min(effects.last_index, last)

    # -- log --------------------------------------------------------------------------------------

    def append_entry(self, entry: Entry) -> None:
        if entry.skipped:  # a placeholder for entries that compaction has removed
            self.log.append_gap(entry.index, entry.term)
        else:
            self.log.append(entry.index, entry.term, entry.size)
        self._append.append(entry)
        self.has_effects = True
        if entry.membership is not None:
            self._history.append(entry.index, entry.membership)
            self._membership_changed()

    def _truncate_log(self, from_index: LogIndex) -> None:
        """Remove entries that conflict with those of a later leader (Raft §5.3)."""
        invariant(
            from_index > self.commit_index,
            "committed entries are never removed",
            at=from_index,
            commit=self.commit_index,
        )
        self.log.truncate(from_index)
        self._append = [entry for entry in self._append if entry.index < from_index]
        last = LogIndex(from_index - 1)
        if last < self._stored_last:
            self._truncate_from = from_index
            self._stored_last = last
        self._limit_durable(last)
        if self._history.truncate(from_index):
            self._membership_changed()

    def commit(self, index: LogIndex) -> None:
        """Mark all entries up to `index` as committed."""
        if index > self.log.last_index:
            raise InvariantBroken("commit beyond the log's end", commit=index)
        if index > self.commit_index:
            self.commit_index = index
            self.has_effects = True

    def applied(self, index: LogIndex) -> None:
        """Report that the shell has applied all entries up to `index`."""
        if not self.applied_index <= index <= self.commit_index:
            raise InvariantBroken("applied in order", at=index)
        self.applied_index = index

    @property
    def commit_hint(self) -> LogIndex:
        """The highest commit index that may be stored for the next start.

        It may be lower than `commit_index`: if the process dies before those entries are on disk,
        the disk may hold other entries of an older term in their place.
        """
        return min(self.commit_index, self.durable_index)

    def compact(self, upto: LogIndex) -> None:
        """Report that the shell no longer keeps entries up to and including `upto`."""
        invariant(upto <= self.commit_hint, "only what is durable and committed may go", upto=upto)
        if upto >= self.log.first_index:
            self.log.compact(upto)
            self._history.compact(upto)
