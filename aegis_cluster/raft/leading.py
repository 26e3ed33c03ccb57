"""The leader's state: the progress of the other members, reads, and leadership transfers.

The idea: proposals and acknowledgements only mark work as due. When the effects are taken, each
member gets one append with all new entries.

The rules it protects: a leader counts replicas only for entries of its own term (Raft §5.4.2,
figure 8), and counts a replica, itself included, only for entries on that replica's disk. Only one
membership change is in progress at a time, and none before the leader's own no-op is committed.
Otherwise two leaders could each have an uncommitted change and form majorities without a common
voter (the bug in the thesis's single-server change, raft-dev 2015)."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvariantBroken, Misuse, NotReady, Throttled
from aegis_cluster.ids import NO_INDEX, LogIndex
from aegis_cluster.limits import RAFT_RESEND_DOUBLINGS_MAX
from aegis_cluster.raft.effects import SnapshotNeed
from aegis_cluster.raft.lazy_replication import LazyReplication
from aegis_cluster.raft.messages import (
    KIND_MEMBERSHIP,
    KIND_NOOP,
    AppendRefusal,
    AppendReply,
    AppendRequest,
    Entry,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
)
from aegis_cluster.raft.progress import REPLICATE, MemberProgress, ReplicationState
from aegis_cluster.raft.quorum import majority_value, quorum_size
from aegis_cluster.raft.reads import Reads
from aegis_cluster.raft.voters import is_single_step

if TYPE_CHECKING:
    from aegis_cluster.ids import Member
    from aegis_cluster.raft.core import Core
    from aegis_cluster.raft.voters import Membership

_MATCHED: Final = attrgetter("matched")


class Leadership:
    """The state of one leadership, from the election until the replica follows again."""

    def __init__(self, core: Core) -> None:
        config = core.config
        log = core.log
        self._core = core
        self._config = config
        self._log = log
        self.progress: dict[Member, MemberProgress] = {}
        """The progress of every other member, in the membership's order."""
        self._voters: tuple[MemberProgress, ...] = ()
        """The progress of the other voters."""
        self.reads = Reads()
        self.lazy_replication = LazyReplication(config, log)
        self.successor: Member | None = None
        """The voter that leadership is being transferred to."""
        self._transfer_deadline = 0
        self.has_handed_over = False
        """Whether the leadership has ended during a transfer."""
        self.has_lost_majority = False
        """Whether it has ended because no majority was heard."""
        self.term_start = LogIndex(log.last_index + 1)
        """The index of the leader's own no-op. Counting commits only from here on."""
        self._replicate_due = False
        self._heartbeat_elapsed = 0
        self._quorum_due = core.now + self._quorum_ticks
        """The tick at which to check whether a majority still replies."""
        self._active_at = core.now
        """The tick of the last activity, which keeps the log from becoming quiet."""
        self._commit_sent = NO_INDEX
        self._ends = (log.last_index, log.last_index)
        """The last index two ticks ago, and one tick ago."""
        self.update_members()

    def end(self) -> list[int]:
        """End the leadership. Returns the reads that have no answer yet."""
        self.has_handed_over = self.successor is not None and not self.has_lost_majority
        self.successor = None
        return self.reads.contexts()

    def update_members(self) -> None:
        """Keep the progress of members that stay, and probe new ones."""
        core = self._core
        known = self.progress
        self.progress = {
            member: known.get(member) or self._new_progress(member)
            for member in core.membership.members
            if member != core.me
        }
        self._voters = tuple(self.progress[voter] for voter in core.voters if voter != core.me)
        self._replicate_soon()

    def _new_progress(self, member: Member) -> MemberProgress:
        now = self._core.now
        added = MemberProgress(
            member, LogIndex(self._log.last_index + 1), sent_at=now, heard_at=now
        )
        added.link_lost = member in self._core.links_lost
        return added

    @property
    def _quorum_ticks(self) -> int:
        """The time for which a member counts as heard. Overload explains no lost links."""
        core = self._core
        if (
            core.timeout_factor > 1
            and sum(v not in core.links_lost for v in core.voters) >= core.quorum
        ):
            return self._config.quorum_ticks * core.timeout_factor
        return self._config.quorum_ticks

    def _is_established(self) -> bool:
        """Whether the leader's own no-op is committed, so that it knows the commit index."""
        return self._core.commit_index >= self.term_start

    # -- proposals --------------------------------------------------------------------------------

    def propose(self, kind: int, size: int) -> Entry:
        """Append an entry. Raises `Throttled` if too much is uncommitted."""
        waiting = self._log.last_index - self._core.commit_index
        if waiting >= self._config.uncommitted_entries_max or (
            waiting and self._uncommitted_bytes() + size > self._config.uncommitted_bytes_max
        ):
            raise Throttled("too much is waiting for commit", entries=waiting)
        return self.append(kind, size, None)

    def _uncommitted_bytes(self) -> int:
        after = max(self._core.commit_index, LogIndex(self._log.first_cached_index - 1))
        return self._log.bytes_between(after, self._log.last_index)

    def append_noop(self) -> None:
        """Append a no-op: commits need an entry of the leader's own term (Raft §8)."""
        self.append(KIND_NOOP, self._config.noop_bytes, None)

    def append(self, kind: int, size: int, membership: Membership | None) -> Entry:
        """Append an entry of the current term."""
        entry = Entry(LogIndex(self._log.last_index + 1), self._core.term, kind, size, membership)
        self._core.append_entry(entry)
        self._active()
        return entry

    def _active(self) -> None:
        """Note activity, so that the log does not become quiet for a while."""
        self._replicate_soon()
        self._active_at = self._core.now
        if self._core.quiet:
            self.wake()

    def read_index(self, context: int) -> None:
        """Queue a linearizable read until a heartbeat round confirms this leadership."""
        self.reads.waiting.append(context)
        self._active()

    # -- sending ----------------------------------------------------------------------------------

    def _replicate_soon(self) -> None:
        self._replicate_due = self._core.has_effects = True

    def before_effects(self) -> None:
        """Send all that has become due since the last effects."""
        if self._replicate_due:
            self._replicate_due = False
            if self._config.lazy_entries:
                self.lazy_replication.choose(self._voters, self._core.quorum - self._core.is_voter)
            last_index = self._log.last_index
            for progress in self.progress.values():
                lacks = progress.next_index <= last_index
                if (lacks or progress.state is not REPLICATE) and (
                    self.successor is not None or not self.lazy_replication.may_wait(progress)
                ):
                    self._replicate(progress)
        self.lazy_replication.asks_all = False
        if self.reads.waiting and self._is_established():  # before, the commit index may be too low
            self.reads.begin_round(self._core.commit_index)
            for progress in self._voters:
                self._say_heartbeat(progress, is_quiet=False)
            self._serve_reads()  # a single voter needs no replies

    def _replicate(self, progress: MemberProgress) -> None:
        """Send a member the next entries, if its state allows it."""
        if progress.link_lost or progress.waiting:
            return
        if progress.held and self._log.can_follow(LogIndex(progress.next_index - 1)):
            return
        if progress.state is REPLICATE:
            self._fill_pipeline(progress)
        elif not self._log.can_follow(LogIndex(progress.next_index - 1)):
            progress.become(ReplicationState.SNAPSHOT)
            progress.waiting = True
            self._core.snapshots.append(SnapshotNeed(progress.member, self._log.first_index))
            self._core.has_effects = True
        elif progress.state is ReplicationState.PROBE:
            self._send_append(progress, self._probe_end(progress))
        elif progress.next_index <= self._log.last_index:
            # The shell cuts the range to its byte budget, and the reply says how far it went.
            self._send_append(progress, self._log.last_index)

    def _fill_pipeline(self, progress: MemberProgress) -> None:
        config = self._config
        log = self._log
        last_index = log.last_index
        while progress.next_index <= last_index:
            if (
                progress.next_index < log.first_cached_index
                or progress.matched < log.first_cached_index - 1
            ):
                # The sizes of these entries are not in memory, so only one append is sent at a
                # time.
                if not progress.in_flight:
                    progress.become(ReplicationState.CATCH_UP)
                    self._replicate(progress)
                return
            upto = log.fit(progress.next_index, config.append_bytes_max)
            upto = max(upto, progress.next_index)
            # An entry above the limit is sent alone.
            if progress.in_flight and not self._has_capacity(progress, upto):
                return
            self._send_append(progress, upto)
        progress.had_all = True

    def _has_capacity(self, progress: MemberProgress, upto: LogIndex) -> bool:
        """Whether flow control allows one more append, up to `upto`."""
        if len(progress.in_flight) >= self._config.in_flight_appends_max:
            return False
        in_flight = self._log.bytes_between(progress.matched, upto)
        return in_flight <= self._config.in_flight_bytes_max

    def _probe_end(self, progress: MemberProgress) -> LogIndex:
        """Return the end of a probe, which is small because its start is a guess."""
        if progress.next_index < self._log.first_cached_index:
            return LogIndex(progress.next_index - 1)
        return self._log.fit(progress.next_index, self._config.probe_bytes_max)

    def _send_append(self, progress: MemberProgress, last_index: LogIndex) -> None:
        self._request_append(progress, last_index)
        progress.sent(last_index, self._core.now)

    def _request_append(self, progress: MemberProgress, last_index: LogIndex) -> None:
        core = self._core
        prev_index = LogIndex(progress.next_index - 1)
        request = AppendRequest(
            core.term,
            prev_index,
            self._log.term_at(prev_index),
            core.commit_index,
            progress.matched,
            last_index,
            (),
        )
        core.say(progress.member, request)

    def _probe_end_of_log(self, progress: MemberProgress) -> None:
        """Search for the last entry in common, starting at the end of the log."""
        if progress.state is not ReplicationState.SNAPSHOT:
            progress.probe(LogIndex(self._log.last_index + 1))

    def snapshot_failed(self, member: Member) -> None:
        """Probe a member again after the shell failed to deliver its snapshot."""
        progress = self.progress.get(member)
        if progress is not None and progress.state is ReplicationState.SNAPSHOT:
            progress.probe(LogIndex(self._log.last_index + 1))
            self._replicate_soon()

    def slow_down(self, member: Member, first: LogIndex) -> None:
        """See `Replica.slow_down`."""
        progress = self.progress.get(member)
        if progress is not None and progress.state is REPLICATE and first > progress.matched:
            progress.become(ReplicationState.CATCH_UP)
            progress.next_index = first
            progress.waiting = True

    def hold(self, member: Member, *, held: bool) -> None:
        """Pause or resume sending entries to a member, whose disk is full."""
        progress = self.progress.get(member)
        if progress is None or progress.held == held:
            return
        progress.held = held
        if not held:
            self._probe_end_of_log(progress)
        self._active()

    def link_lost(self, member: Member) -> None:
        """Handle a broken link to a member."""
        progress = self.progress.get(member)
        if progress is None:
            return
        if self._core.quiet:
            self.wake()
        progress.link_lost = True
        self._quorum_due = min(self._quorum_due, self._core.now + self._config.quorum_ticks)
        if member == self.successor:
            self.successor = None  # it has probably ended, and nothing is accepted meanwhile
        progress.probe(progress.next_index)
        self._replicate_soon()  # the commit may need other members now

    def link_up(self, member: Member) -> None:
        """Handle a new link to a member."""
        progress = self.progress.get(member)
        if progress is None:
            return
        if self._core.quiet:
            self.wake()
        if progress.link_lost:
            self._link_is_back(progress)

    def _link_is_back(self, progress: MemberProgress) -> None:
        self._core.links_lost.discard(progress.member)
        progress.link_lost = False
        self._probe_end_of_log(progress)
        self._replicate_soon()

    # -- replies ----------------------------------------------------------------------------------

    def _hear(self, sender: Member) -> MemberProgress | None:
        """Note a message of the current term. Returns None if the sender is not a member."""
        progress = self.progress.get(sender)
        if progress is not None:
            progress.heard_at = self._core.now
            if progress.link_lost:
                self._link_is_back(progress)
        return progress

    def on_append_reply(self, sender: Member, reply: AppendReply) -> None:
        """Handle a member's acknowledgement of the log up to some index."""
        progress = self._hear(sender)
        if progress is None:
            return
        if reply.matched > self._log.last_index:
            raise InvariantBroken("acknowledged beyond the log's end", have=reply, member=sender)
        progress.sent_at = self._core.now
        if reply.commit_index > progress.commit_known:
            progress.commit_known = reply.commit_index
        moved = progress.acknowledge(reply.matched)
        # If the reply to a repeated append caused the next one to be sent again, every later one
        # would go twice (the Sorcerer's Apprentice of RFC 1123, 4.2.3.1).
        is_repeat = not moved and progress.waiting and progress.state is ReplicationState.CATCH_UP
        if progress.state is not REPLICATE and not is_repeat:
            self._leave_probe(progress, reply.matched)
        if progress.next_index <= self._log.last_index:
            self._replicate_soon()
        if moved:
            self._active_at = self._core.now
            before = self._core.commit_index
            self.advance_commit()
            if before < self.lazy_replication.hurried_index <= self._core.commit_index:
                self.lazy_replication.committed_by(sender)
            if sender == self.successor:
                self._push_transfer()

    def _leave_probe(self, progress: MemberProgress, matched: LogIndex) -> None:
        """Continue after the logs agree up to `matched`, as fast as the sizes in memory allow."""
        if matched < progress.matched:
            return  # a late reply to an earlier append, not the one to the probe
        if not self._log.can_follow(matched):
            # The next entries were compacted in the meantime, so the member needs a snapshot.
            if progress.state is not ReplicationState.SNAPSHOT:
                progress.probe(LogIndex(progress.matched + 1))
                self._replicate_soon()
            return
        in_memory = progress.matched >= self._log.first_cached_index - 1
        # A new learner gets what was there before it one append at a time, so it can be slowed.
        is_new = matched < self._core.membership_index and progress.member not in self._core.voters
        progress.become(REPLICATE if in_memory and not is_new else ReplicationState.CATCH_UP)
        progress.next_index = LogIndex(progress.matched + 1)
        progress.had_all = progress.matched == self._log.last_index

    def on_append_refusal(self, sender: Member, refusal: AppendRefusal) -> None:
        """Handle a refusal: the member's log differs from ours at the start of an append."""
        progress = self._hear(sender)
        if progress is None or progress.is_stale_refusal(refusal.prev_index):
            return
        if progress.state is REPLICATE:
            # A gap in a pipeline causes one refusal for every later append, and late replies look
            # like new ones. If each refusal started a probe, and each probe's reply filled the
            # pipeline again, messages would multiply. `_ask_again` helps if this ignored too many.
            if progress.probed_at == self._core.now:
                return
            progress.probed_at = self._core.now
        progress.probe(self._back_off(refusal))
        self._replicate_soon()

    def _back_off(self, refusal: AppendRefusal) -> LogIndex:
        """Return the next index to try, skipping a whole term per round trip (end of Raft §5.3).

        Up to the hint, the member has no entry of a term above hint_term. So the logs cannot agree
        on any of our entries with a higher term.
        """
        agree = self._log.last_with_term_at_most(refusal.hint_term, refusal.hint_index)
        return LogIndex(min(agree + 1, refusal.prev_index))

    def on_heartbeat_reply(self, sender: Member, reply: HeartbeatReply) -> None:
        """Handle the reply of a member that follows this leader."""
        progress = self._hear(sender)
        if progress is None:
            return
        progress.commit_known = max(progress.commit_known, reply.commit_index)
        progress.is_quiet = reply.quiet
        if reply.quiet and self._may_be_quiet():
            self._core.quiet = all(each.is_quiet for each in self._linked())
        if reply.read_round > progress.read_round:
            progress.read_round = reply.read_round
            self._serve_reads()

    def _serve_reads(self) -> None:
        """Serve every round that a majority of voters has answered."""
        if self.reads.rounds:
            self._core.read_ready += self.reads.take_proved(self._confirmed_round())
            self._core.has_effects = True

    def _confirmed_round(self) -> int:
        answered = [progress.read_round for progress in self._voters]
        if self._core.is_voter:
            answered.append(self.reads.newest)
        return majority_value(answered)

    # -- commit -----------------------------------------------------------------------------------

    def _held_by_me(self) -> LogIndex:
        """A leader counts itself only for entries that are on its disk."""
        return self._core.durable_index

    def _may_commit(self, index: LogIndex) -> bool:
        """Whether counting may commit this index: only in the current term (Raft §5.4.2)."""
        return index >= self.term_start

    def advance_commit(self) -> None:
        """Commit the entries that a majority of voters has on disk."""
        core = self._core
        held = [*map(_MATCHED, self._voters)]
        if core.is_voter:
            held.append(self._held_by_me())
        candidate = LogIndex(majority_value(held))
        if candidate > core.commit_index and self._may_commit(candidate):
            core.commit(candidate)
            if not core.is_voter and core.membership_index <= candidate:
                self._leave_members()

    def _leave_members(self) -> None:
        """Step down after the leader's own removal is committed (thesis §4.2.2)."""
        for progress in self._voters:
            self._say_heartbeat(progress, is_quiet=False)
        self.hand_over()
        self._core.become_follower(self._core.term, None)

    # -- leadership transfer ----------------------------------------------------------------------

    def hand_over(self) -> None:
        """Ask the best successor to campaign, without waiting for the result."""
        best = self.best_successor()
        if best is not None:
            self._core.say(best.member, TimeoutNow(self._core.term))

    def best_successor(self) -> MemberProgress | None:
        """Return the voter with the longest log among the other voters that can receive entries."""
        able = [each for each in self._voters if each.takes_entries]
        return max(able, key=_MATCHED, default=None)

    def transfer(self, to: Member | None) -> Member:
        """See `Replica.transfer_leadership`."""
        if to is None:
            best = self.best_successor()
            if best is None:
                raise NotReady("no other voter can be reached")
            to = best.member
        if to == self._core.me or to not in self._core.voters:
            raise Misuse("leadership goes to another voter", to=to)
        self.successor = to
        self._transfer_deadline = (
            self._core.now + self._config.transfer_ticks * self._core.timeout_factor
        )
        self._active()
        self._push_transfer()
        return to

    def _push_transfer(self) -> None:
        """Ask the successor to campaign once it has the whole log (thesis §3.10, step 3)."""
        progress = None if self.successor is None else self.progress.get(self.successor)
        if progress is not None and progress.matched == self._log.last_index:
            self._core.say(progress.member, TimeoutNow(self._core.term))

    # -- membership changes -----------------------------------------------------------------------

    def change_membership(self, membership: Membership, size: int) -> Entry:
        """See `Replica.change_membership`."""
        now = self._core.membership
        if not self._may_change_membership():
            raise NotReady("a change waits until the leader's no-op and the last change committed")
        if membership == now or not is_single_step(now, membership):
            raise Misuse("one voter at a time", have=now, want=membership)
        for voter in membership.voters:
            # Commits would wait for a new voter that has not caught up (thesis §4.2.1).
            if voter not in self._core.voters and not self.is_caught_up(voter):
                raise NotReady("the new voter has to catch up as a learner first", member=voter)
        self._check_majority(membership)
        return self.append(KIND_MEMBERSHIP, size, membership)

    def _check_majority(self, membership: Membership) -> None:
        """Raise `NotReady` unless a majority of the new voters is heard.

        If a live voter were removed while others are down, the log could stop for ever.
        """
        heard = [
            voter for voter in membership.voters if voter == self._core.me or self._hears(voter)
        ]
        if len(heard) < quorum_size(len(membership.voters)):
            raise NotReady("too few of the new voters are heard", have=heard, want=membership)

    def _may_change_membership(self) -> bool:
        return self._is_established() and self._core.membership_index <= self._core.commit_index

    def _hears(self, member: Member) -> bool:
        progress = self.progress.get(member)
        return (
            progress is not None
            and not progress.link_lost
            and self._core.now - progress.heard_at <= self._quorum_ticks
        )

    def is_caught_up(self, member: Member) -> bool:
        """Whether a member has nearly all committed entries."""
        progress = self.progress.get(member)
        if progress is None or progress.state is not REPLICATE:
            return False
        lag = self._core.commit_index - progress.matched
        return lag <= self._config.promotion_lag_entries_max

    # -- ticks ------------------------------------------------------------------------------------

    def tick(self, shared_tick: int | None = None) -> None:
        """Send heartbeats and delayed entries. Step down if no majority replies."""
        core = self._core
        if self.lazy_replication.holds_back:
            self.ask_all()
        if core.now >= self._quorum_due and not self._check_quorum():
            self.has_lost_majority = True
            self._wake_members()
            core.become_follower(core.term, None)
            return
        self._heartbeat_elapsed += 1
        if self._is_beat_due(shared_tick):
            self._beat()
        elif self._commit_sent < core.commit_index:
            # No other message since the last heartbeat contained this commit index.
            self._commit_sent = core.commit_index
            for progress in self.progress.values():
                if progress.commit_known < core.commit_index and not self._is_busy(progress):
                    self._say_heartbeat(progress, is_quiet=False)
        self._ends = (self._ends[1], self._log.last_index)

    def _is_beat_due(self, shared_tick: int | None) -> bool:
        interval = self._config.heartbeat_ticks
        if shared_tick is None:
            return self._heartbeat_elapsed >= interval
        if self._core.now - self._active_at > interval and self._is_settled():
            interval = self._config.settled_heartbeat_ticks
        return shared_tick % interval == 0 or self._heartbeat_elapsed >= interval

    def _is_busy(self, progress: MemberProgress) -> bool:
        """Whether a member has just acknowledged new entries, and gets more."""
        older, old = self._ends
        return (
            self._config.lazy_heartbeats
            and older < old < self._log.last_index
            and progress.matched >= old
            and not self.reads
        )

    def ask_all(self) -> None:
        """Send the newest entries to all members, even if no majority needs them."""
        self.lazy_replication.asks_all = True
        self._replicate_soon()

    def _check_quorum(self) -> bool:
        """Whether a majority was heard within `quorum_ticks` (thesis §6.2)."""
        heard = [progress.heard_at for progress in self._voters]
        if self._core.is_voter:
            heard.append(self._core.now)
        self._quorum_due = majority_value(heard) + self._quorum_ticks
        return self._core.now < self._quorum_due

    def _beat(self) -> None:
        if self.successor is not None:
            if self._core.now >= self._transfer_deadline:
                self.successor = None  # the transfer failed: continue to lead
            else:
                self._push_transfer()  # the first request may have been lost
        self._heartbeat_elapsed = 0
        is_quiet = self._may_be_quiet()
        for progress in self.progress.values():
            if not self._is_busy(progress):
                self._say_heartbeat(progress, is_quiet=is_quiet)
            if self._is_stalled(progress):
                self._ask_again(progress)
        self._commit_sent = self._core.commit_index
        if is_quiet and not self.progress:
            self._core.quiet = True

    def _say_heartbeat(self, progress: MemberProgress, *, is_quiet: bool) -> None:
        # A heartbeat proves nothing about the log, and above `matched` it may have other entries.
        commit_index = min(self._core.commit_index, progress.matched)
        if not is_quiet:
            progress.is_quiet = False
        beat = Heartbeat(self._core.term, commit_index, self.reads.newest, is_quiet)
        self._core.say(progress.member, beat)

    def _is_stalled(self, progress: MemberProgress) -> bool:
        """Whether a reply is overdue because a message was lost or the member's disk is slow."""
        resend_ticks = self._config.resend_ticks * self._core.timeout_factor
        return (
            progress.owes_answer()
            and progress.state is not ReplicationState.SNAPSHOT
            and self._core.now - progress.sent_at >= resend_ticks << progress.resends
        )

    def _ask_again(self, progress: MemberProgress) -> None:
        """Send a single append again. For a pipeline, only ask how far the member got."""
        prev_index = LogIndex(progress.next_index - 1)
        if progress.state is REPLICATE and self._log.can_follow(prev_index):
            self._request_append(progress, prev_index)
            progress.sent_at = self._core.now
            return
        if progress.state is REPLICATE:
            progress.probe(progress.next_index)  # the log no longer has the entries that follow
        # Copies of megabytes make a slow member slower.
        elif progress.state is ReplicationState.CATCH_UP:
            progress.resends = min(progress.resends + 1, RAFT_RESEND_DOUBLINGS_MAX)
        progress.waiting = False
        self._replicate(progress)

    # -- quiet ------------------------------------------------------------------------------------

    def _may_be_quiet(self) -> bool:
        """Whether the log was idle for a while, and all reachable members have all entries and
        know that they are committed.

        Unreachable members do not count: a new link wakes the log, and otherwise thousands of
        logs would keep sending while a node is down. But without a majority this leader must keep
        checking whether it still leads.
        """
        idle_ticks = self._core.now - self._active_at
        return 0 < self._config.quiet_ticks <= idle_ticks and self._is_settled()

    def _is_settled(self) -> bool:
        """Whether a heartbeat has nothing to report or to ask."""
        core = self._core
        last_index = self._log.last_index
        return (
            self.successor is None
            and not self.reads
            and core.commit_index == core.durable_index == last_index
            and sum(not each.link_lost for each in self._voters) + core.is_voter >= core.quorum
            and all(each.matched == each.commit_known == last_index for each in self._linked())
            # A lost probe is sent again only with a heartbeat, and until then its member is not
            # caught up.
            and not any(each.waiting for each in self._linked())
        )

    def _wake_members(self) -> None:
        """Members that were asked to be quiet would not miss this leader."""
        if 0 < self._config.quiet_ticks <= self._core.now - self._active_at:
            for progress in self._linked():
                self._say_heartbeat(progress, is_quiet=False)

    def _linked(self) -> list[MemberProgress]:
        return [progress for progress in self.progress.values() if not progress.link_lost]

    def wake(self) -> None:
        """Leave the quiet state and restart all timers."""
        core = self._core
        core.quiet = False
        self._active_at = core.now
        self._heartbeat_elapsed = self._config.heartbeat_ticks  # at the next tick
        self._quorum_due = core.now + self._quorum_ticks
        for progress in self.progress.values():
            progress.heard_at = core.now
            progress.is_quiet = False
