"""Sends a replica's Raft messages, and reads the frames that go with its appends."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.broker.replica.catch_ups import CatchUp
from aegis_cluster.ids import (
    LogIndex,
    Member,
    Term,
)
from aegis_cluster.limits import RAFT_APPEND_BYTES_MAX
from aegis_cluster.raft.messages import AppendRefusal, AppendReply, AppendRequest
from aegis_cluster.raft.progress import ReplicationState

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.catch_ups import CatchUps
    from aegis_cluster.broker.replica.integrity import Integrity
    from aegis_cluster.broker.replica.move_throttle import MoveThrottle
    from aegis_cluster.broker.replica.snapshot_offers import Sender
    from aegis_cluster.raft.messages import Envelope, Message
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.types import ReadResult


class RaftSender:
    """Sends one replica's messages to the other members.

    is_urgent: its catch-ups go before those of other logs.
    """

    def __init__(
        self,
        replica: Replica,
        log: PartitionLog,
        integrity: Integrity,
        pace: MoveThrottle,
        catch_ups: CatchUps,
        send: Sender,
        *,
        is_urgent: bool,
    ) -> None:
        self._catch_ups = catch_ups
        self._is_urgent = is_urgent
        self._replica = replica
        self._log = log
        self._log_id = log.log_id
        self._integrity = integrity
        self._pace = pace
        self._send = send

    def _leads_in(self, term: Term) -> bool:
        return self._replica.leadership is not None and self._replica.term == term

    def send_all(self, envelopes: tuple[Envelope, ...]) -> None:
        for envelope in envelopes:
            to = envelope.to
            message = envelope.message
            if not isinstance(message, AppendRequest) or message.last_index <= message.prev_index:
                self._send(self._log_id, to, message, None)
            elif self._replica.membership.learners and self.is_paced(to, message.prev_index + 1):
                self._pace.wait(self._log_id, to, partial(self._send_chunk, to, message))
            else:
                self._send_append(to, message)

    def is_paced(self, to: Member, first: int) -> bool:
        """Whether the frames from `first` on copy a moving partition, which `MoveThrottle`
        throttles."""
        replica = self._replica
        is_old = to in replica.membership.learners and first < replica.membership_index
        return is_old and self._pace.moves(self._log_id)

    def _send_chunk(self, to: Member, message: AppendRequest, chunk: int) -> None:
        """Send the beginning of an append that has waited for its turn."""
        first = LogIndex(message.prev_index + 1)

        def is_current() -> bool:
            return self._integrity.is_usable and self._leads_in(message.term)

        def done(result: ReadResult | None) -> None:
            self._pace.used(chunk, 0 if result is None else len(result.data))
            if result is not None and is_current():
                self._send(self._log_id, to, message._replace(last_index=result.last), result.data)

        if not is_current() or first < self._log.first_index:
            done(None)
        elif (cached := self._log.read_cached(first, message.last_index, chunk)) is not None:
            done(cached)
        else:
            self._integrity.read_in_thread(
                partial(self._log.read_range, first, message.last_index, chunk), done
            )

    def _send_append(self, to: Member, message: AppendRequest) -> None:
        """Send an append request with its frames, from memory or, later, from disk."""
        first = LogIndex(message.prev_index + 1)
        last = message.last_index
        if first <= self._log.begin.index:
            return  # just deleted after a snapshot; the core asks again
        earlier = self._catch_ups.get(self._log_id, to)
        if earlier is not None and earlier.is_awaited():
            if earlier.message.prev_index == message.prev_index:
                self._ask_for_answer(earlier)
            return  # otherwise it is a later one of the pipeline that has ended
        cached = self._log.read_cached(first, last, RAFT_APPEND_BYTES_MAX)
        if cached is not None:
            if cached.last != last:
                message = message._replace(last_index=cached.last)
            self._send(self._log_id, to, message, cached.data)
        elif self._leads_in(message.term):
            self._replica.slow_down(to, first)
            self._catch_up(to, message)

    # ---- frames on disk

    def _catch_up(self, to: Member, message: AppendRequest) -> None:
        is_awaited = partial(self._is_awaited, to, message)
        catch_up = CatchUp(self._log_id, to, message, is_awaited, self._read)
        self._catch_ups.add(catch_up, is_urgent=self._is_urgent)

    def _is_awaited(self, to: Member, message: AppendRequest) -> bool:
        # After a change of term, the log may have been cut.
        if not (self._integrity.is_usable and self._leads_in(message.term)):
            return False
        progress = self._replica.progress.get(to)
        return (
            progress is not None
            and progress.waiting
            and progress.state is not ReplicationState.SNAPSHOT
            and progress.next_index == message.prev_index + 1 >= self._log.first_index
        )

    def _read(self, catch_up: CatchUp) -> None:
        to = catch_up.to
        message = catch_up.message
        first = LogIndex(message.prev_index + 1)

        def done(result: ReadResult | None) -> None:
            if self._catch_ups.get(self._log_id, to) is not catch_up:
                return
            if result is None or not catch_up.is_awaited():
                self._catch_ups.end(catch_up)
            else:
                self._send(self._log_id, to, message._replace(last_index=result.last), result.data)
                self._catch_ups.sent(catch_up, result.last, len(result.data))

        self._integrity.read_in_thread(
            partial(self._log.read, first, message.last_index, RAFT_APPEND_BYTES_MAX), done
        )

    def _ask_for_answer(self, catch_up: CatchUp) -> None:
        """Send an empty append behind an unanswered one. It is refused only if that was lost, so
        frames that are just slow are not read again."""
        last = catch_up.sent_to
        if last is not None:
            term = self._replica.log.term_at(last)
            empty = catch_up.message._replace(prev_index=last, prev_term=term, last_index=last)
            self._send(self._log_id, catch_up.to, empty, None)

    def note_answer(self, sender: Member, answer: Message) -> None:
        """Continue the catch-ups after the core has got a message, and before its next effects."""
        catch_up = self._catch_ups.get(self._log_id, sender)
        if catch_up is None or not isinstance(answer, AppendReply | AppendRefusal):
            return
        if not catch_up.is_awaited():
            self._catch_ups.answered(catch_up)
        elif isinstance(answer, AppendRefusal) and answer.prev_index == catch_up.sent_to:
            self._catch_up(sender, catch_up.message)
