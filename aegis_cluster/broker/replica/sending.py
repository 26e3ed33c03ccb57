"""Sends a replica's Raft messages, and reads the frames that go with its appends."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.ids import (
    LogIndex,
    Member,
    Term,
)
from aegis_cluster.limits import RAFT_APPEND_BYTES_MAX
from aegis_cluster.raft.messages import (
    AppendRequest,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.integrity import Integrity
    from aegis_cluster.broker.replica.move_throttle import MoveThrottle
    from aegis_cluster.broker.replica.snapshot_offers import Sender
    from aegis_cluster.raft.messages import Envelope
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.types import ReadResult


class RaftSender:
    """Sends one replica's messages to the other members."""

    def __init__(
        self,
        replica: Replica,
        log: PartitionLog,
        integrity: Integrity,
        pace: MoveThrottle,
        send: Sender,
    ) -> None:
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
        cached = self._log.read_cached(first, last, RAFT_APPEND_BYTES_MAX)
        if cached is not None:
            if cached.last != last:
                message = message._replace(last_index=cached.last)
            self._send(self._log_id, to, message, cached.data)
        else:
            self._send_from_disk(to, message)

    def _send_from_disk(self, to: Member, message: AppendRequest) -> None:
        first = LogIndex(message.prev_index + 1)
        last = message.last_index

        def done(result: ReadResult | None) -> None:
            # After a change of term, the log may have been cut while the thread was reading it.
            if result is not None and self._leads_in(message.term):
                self._send(self._log_id, to, message._replace(last_index=result.last), result.data)

        self._integrity.read_in_thread(
            partial(self._log.read_range, first, last, RAFT_APPEND_BYTES_MAX), done
        )
