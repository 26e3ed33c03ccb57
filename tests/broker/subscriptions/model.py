"""A subscription coordinator over a log that a test commits or loses as it likes."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.subscriptions.commands import Create, Key, Rules
from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.errors import AegisError, NotLeader, OutcomeUnknown
from aegis_cluster.ids import LogId, LogIndex, ProducerId
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages import subscriptions as messages

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

KEY: Final = Key("orders", "billing")
LOG: Final = LogId(7)
TOKEN: Final = "token"
PRODUCER: Final = ProducerId(5)


@dataclass
class Placed:
    index: LogIndex
    time_ms: int


@dataclass
class Header:
    index: int
    time_ms: int


@dataclass
class FakeReplica:
    term: int = 1


class FakeProducers:
    """Knows the producers' epochs from all markers, committed or not."""

    def __init__(self, partition: FakePartition) -> None:
        self._partition = partition

    def epoch_of(self, producer: ProducerId) -> tuple[int, LogIndex]:
        found = [
            (frame.producer_epoch, LogIndex(place))
            for place, frame in enumerate(self._partition.frames, 1)
            if isinstance(frame, Marker) and frame.producer_id == producer
        ]
        return max(found, default=(-1, LogIndex(0)))

    def has_ended(self, producer: ProducerId, epoch: int, _turn: int) -> bool:
        return self.epoch_of(producer)[0] > epoch


@dataclass
class FakeState:
    producers: FakeProducers
    state_machine: SubscriptionStateMachine

    def of(self, _: type[SubscriptionStateMachine]) -> SubscriptionStateMachine:
        return self.state_machine


class FakePartition:
    """The part of a partition that a coordinator uses; a test decides when frames commit."""

    def __init__(self) -> None:
        self.replica = FakeReplica()
        self.state_machine = SubscriptionStateMachine()
        self.applied = LogIndex(0)
        self.frames: list[bytes | Marker] = []
        self.state = FakeState(FakeProducers(self), self.state_machine)
        self.waiters: list[tuple[int, Callable[[], None], Callable[[AegisError], None]]] = []
        self.now_ms = 1_000_000
        """The leader's wall clock."""
        self.newest_ms = 0
        self.skipped_ms = 0
        self.leads = True
        self.time = self
        """The partition serves as its own clock."""

    def set_clock(self, by_ms: int) -> None:
        """Sets the log's clock forward while no time passes."""
        self.now_ms += by_ms
        self.skipped_ms = by_ms

    def now(self) -> int:
        self.newest_ms = max(self.newest_ms, self.now_ms)
        return self.newest_ms

    def append(self, batch: bytes, header: object, annotation: bytes = b"", **_) -> Placed:
        if not self.leads:
            raise NotLeader("gone")
        self.frames.append(batch)
        return Placed(LogIndex(len(self.frames)), self.now())

    def mark(self, epoch: int, *, committed: bool) -> None:
        """Appends the marker that ends this epoch's transaction of `PRODUCER`."""
        self.frames.append(Marker(PRODUCER, epoch + 1, committed, 1))

    def on_commit(
        self,
        index: LogIndex,
        then: Callable[[], None],
        otherwise: Callable[[AegisError], None],
        *,
        is_proposer: bool = True,
    ) -> None:
        if index <= self.applied:
            then()
        else:
            self.waiters.append((index, then, otherwise))

    def after_read_index(
        self, then: Callable[[], None], otherwise: Callable[[AegisError], None]
    ) -> None:
        then()

    def not_leader(self) -> NotLeader:
        return NotLeader("another one leads")

    def commit(self, index: int | None = None) -> None:
        end = len(self.frames) if index is None else index
        while self.applied < end:
            frame = self.frames[self.applied]
            self.applied = LogIndex(self.applied + 1)
            header: Any = Header(self.applied, self.now())
            if isinstance(frame, Marker):
                self.state_machine.transaction_ended(header, frame)
            else:
                self.state_machine.apply(header, None, memoryview(frame))  # type: ignore[arg-type] # unused
        done = [waiter for waiter in self.waiters if waiter[0] <= self.applied]
        self.waiters = [waiter for waiter in self.waiters if waiter[0] > self.applied]
        for _, then, _ in done:
            then()

    def lose(self) -> None:
        """Loses all uncommitted frames and fails the requests that wait for them."""
        del self.frames[self.applied :]
        waiters, self.waiters = self.waiters, []
        for _, _, otherwise in waiters:
            otherwise(OutcomeUnknown("the leader changed"))
        self.replica.term += 1


@dataclass
class Exchange:
    """One request and the reply to it."""

    client: Any = None
    request: Any = None
    answer: list[Any] | None = None
    error: AegisError | None = None

    def reply(self, fields: list[Any]) -> None:
        assert self.answer is None
        assert self.error is None
        self.answer = (
            [msgspec.msgpack.decode(msgspec.msgpack.encode(field)) for field in fields]
            if isinstance(fields, msgspec.Struct)
            else fields
        )

    def refuse(self, error: AegisError) -> None:
        self.error = error


