"""Mistakes to plant in the client library, one at a time. The simulator must find each of them.

Each function patches methods during one test; the product does not know about them.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.connection.link import Link
from aegis_cluster.client.publish import transaction
from aegis_cluster.client.publish.partition_queue import PartitionQueue
from aegis_cluster.client.publish.sender import Sender
from aegis_cluster.client.publish.transaction import Transaction
from aegis_cluster.client.read import fetched_frames
from aegis_cluster.client.read.membership import Membership
from aegis_cluster.client.read.sessions import FetchSession, FetchSessions
from aegis_cluster.errors import OutcomeUnknown, TransactionAborted, Unavailable
from aegis_cluster.event.model import Event

if TYPE_CHECKING:
    import pytest

    from aegis_cluster.client.publish.partition_queue import PendingBatch

# ---- links and producers


def a_broken_link_says_that_nothing_was_sent(patch: pytest.MonkeyPatch) -> None:
    """A request that was sent may have been carried out, even if it was not answered."""

    def fail_pending(self: Link) -> None:
        pending, self._pending = self._pending, {}
        for done in pending.values():
            done(Unavailable("The connection broke."))

    patch.setattr(Link, "_fail_pending", fail_pending)


def answered_requests_are_kept(patch: pytest.MonkeyPatch) -> None:
    """The table of pending requests grows until the memory is full."""
    right = Link.__init__

    class Kept(dict[int, Any]):
        def pop(self, number: int, default: Any = None) -> Any:
            return self.get(number, default)

    def init(self: Link, *arguments: Any, **options: Any) -> None:
        right(self, *arguments, **options)
        self._pending = Kept()

    patch.setattr(Link, "__init__", init)


def what_was_given_up_keeps_its_epoch(patch: pytest.MonkeyPatch) -> None:
    """A batch that was given up may still arrive, after batches that were sent later."""
    patch.setattr(PartitionQueue, "_new_epoch", lambda self: None)


def a_retry_goes_behind_what_waits(patch: pytest.MonkeyPatch) -> None:
    """The batches of a producer are stored in another order than they were sent."""

    def again(self: PartitionQueue, batch: PendingBatch) -> None:
        batch.epoch = -1
        self.waiting.append(batch)

    patch.setattr(PartitionQueue, "_again", again)


# ---- readers


def answers_count_after_a_seek(patch: pytest.MonkeyPatch) -> None:
    """These answers belong to requests for another offset."""
    right = FetchSession.want

    def want(self: FetchSession[Any], item: Any, cursor: Any) -> None:
        right(self, item, cursor)
        if item.log_id in self._sent:
            del self.named[item.log_id]

    patch.setattr(FetchSession, "want", want)
    patch.setattr(FetchSessions, "forget", lambda *_: None)


def aborted_records_are_handed_out(patch: pytest.MonkeyPatch) -> None:
    """Readers skip only the markers of transactions."""
    right = fetched_frames.is_hidden
    patch.setattr(fetched_frames, "is_hidden", lambda batch, _aborted: right(batch, ()))


# ---- groups and transactions


def a_group_begins_at_the_end(patch: pytest.MonkeyPatch) -> None:
    """A partition without a committed position is read from its end, whatever was requested."""
    right = Membership._starts_of

    async def starts_of(self: Membership, places: Any, start: Any, deadline: float) -> Any:
        return await right(self, places, type(start).LATEST, deadline)

    patch.setattr(Membership, "_starts_of", starts_of)


def an_abort_hands_nothing_out_again(patch: pytest.MonkeyPatch) -> None:
    """The next commit moves the group's position past the messages of the aborted transaction."""
    patch.setattr(Transaction, "_rewind", lambda self: None)


def a_commit_waits_for_nothing(patch: pytest.MonkeyPatch) -> None:
    """A transaction may lack messages that were still being sent at its commit."""

    class Nothing(set[Any]):
        def add(self, _batch: Any) -> None:
            """Forget the batch at once."""

    start = Sender.start

    async def forgetful(self: Sender, deadline: float) -> None:
        if self._txn is not None:
            self.buffer.under_way = Nothing()
        await start(self, deadline)

    patch.setattr(Sender, "start", forgetful)


def an_unknown_end_is_told_as_an_abort(patch: pytest.MonkeyPatch) -> None:
    """A caller that repeats the transaction may store its messages twice."""
    right = transaction.transaction_calls.end

    async def end(*arguments: Any, **options: Any) -> Any:
        try:
            return await right(*arguments, **options)
        except OutcomeUnknown as error:
            raise TransactionAborted("The coordinator does not answer.") from error

    patch.setattr(transaction.transaction_calls, "end", end)


# ---- events


def events_get_another_id_with_each_try(patch: pytest.MonkeyPatch) -> None:
    """The event store cannot recognise a repeated append."""
    patch.setattr(Event, "_id_bytes", property(lambda self: os.urandom(16)))
