"""The long polls by which a consumer asks its subscription's coordinator for messages.

Polls are numbered. The coordinator gives each number one reply, which it repeats after a retry, so
a lost reply loses no messages.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.errors import AegisError
from aegis_cluster.limits import SUBSCRIPTION_IN_FLIGHT_MAX
from aegis_cluster.wire.messages.subscriptions import (
    PollSubscription,
)

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import ConsumerKey, SubscriptionCalls
    from aegis_cluster.client.subscriptions.read_ahead import AheadReader
    from aegis_cluster.wire.messages.subscriptions import PollReply

POLL_S: Final = 3.0
"""The usual duration of a poll. The coordinator delays its reply for up to half of this time."""
IDLE_POLLS: Final = Backoff(POLL_S, 40.0, jitter=0.1)
"""Polls grow longer while none gets a message. A message still ends a poll at once."""
IDLE_CONSUMERS_MAX: Final = 500
"""With more consumers in one client, all keep their waits short.

A broker limits the waiting requests of a client, and long ones would leave no turn to the others.
"""
SILENCE_S: Final = 10.0
"""The program is notified if polls fail for this time."""


class Poller:
    """Sends the polls of one consumer, and remembers what the next poll needs of the last reply."""

    def __init__(
        self, calls: SubscriptionCalls, key: ConsumerKey, ahead_reader: AheadReader
    ) -> None:
        self._calls = calls
        self._key = key
        self._ahead_reader = ahead_reader
        self._loop = asyncio.get_running_loop()
        self.number = 0
        self.sent_at = 0.0
        self._empty_polls = 0
        """How many polls in a row have waited in vain."""
        self.want = 0
        """The smallest number of messages that the present poll has requested."""
        self._answered = 0
        """The number of the last poll with a reply."""
        self.answered_at = self._loop.time()
        self._reply_connection: object = None
        """The connection of the last reply."""
        self.epoch = ""
        """Changes with the coordinator and with the settings of the subscription."""
        self._digest = 0
        """A hash of the partitions that this consumer reads ahead, sent in place of their list."""

    @property
    def is_pending(self) -> bool:
        """Whether the present poll has no reply yet."""
        return self._answered < self.number

    @property
    def is_connected(self) -> bool:
        """Whether the coordinator has answered over the present connection."""
        return (
            self._reply_connection is not None and self._calls.connection is self._reply_connection
        )

    def begin_next(self) -> None:
        self.number += 1
        self.sent_at = self._loop.time()
        self.want = SUBSCRIPTION_IN_FLIGHT_MAX

    async def ask(self, want: int, deadline: float, asked: int, *, has_some: bool) -> PollReply:
        """Send the poll with the present number, for up to `want` messages.

        asked: the number of messages that the program waits for.
        has_some: whether some of those have arrived already.
        """
        self.want = min(self.want, want)
        poll = PollSubscription(
            *self._key,
            self._calls.client,
            self.number,
            want,
            () if self._digest else self._ahead_reader.partitions,
            self.epoch,
            min(want, asked),
            bool(asked and has_some),
            self._digest,
        )
        if want and self._empty_polls:
            until = self._loop.time() + IDLE_POLLS.pause_s(self._empty_polls)
            with contextlib.suppress(AegisError):  # short polls look for the next coordinator
                return await self._calls.ask_once(poll, until)
            self._empty_polls = 0
            deadline = self._loop.time() + SILENCE_S
        return await self._calls.ask(poll, deadline, ask_s=POLL_S)

    def note_reply(self, reply: PollReply) -> bool:
        """Note the reply to the present poll, and return whether it begins a new epoch."""
        self._reply_connection = self._calls.connection
        self._answered = self.number
        self.answered_at = self._loop.time()
        is_new = reply.delivery_epoch != self.epoch
        self.epoch = reply.delivery_epoch
        return is_new

    def assign_partitions(self, reply: PollReply, *, restart: bool) -> None:
        """Read ahead in the partitions that a reply assigns to this consumer."""
        is_same = reply.digest != 0 and reply.digest == self._digest
        self._digest = reply.digest
        reading = self._ahead_reader.partitions if is_same else reply.reading
        self._ahead_reader.assign(reading, restart=restart)

    def locked_since(self, reply: PollReply, now: float) -> float:
        """Return when the locks of a reply began. After a blocked event loop, the reply may be old,
        and they count from its sending."""
        replied_at = self.sent_at + (reply.waited_ms or 0) / 1000
        return now if now - replied_at < POLL_S else replied_at

    def adjust_duration(self, reply: PollReply, asked: int) -> None:
        """Let the next poll wait longer if this one has waited in vain."""
        are_few = self._calls.cluster.queue_consumers <= IDLE_CONSUMERS_MAX
        may_idle = are_few and reply.waited_ms is not None
        self._ahead_reader.may_idle = may_idle
        is_idle = may_idle and bool(reply.waited_ms and asked) and not reply.runs
        self._empty_polls = self._empty_polls + 1 if is_idle else 0