@dataclass
class Model:
    """One subscription of a topic with one partition."""

    rules: Rules
    partition: FakePartition = field(default_factory=FakePartition)
    now_ms: int = 0
    polls: int = 0
    settles: dict[str, int] = field(default_factory=dict)
    coordinator: SubscriptionCoordinator = field(init=False)

    def __post_init__(self) -> None:
        self._begin()
        exchange = Exchange()
        command = Create(KEY, TOKEN, self.rules, ((LOG, 0),))
        self.coordinator.create(exchange, command, given=True)
        self.partition.commit()
        assert exchange.answer == [TOKEN, list(self.rules.stored)]

    def _begin(self, *, consumers_are_dead: bool = False) -> None:
        self.coordinator = SubscriptionCoordinator(
            self.partition,  # type: ignore[arg-type]
            logs_of=self._logs_of,
            now_ms=self.now_ms,
            consumers_are_dead=consumers_are_dead,
        )

    def _logs_of(self, topic: str) -> dict[LogId, int]:
        return {LOG: 0} if topic == KEY.topic else {}

    def fail_over(self, *, consumers_are_dead: bool = False) -> None:
        """Replaces the coordinator by one that knows only what was committed."""
        self.partition.lose()
        self.coordinator.close()
        self._begin(consumers_are_dead=consumers_are_dead)

    def pass_time(self, ms: int) -> None:
        left = ms
        while left > 0:
            step = min(left, 50)
            self.now_ms += step
            self.partition.now_ms += step
            left -= step
            self.coordinator.tick(self.now_ms)

    def report(
        self, first: int, end: int, keys: Sequence[int | None] | None = None, *, gone: int = 0
    ) -> int:
        """Return the next offset that the coordinator asks for.

        gone: how many of the first messages are no longer in the log.
        """
        exchange = Exchange(request=SimpleNamespace(ms_left=200))
        runs = [(first + gone, end)] if end > first + gone else []
        request = messages.ReportMessages(*KEY, TOKEN, "reader", LOG, first, end, runs, None)
        self.coordinator.known(KEY, TOKEN).report(exchange, request, keys)
        assert exchange.answer is not None
        wanted: int = exchange.answer[0]
        return wanted

    def poll(
        self,
        consumer: str,
        want: int = 10,
        number: int | None = None,
        delivery_epoch: str = "",
        asked: int | None = None,
        at_once: bool = False,
    ) -> Exchange:
        """asked: how many of these the program waits for; None: all."""
        if number is None:
            self.polls += 1
            number = self.polls
        exchange = Exchange(SimpleNamespace(key=consumer), SimpleNamespace(ms_left=200))
        asked = want if asked is None else asked
        more = number, want, (0,), delivery_epoch, asked, at_once
        poll = messages.PollSubscription(*KEY, TOKEN, consumer, "client", *more)
        self.coordinator.known(KEY, TOKEN).poll(exchange, poll)
        return exchange

    def settle(
        self,
        consumer: str,
        kind: str,
        offset: int,
        count: int,
        *,
        delay_ms: int = 0,
        number: int | None = None,
    ) -> Exchange:
        if number is None:
            number = self.settles[consumer] = self.settles.get(consumer, 0) + 1
        mark = messages.SettleRange(kind, LOG, offset, offset + 1, count, delay_ms, "reason")
        return self.settle_all(consumer, number, mark)

    def settle_all(
        self, consumer: str, number: int, *marks: messages.SettleRange, over: str = ""
    ) -> Exchange:
        """over: another connection than that of the consumer's polls."""
        exchange = Exchange(SimpleNamespace(key=over or consumer))
        request = messages.SettleMessages(*KEY, TOKEN, consumer, number, marks)
        self.coordinator.known(KEY, TOKEN).settle(exchange, request)
        return exchange

    def settle_on_commit(
        self, consumer: str, epoch: int, letters: Sequence[tuple[int, int]]
    ) -> Exchange:
        """letters: (offset, count)."""
        exchange = Exchange()
        wanted = tuple(messages.DeadLetterEntry(LOG, *letter) for letter in letters)
        request = messages.SettleDeadLetters(*KEY, TOKEN, consumer, PRODUCER, epoch, wanted)
        self.coordinator.known(KEY, TOKEN).settle_on_commit(exchange, request)
        return exchange


def dead_letters(exchange: Exchange) -> list[tuple[int, int]]:
    """(offset, count) of the dead letters that a poll's answer gives a consumer to write."""
    assert exchange.error is None, exchange.error
    return [] if exchange.answer is None else [(row[1], row[2]) for row in exchange.answer[2]]


def deliveries_in(exchange: Exchange) -> dict[int, tuple[int, bool]]:
    """By offset: the number of deliveries, and whether the message must be shown alone."""
    assert exchange.answer is not None, exchange.error
    return {
        offset: (deliveries, alone)
        for _, first, end, _, deliveries, alone, *_ in exchange.answer[1]
        for offset in range(first, end)
    }


def leases(exchange: Exchange) -> dict[int, int]:
    """Delivery count by offset."""
    assert exchange.error is None, exchange.error
    if exchange.answer is None:
        return {}
    return {
        offset: count
        for _, first, end, count, *_ in exchange.answer[1]
        for offset in range(first, end)
    }
