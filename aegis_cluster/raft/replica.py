"""One replica of one Raft log, which follows, campaigns or leads.

The idea: ticks, links, messages and requests are the only inputs. The state that only a leader
needs is in its `Leadership`. A replica that hears no leader first asks whether it would win
(pre-vote), and only then raises its term. Others refuse while they hear a leader themselves. A
leader whose link is lost counts as not heard, because voters would otherwise refuse a fast
failover.

The rules it protects: a message of another term is handled by its term first, then by its content
(Raft §5.1). A replica votes once per term, sends its vote only when it is durable (§5.2), and votes
only for a log at least as new as its own (§5.4.1), so every leader has every committed entry. A
follower removes entries only if a leader's entry conflicts with one (same index, other term); a
late or repeated append changes nothing (figure 2, AppendEntries, receiver steps 3-4).

Only `take_over` breaks them, on an operator's word. Replicas from before it never lead again, and
one that has committed other entries counts as damaged. A disk that has gone back in time breaks
them too; a replica that finds its committed entries contradicted without a recovery keeps them, and
stops.

A quiet replica is idle and needs no heartbeats. A
recovery (`take_over`) raises the term by a leap, far more than elections do. A damaged replica has
lost data that it had acknowledged.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvariantBroken, PeerViolation, invariant
from aegis_cluster.ids import NO_INDEX, LogIndex, Term, is_leap
from aegis_cluster.raft.core import Core, Role
from aegis_cluster.raft.effects import Effects, SnapshotInstall
from aegis_cluster.raft.leading import Leadership
from aegis_cluster.raft.messages import (
    KIND_MEMBERSHIP,
    AppendRefusal,
    AppendReply,
    AppendRequest,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from aegis_cluster.raft.quorum import VoteResult, election_outcome

if TYPE_CHECKING:
    from aegis_cluster.ids import Member
    from aegis_cluster.raft.progress import MemberProgress
    from aegis_cluster.raft.voters import Membership

_CANDIDATE: Final = Role.CANDIDATE


class Replica(Core):
    """A Raft replica without I/O. The package's docstring explains how to drive it."""

    leadership: Leadership | None = None
    """The leader's state, while this replica leads."""
    was_asked_to_lead = False
    """Whether its last campaign was at the request of a leader that hands over."""
    has_taken_over = False
    """Whether its last term has begun by `take_over`."""
    conflict: LogIndex | None = None
    """An index that is committed here, and at which a leader has another entry. The replica then
    takes no part until a recovery, so that it keeps what it has."""
    _votes: dict[Member, bool]
    """The replies in the current round of pre-votes or votes."""
    _quiet_leader: Member | None = None
    """The sender of the last heartbeat, if this replica has agreed to become quiet."""

    # -- time and effects -------------------------------------------------------------------------

    def tick(self, has_long_timeouts: bool = False, shared_tick: int | None = None) -> None:
        """Count one tick. After a stall, pass the inbox first and call this only once.

        has_long_timeouts: members are overloaded, so their messages may come late.
        shared_tick: the number of this tick for all replicas of a process. Their heartbeats then
            leave at the same ticks, and so share messages.
        """
        if self.quiet:
            return
        self.timeout_factor = self.config.busy_factor if has_long_timeouts else 1
        self.now += 1
        if self.leadership is not None:
            self.leadership.tick(shared_tick)
        else:
            self._tick_election()

    def _wake(self) -> None:
        """Leave the quiet state and restart all timers."""
        self.quiet = False
        self._elapsed = 0
        if self.leadership is not None:
            self.leadership.wake()

    def take_effects(self) -> Effects:
        """Return the effects of all steps since the last call."""
        if self.leadership is not None:
            self.leadership.before_effects()
        return self._take_collected()

    def effects_done(self, effects: Effects) -> None:
        """Report that the disk writes of these effects, and of all earlier ones, are done."""
        if not self._unfinished or self._unfinished.popleft() is not effects:
            raise InvariantBroken("effects finish in order", have=effects)
        self.durable_index = effects.last_index
        if effects.durable is not None and effects.durable == (self.term, self.vote):
            self.is_hard_state_durable = True  # no later one is under way
        if self.leadership is not None:
            if self.durable_index > self.commit_index:
                self.leadership.advance_commit()
        elif self.role is _CANDIDATE and self.is_hard_state_durable and self.me not in self._votes:
            self._count_vote(self.me, granted=True)

    # -- messages ---------------------------------------------------------------------------------

    def receive(self, sender: Member, message: Message) -> None:
        """Handle a message from `sender`, which may be late, repeated or out of order."""
        if self.conflict is not None:
            if not is_leap(self.term, message.term):
                return
            self.conflict = None
        if self.quiet and not (isinstance(message, HeartbeatReply) and message.quiet):
            self._wake()
        if message.term != self.term and not self._settle_term(sender, message):
            return
        match message:
            case AppendReply():
                if self.leadership is not None:
                    self.leadership.on_append_reply(sender, message)
            case AppendRequest():
                self._on_append_request(sender, message)
            case HeartbeatReply():
                if self.leadership is not None:
                    self.leadership.on_heartbeat_reply(sender, message)
            case Heartbeat():
                self._on_heartbeat(sender, message)
            case AppendRefusal():
                if self.leadership is not None:
                    self.leadership.on_append_refusal(sender, message)
            case PreVoteRequest():
                self._on_pre_vote_request(sender, message)
            case PreVoteReply():
                self._on_pre_vote_reply(sender, message)
            case VoteRequest():
                self._on_vote_request(sender, message)
            case VoteReply():
                self._on_vote_reply(sender, message)
            case InstallSnapshot():
                self._on_install_snapshot(sender, message)
            case TimeoutNow():
                self._on_timeout_now(sender, message)
            case _:
                raise PeerViolation("not a Raft message", have=type(message).__name__)

    def _settle_term(self, sender: Member, message: Message) -> bool:
        """Handle a message's term if it is not ours. Returns whether its content matters."""
        if isinstance(message, PreVoteRequest):
            return True  # it never changes a term, and always gets a reply
        if message.term < self.term:
            if isinstance(message, PreVoteReply):
                return True  # a voter with an older term may still grant the pre-vote
            self._answer_past(sender, message)
            return False
        if isinstance(message, VoteRequest) and self._ignores_vote_request(message):
            return False
        leader = self.connected_leader
        self.become_follower(message.term, None)
        is_election = isinstance(message, VoteRequest) and not message.transfer
        if is_election and leader is not None and leader == self._quiet_leader:
            # The candidate may not reach that leader, which sends nothing that we could refuse.
            self._depose(leader)
        return True

    def _answer_past(self, sender: Member, message: Message) -> None:
        """Reply with our term to leaders and candidates of an older one, and ignore old replies.

        Otherwise a replica with a higher term could never follow its leader again. A damaged
        replica replies too, because this promises nothing.
        """
        if isinstance(message, VoteRequest):
            self.say(sender, VoteReply(self.term, granted=False))
        elif isinstance(message, AppendRequest | Heartbeat | InstallSnapshot):
            self._depose(sender)

    def _depose(self, leader: Member) -> None:
        """Send our term to the leader of an older one, so that it steps down."""
        self.say(leader, HeartbeatReply(self.term, 0, self.commit_index, quiet=False))

    # -- links ------------------------------------------------------------------------------------

    def link_lost(self, member: Member) -> None:
        """Handle a broken link to a member. Pass on the messages that it delivered first."""
        self.links_lost.add(member)
        if self.leadership is not None:
            self.leadership.link_lost(member)
        elif member == self.leader:
            self._lost_leader()

    def _lost_leader(self) -> None:
        """Ask for pre-votes after a random delay: many logs may lose a leader at once."""
        if self.quiet:
            self._wake()
        if self.role is Role.FOLLOWER:
            soon = self._elapsed + self._rng.randint(1, self.config.link_lost_ticks_max)
            self._timeout = min(self._timeout, soon)
        # Others may have lost the leader a moment earlier, and wait for our pre-vote.
        early = self._early
        self._early = {}
        for sender, request in early.items():
            self._on_pre_vote_request(sender, request)

    def link_up(self, member: Member) -> None:
        """Handle a new link to a member, whose process may have restarted."""
        self.links_lost.discard(member)
        if self.leadership is not None:
            self.leadership.link_up(member)
        elif member == self.leader and self.quiet:
            self._wake()

    # -- campaigning ------------------------------------------------------------------------------

    @property
    def connected_leader(self) -> Member | None:
        """The leader if it is known and the link to it works, else None."""
        return None if self.leader in self.links_lost else self.leader

    @property
    def lacks_leader(self) -> bool:
        """Whether no leader is known or the link to it is lost."""
        return self.connected_leader is None

    def campaign(self) -> None:
        """Ask for pre-votes now. Does nothing on a leader or a replica that may not campaign."""
        if self.role is not Role.LEADER and self._may_campaign():
            self.quiet = False
            self._ask_pre_votes()

    def _may_campaign(self) -> bool:
        """Whether this replica may be needed as a leader.

        A replica whose own removal is not yet committed may have the newest log, so it still
        campaigns, without counting itself (thesis §4.2.2).
        """
        if self.damaged or self.predates_forced_recovery or self.conflict is not None:
            return False
        return self.is_voter or self.me in self.membership_at(self.commit_index).voters

    def _tick_election(self) -> None:
        if self.role is Role.CANDIDATE and self.me not in self._votes:
            return  # its own vote is not on disk yet, so no other voter was asked
        if self.now % self.timeout_factor and (
            self.role is Role.CANDIDATE or not self.lacks_leader
        ):
            return
        self._elapsed += 1
        if self._elapsed >= self._timeout:
            self._elapsed = 0
            self.leader = None
            self._draw_timeout()
            if self._may_campaign():
                self._ask_pre_votes()

    def _ask_pre_votes(self) -> None:
        """Find out whether an election could be won, without disturbing others (thesis §9.6)."""
        self.role = Role.PRE_CANDIDATE
        self.leader = None
        self._begin_round()
        request = PreVoteRequest(
            self.term, Term(self.term + 1), self.log.last_index, self.log.last_term
        )
        for voter in self.voters:
            if voter != self.me:
                self.say(voter, request)
        self._count_vote(self.me, granted=True)

    def _begin_round(self) -> None:
        """Start a round of votes, with a shorter timeout because there is no leader."""
        self._votes = {}
        self._elapsed = 0
        config = self.config
        drawn = self._rng.randint(config.campaign_ticks_min, config.election_ticks_min)
        self._timeout = drawn * self._timeout_factor

    def _ask_votes(self, *, transfer: bool) -> None:
        """Start a new term, vote for this replica and ask every other voter (Raft §5.2)."""
        self._set_hard_state(Term(self.term + 1), self.me)
        self.role = Role.CANDIDATE
        self.was_asked_to_lead = transfer
        self.has_taken_over = False
        self.leader = None
        self._begin_round()
        request = VoteRequest(self.term, self.log.last_index, self.log.last_term, transfer)
        for voter in self.voters:
            if voter != self.me:
                # Unlike `say`, `_promise` sends only after this step's disk writes are done.
                self._promise(voter, request)
        # Its own vote counts when it is on disk, see `effects_done`.

    def _count_vote(self, voter: Member, *, granted: bool) -> None:
        self._votes[voter] = granted
        outcome = election_outcome(self.voters, self._votes)
        if outcome is VoteResult.LOST:
            self.become_follower(self.term, None)
        elif outcome is VoteResult.WON and self.role is Role.PRE_CANDIDATE:
            self._ask_votes(transfer=False)
        elif outcome is VoteResult.WON:
            self._start_leading()

    def _start_leading(self) -> None:
        invariant(self.role is Role.CANDIDATE, "only a candidate becomes leader", role=self.role)
        invariant(not self.damaged, "a damaged replica does not lead")
        self.role = Role.LEADER
        self.leader = self.me
        self._leaderless_terms = 0
        self.leadership = Leadership(self)
        self.leadership.append_noop()

    def _stop_leading(self) -> None:
        if self.leadership is not None:
            self.read_failed += self.leadership.end()
            self.leadership = None
            self.has_effects = True
        # The shell adds entries later, and by then other ones may have replaced them.
        self._send = [each for each in self._send if not isinstance(each.message, AppendRequest)]

    # -- recovery ---------------------------------------------------------------------------------

    def fence(self, term: Term) -> None:
        """Adopt the term of a recovery, so that this replica no longer helps the lost majority."""
        if term > self.term:
            self.conflict = None
            self.become_follower(term, None)

    def take_over(self, term: Term, alone: Membership, size: int) -> None:
        """Lead without an election, as the only voter.

        term: a leap above all earlier ones.

        The new membership is the first entry of the term. So after a crash, this replica is either
        the only voter, or has changed nothing but its term.
        """
        invariant(alone.members == (self.me,), "a replica takes over alone", have=alone)
        self.conflict = None
        self.become_follower(Term(max(term, self.term + 1)), None)
        self._set_hard_state(self.term, self.me)
        index = LogIndex(self.log.last_index + 1)
        self.append_entry(Entry(index, self.term, KIND_MEMBERSHIP, size, alone))
        self.role = Role.CANDIDATE
        self.has_taken_over = True
        self._start_leading()

    def contradicted(self, index: LogIndex) -> None:
        """Handle a leader that has another entry at an index that is committed here.

        The replica is rebuilt if an operator has accepted such a loss, by a recovery or by
        `durability = "memory"` (`may_lose_tail`). Otherwise a disk has gone back in time, and only
        this one may be right.
        """
        if self.config.may_lose_tail or self.predates_forced_recovery:
            self.mark_damaged()
        else:
            self.conflict = index
            self._reply.clear()
            self.become_follower(self.term, None)

    # -- pre-votes --------------------------------------------------------------------------------

    def _on_pre_vote_request(self, sender: Member, request: PreVoteRequest) -> None:
        if self.damaged:
            return
        granted = self._would_vote(request)
        self.say(sender, PreVoteReply(self.term, request.proposed_term, granted))
        if not granted and sender in self.voters and self._hears_leader():
            self._early[sender] = request
        if granted and self.role is Role.PRE_CANDIDATE and self._yields_to(sender, request):
            self.become_follower(self.term, None)
        elif self._must_campaign(request):
            self.campaign()

    def _must_campaign(self, request: PreVoteRequest) -> bool:
        """Whether both have lost their leader, and only this replica's log can win the election."""
        return (
            self.role is Role.FOLLOWER
            and self.leader in self.links_lost
            and self.log.is_newer_than(request.last_index, request.last_term)
        )

    def _would_vote(self, request: PreVoteRequest) -> bool:
        return (
            request.proposed_term > self.term
            and not self._hears_leader()
            and not self.log.is_newer_than(request.last_index, request.last_term)
        )

    def _yields_to(self, sender: Member, request: PreVoteRequest) -> bool:
        """Whether to step back for another pre-candidate, so that the vote does not split."""
        theirs = (request.last_term, request.last_index, sender)
        return theirs > (self.log.last_term, self.log.last_index, self.me)

    def _on_pre_vote_reply(self, sender: Member, reply: PreVoteReply) -> None:
        if self.role is Role.PRE_CANDIDATE and reply.proposed_term == self.term + 1:
            self._count_vote(sender, granted=reply.granted)

    # -- votes ------------------------------------------------------------------------------------

    def _hears_leader(self) -> bool:
        """Whether a leader is known to be alive (stickiness, thesis §4.2.3).

        A leader counts itself, because check-quorum makes it step down without a majority.
        """
        if self.role is Role.LEADER:
            return True
        return (
            self.leader is not None
            and self.leader not in self.links_lost
            and self._elapsed < self.config.election_ticks_min
        )

    def _ignores_vote_request(self, request: VoteRequest) -> bool:
        """Whether to ignore a vote request, which could otherwise depose a live leader."""
        return not request.transfer and self._hears_leader()

    def _on_vote_request(self, sender: Member, request: VoteRequest) -> None:
        if self.damaged:
            return
        granted = self._may_vote(sender, request)
        if granted:
            self._set_hard_state(self.term, sender)
            self._elapsed = 0
        self._promise(sender, VoteReply(self.term, granted))

    def _may_vote(self, sender: Member, request: VoteRequest) -> bool:
        """Whether to vote for the sender: once per term, for a log that is at least as new.

        A committed entry is on a majority, so the winner then has it, too (Raft §5.4.1).
        """
        return (
            self.vote in (None, sender)
            and self.leader is None  # a term that has a leader needs no more votes
            and not self.log.is_newer_than(request.last_index, request.last_term)
        )

    def _on_vote_reply(self, sender: Member, reply: VoteReply) -> None:
        if self.role is Role.CANDIDATE:
            self._count_vote(sender, granted=reply.granted)

    # -- transfer ---------------------------------------------------------------------------------

    def _on_timeout_now(self, sender: Member, _message: TimeoutNow) -> None:
        """Campaign because the leader hands over, without a pre-vote, which would be refused."""
        if self.role is Role.FOLLOWER and self.leader in (None, sender) and self._may_campaign():
            self._ask_votes(transfer=True)

    # -- following --------------------------------------------------------------------------------

    def _hear_leader(self, sender: Member) -> None:
        """Note a message of the current term from its leader."""
        if self.leader != sender:
            if self.leader is not None:
                self._require_impostor(sender, self.leader)
            self.become_follower(self.term, sender)
        self._elapsed = 0
        if sender in self.links_lost:
            # The link works again, so restore the usual timeout.
            self.links_lost.discard(sender)
            self._draw_timeout()

    def _require_impostor(self, sender: Member, leader: Member) -> None:
        """Handle two replicas that claim to lead the same term.

        Only members are elected, so the one that is not a member is wrong. Raises `PeerViolation`
        if that is the sender.
        """
        members = self.membership.members
        if sender not in members:
            raise PeerViolation("a non-member says that it leads", stranger=sender, leader=leader)
        both = leader in members
        invariant(not both, "one leader per term", term=self.term, leaders=(leader, sender))

    # -- append -----------------------------------------------------------------------------------

    def _on_append_request(self, sender: Member, request: AppendRequest) -> None:
        self._hear_leader(sender)
        if request.acknowledged > self.log.last_index:
            # Acknowledged entries are never removed within a term, so they were lost.
            self.mark_damaged()
        if self.damaged:
            return
        _check_entries(request)
        if (index := self._contradiction(request)) is not None:
            self.contradicted(index)
        elif request.prev_index < self.commit_index:
            # An older request. Only what it has shown of the leader's log is acknowledged.
            self._acknowledge(sender, LogIndex(min(self.commit_index, _end_of(request))))
        elif self.log.matches(request.prev_index, request.prev_term):
            self._accept(sender, request)
        else:
            self._refuse(sender, request)

    def _contradiction(self, request: AppendRequest) -> LogIndex | None:
        """Return an index that is committed here, and at which the leader has another entry."""
        if request.prev_index > self.commit_index:
            return None
        if self._differs(request.prev_index, request.prev_term):
            return request.prev_index
        for entry in request.entries:
            if entry.index <= self.commit_index and self._differs(entry.index, entry.term):
                return entry.index
        return None

    def _differs(self, index: LogIndex, term: Term) -> bool:
        """Whether this log is known to have, or to have had, another entry at the index."""
        if self.log.can_follow(index):
            return not self.log.matches(index, term)
        return term > self.log.last_term

    def _accept(self, sender: Member, request: AppendRequest) -> None:
        self._store(request.entries)
        matched = _end_of(request)
        self.commit(min(request.commit_index, matched))  # later entries here may be another's
        self._acknowledge(sender, matched)

    def _store(self, entries: tuple[Entry, ...]) -> None:
        """Append new entries. The log is truncated only at the first real conflict, because a
        delayed request would otherwise remove entries that were acknowledged since."""
        for entry in entries:
            # An entry also stands for the `skipped` ones before it, which the leader no longer has.
            if entry.index - entry.skipped <= self.log.last_index:
                differs = self._first_lacking(entry)
                if differs > entry.index:
                    continue
                if differs <= self.log.last_index:
                    self._truncate_log(differs)
            self.append_entry(entry)

    def _first_lacking(self, entry: Entry) -> LogIndex:
        """Return the first index of an entry at which this log has another one, or none."""
        first = LogIndex(entry.index - entry.skipped)
        if self.log.term_at(first) != entry.term:
            return first
        return LogIndex(self.log.last_with_term_at_most(entry.term, entry.index) + 1)

    def _acknowledge(self, sender: Member, matched: LogIndex) -> None:
        self._promise(sender, AppendReply(self.term, matched, self.commit_index))

    def _refuse(self, sender: Member, request: AppendRequest) -> None:
        upto = min(request.prev_index, self.log.last_index)
        hint = self.log.last_with_term_at_most(request.prev_term, upto)
        term = self.log.term_at(hint) if hint >= self.log.first_index - 1 else Term(0)
        self.say(sender, AppendRefusal(self.term, request.prev_index, hint, term))

    # -- heartbeat --------------------------------------------------------------------------------

    def _on_heartbeat(self, sender: Member, heartbeat: Heartbeat) -> None:
        self._hear_leader(sender)
        if self.damaged:
            return
        # The leader sends at most the index that this replica acknowledged in this term. If the log
        # does not reach it, data was lost.
        if heartbeat.commit_index > self.log.last_index:
            self.mark_damaged()
            return
        self.commit(heartbeat.commit_index)
        self.quiet = heartbeat.quiet and self._knows_all(heartbeat.commit_index)
        self._quiet_leader = sender if self.quiet else None
        self.say(
            sender,
            HeartbeatReply(self.term, heartbeat.read_round, self.commit_index, self.quiet),
        )

    def _knows_all(self, commit_index: LogIndex) -> bool:
        return self.log.last_index == self.commit_index == commit_index

    # -- snapshots --------------------------------------------------------------------------------

    def _on_install_snapshot(self, sender: Member, snapshot: InstallSnapshot) -> None:
        self._hear_leader(sender)
        if self.damaged:
            return
        if not self.predates_forced_recovery and self.contradicts(snapshot):
            self.contradicted(min(snapshot.index, self.commit_index))
            return
        if snapshot.index > self.commit_index:
            self.install(snapshot.index, snapshot.index_term, snapshot.membership)
        elif self.predates_forced_recovery:
            if self.log.matches(snapshot.index, snapshot.index_term):
                self._acknowledge(sender, snapshot.index)
            else:
                self.mark_damaged()
            return
        self._acknowledge(sender, self.commit_index)

    def contradicts(self, snapshot: InstallSnapshot) -> bool:
        """Whether terms show that a snapshot is of another history than what is committed here."""
        if snapshot.index <= self.commit_index:
            return self._differs(snapshot.index, snapshot.index_term)
        return snapshot.index_term < self.log.term_at(self.commit_index)

    def install(self, index: LogIndex, term: Term, membership: Membership) -> None:
        """Continue from a snapshot up to and including `index` (Raft §7).

        If the log has that entry, the entries after it stay (figure 13, step 6). Otherwise the
        snapshot replaces the whole log.
        """
        invariant(index > self.commit_index, "a snapshot only leads forward", index=index)
        invariant(self.role is not Role.LEADER, "a leader needs no snapshot", index=index)
        if self.log.matches(index, term):
            self.commit(index)
            return
        self.log.reset(index, term)
        self._history.reset(index, membership)
        self._membership_changed()
        self._append.clear()
        self._truncate_from = None
        self._install = SnapshotInstall(index, term, membership)
        self._stored_last = index
        self._limit_durable(NO_INDEX)  # until the snapshot is on disk
        self.commit_index = index
        self.applied_index = max(self.applied_index, index)

    # -- damage -----------------------------------------------------------------------------------

    def mark_damaged(self) -> None:
        """Stop voting and acknowledging, because acknowledged data is missing here."""
        if self.leadership is not None:
            self.leadership.hand_over()
        self.damaged = True
        self._reply.clear()
        if self.role is not Role.FOLLOWER:
            self.become_follower(self.term, None)

    # -- leading ----------------------------------------------------------------------------------

    def _membership_changed(self) -> None:
        super()._membership_changed()
        if self.leadership is not None:
            self.leadership.update_members()

    def _require_leadership(self) -> Leadership:
        if self.leadership is None:
            raise self.not_leader()
        return self.leadership

    def _require_no_transfer(self) -> Leadership:
        if self.leadership is None or self.leadership.successor is not None:
            raise self.not_leader()
        return self.leadership

    def propose(self, kind: int, size: int) -> Entry:
        """Append an entry of `size` bytes. It is committed when `commit_index` reaches it.

        Raises `NotLeader`, also during a leadership transfer, and `Throttled` if too much is
        uncommitted. In both cases nothing was appended.
        """
        return self._require_no_transfer().propose(kind, size)

    def read_index(self, context: int) -> None:
        """Request the index that a linearizable read has to wait for. Raises `NotLeader`.

        The answer is in `Effects.read_ready`, or in `read_failed` if leadership is lost.
        """
        self._require_leadership().read_index(context)

    def change_membership(self, membership: Membership, size: int) -> Entry:
        """Propose a new membership, which differs from the one in effect by at most one voter.

        Build it with `replica.membership.with_learner(m)`, `.with_voter(m)` or `.without(m)`.
        Raises `NotLeader`; `Misuse` for more than one step; `NotReady` while an earlier change or
        the leader's no-op is not committed, the learner has not caught up, or too few of the new
        voters are heard.
        """
        return self._require_no_transfer().change_membership(membership, size)

    def transfer_leadership(self, to: Member | None = None) -> Member:
        """Transfer leadership to a voter, by default the one with the longest log. Returns that
        voter.

        Afterwards this replica follows, or leads on after `transfer_ticks`. Raises `NotLeader`;
        `NotReady` if no other voter can be reached; `Misuse` if `to` is not another voter.
        """
        return self._require_leadership().transfer(to)

    @property
    def transferring(self) -> bool:
        """Whether a leadership transfer is in progress. Proposals are refused during it."""
        return self.leadership is not None and self.leadership.successor is not None

    @property
    def is_ready_leader(self) -> bool:
        """Whether this leader's own no-op is applied, so that its state is complete."""
        return self.leadership is not None and self.applied_index >= self.leadership.term_start

    @property
    def progress(self) -> Mapping[Member, MemberProgress]:
        """The progress of every other member; empty if this replica does not lead."""
        return {} if self.leadership is None else self.leadership.progress

    @property
    def successor_index(self) -> LogIndex:
        """The last index that the best successor has acknowledged; 0 if there is none."""
        best = None if self.leadership is None else self.leadership.best_successor()
        return NO_INDEX if best is None else best.matched

    def is_caught_up(self, member: Member) -> bool:
        """Whether a member has nearly all committed entries."""
        return self.leadership is not None and self.leadership.is_caught_up(member)

    def hold(self, member: Member, *, held: bool) -> None:
        """Stop or resume sending entries to a member, whose disk is full and would refuse them.

        Heartbeats and snapshots are still sent; a snapshot may free space.
        """
        if self.leadership is not None:
            self.leadership.hold(member, held=held)

    def slow_down(self, member: Member, first: LogIndex) -> None:
        """End a member's pipeline at the append from `first` on, whose frames are not in memory.

        The shell may delay and cut that append, and need not send the later ones.
        """
        if self.leadership is not None:
            self.leadership.slow_down(member, first)

    def snapshot_failed(self, member: Member) -> None:
        """Report that a snapshot was not delivered, so that the leader probes the member."""
        if self.leadership is not None:
            self.leadership.snapshot_failed(member)

    @property
    def relies_on_few(self) -> bool:
        """Whether uncommitted entries were sent only to as many members as make a majority."""
        leadership = self.leadership
        return (
            leadership is not None
            and leadership.lazy_replication.holds_back
            and self.commit_index < self.log.last_index
        )

    def hurry(self) -> None:
        """Send the entries to all members, because a bare majority commits too slowly."""
        if self.leadership is not None and self.relies_on_few:
            self.leadership.lazy_replication.hurried(self.leadership.progress.values())
            self.leadership.ask_all()


def _end_of(request: AppendRequest) -> LogIndex:
    return request.entries[-1].index if request.entries else request.prev_index


def _check_entries(request: AppendRequest) -> None:
    """Raise `PeerViolation` for entries that no correct leader sends."""
    want: int = request.prev_index
    term = request.prev_term
    for entry in request.entries:
        want += 1 + entry.skipped
        if entry.index != want or not term <= entry.term <= request.term:
            raise PeerViolation(
                "append with impossible entries", have=(entry.index, entry.term), want=(want, term)
            )
        term = entry.term
