"""The consumers of a subscription, and whether each is still alive."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import key_of
from aegis_cluster.errors import AegisError, NotReady, Throttled
from aegis_cluster.limits import SUBSCRIPTION_CONSUMERS_MAX
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.messages import subscriptions as messages

SILENCE_MS: Final = 10_000
"""A consumer that is silent for this time is removed. Its locks expire by themselves."""
GONE_GRACE_MS: Final = 300
"""The time for a consumer to reconnect after its connection has closed."""
READER_SILENCE_MS: Final = 2_000
"""After this silence of a consumer, another one reads ahead in its place."""
SHARED_WAIT_MS: Final = 5_000
"""The longest wait of a poll beside other consumers. A consumer whose event loop is blocked still
gets messages until its poll ends."""


@dataclass(slots=True, eq=False)
class QueueConsumer:
    """The last known state of one consumer's process.

    joined: a number that changes if the consumer is removed and joins again.
    """

    name: str
    poll: messages.PollSubscription
    """The latest poll."""
    heard_ms: int
    joined: int
    origin: object = None
    """The connection of the latest poll."""
    gone_ms: int | None = None
    may_live: bool = False
    """Whether the process may be alive, because the network seems to have closed its connection."""
    keeper: object = None
    """The connection of a worker's thread that extends locks. It goes on while a handler blocks the
    event loop, so its end distinguishes a dead process from a failed network."""
    kept_ms: int = -SILENCE_MS
    """When that thread was last heard."""
    is_keeper_dead: bool = False
    is_blocked: bool = False
    """Whether only that thread is heard."""
    exchange: Exchange | None = None
    """The poll request that waits for its reply."""
    wait_ms: int = 0
    asked_ms: int = 0
    """When the first copy of the latest poll has arrived."""
    last: messages.PollReply | None = None
    """The answer to the latest poll, for a repeat of it."""
    stops: int = 0
    """The dispatcher's count of cancelled running tasks at the consumer's last answer."""

    def refuse_poll(self, error: AegisError) -> None:
        """Refuse the poll that waits, if there is one."""
        if self.exchange is not None:
            self.exchange.refuse(error)
            self.exchange = None

    @property
    def is_gateway(self) -> bool:
        """Whether it stands for a Kafka client. Only such polls offer prefetched offsets."""
        return isinstance(self.poll.offers, tuple)

    def is_attentive(self, now_ms: int) -> bool:
        if self.gone_ms is not None:
            return False
        return self.exchange is not None or now_ms - self.heard_ms < READER_SILENCE_MS

    def due_ms(self, now_ms: int) -> int:
        """Return the next time at which its poll ends, or its silence has a consequence."""
        if self.gone_ms is not None:
            return self.gone_ms + GONE_GRACE_MS
        if self.exchange is not None:
            return self.wait_ms
        ends = (self.heard_ms + READER_SILENCE_MS, self.heard_ms + SILENCE_MS)
        return next((end for end in ends if end > now_ms), self.kept_ms + SILENCE_MS)

    def polled(self, origin: object, now_ms: int) -> None:
        self.heard_ms, self.origin, self.gone_ms = now_ms, origin, None
        self.is_blocked = self.is_keeper_dead = False

    def settled(self, number: int, origin: object, now_ms: int) -> None:
        # This request number marks the thread that extends locks.
        if number == NUMBER_MAX and origin != self.origin:
            self.keeper, self.kept_ms, self.is_keeper_dead = origin, now_ms, False
        else:
            self.heard_ms = now_ms

    def connection_closed(self, origin: object, now_ms: int, *, was_silent: bool) -> None:
        if self.origin == origin and self.gone_ms is None:
            self.gone_ms, self.may_live = now_ms, was_silent
            self.refuse_poll(NotReady("The connection has closed."))
        elif self.keeper == origin:
            self.is_keeper_dead = not was_silent


class Consumers(dict[str, QueueConsumer]):
    """The consumers of one subscription, by name."""

    _joined = 0
    _removed = ("", "")
    """The name and process of the last one that has left, whose messages are released next."""

    @property
    def is_full(self) -> bool:
        return len(self) >= SUBSCRIPTION_CONSUMERS_MAX

    def join(self, poll: messages.PollSubscription, now_ms: int) -> None:
        if self.is_full:
            why = f"Subscription {key_of(poll)} has {len(self)} consumers, which is the limit."
            raise Throttled(why, consumers=len(self))
        self._joined += 1
        self[poll.consumer] = QueueConsumer(
            poll.consumer, poll, now_ms, self._joined, asked_ms=now_ms
        )

    def remove(self, name: str) -> None:
        if consumer := self.pop(name, None):
            self._removed = name, consumer.poll.client
            consumer.refuse_poll(NotReady("The consumer has left."))

    def shorten_waits(self) -> None:
        """Apply `SHARED_WAIT_MS` to the waiting polls, if there are several consumers."""
        if len(self) > 1:
            for consumer in self.values():
                consumer.wait_ms = min(consumer.wait_ms, consumer.heard_ms + SHARED_WAIT_MS)

    def client_of(self, name: str) -> str:
        """Return the host and process of a consumer; "" if they are not known."""
        if name in self:
            return self[name].poll.client
        return self._removed[1] if name == self._removed[0] else ""

    def expire(self, now_ms: int) -> Iterator[tuple[str, bool]]:
        """Yield each consumer that is gone, silent or newly blocked, and whether it may live."""
        for name, consumer in list(self.items()):
            is_silent = consumer.exchange is None and now_ms - consumer.heard_ms >= SILENCE_MS
            if consumer.gone_ms is not None and now_ms - consumer.gone_ms >= GONE_GRACE_MS:
                self.remove(name)
                yield name, consumer.may_live and not consumer.is_keeper_dead
            elif is_silent and now_ms - consumer.kept_ms >= SILENCE_MS:
                self.remove(name)
                yield name, True
            elif is_silent and not consumer.is_blocked:
                self._joined += 1
                consumer.is_blocked, consumer.joined, consumer.last = True, self._joined, None
                yield name, True
