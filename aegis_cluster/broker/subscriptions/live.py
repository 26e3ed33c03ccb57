"""A subscription in use: serves the polls, reports and acknowledgements of its consumers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster import versions
from aegis_cluster.broker.command_log import Coordinator
from aegis_cluster.broker.subscriptions.commands import (
    Create,
    Drop,
    Fail,
    Handed,
    HandOut,
    Later,
    Park,
    Poll,
    Post,
    Posted,
    Run,
    Settle,
    SettleOnCommit,
    key_of,
)
from aegis_cluster.broker.subscriptions.consumers import Consumer, Consumers
from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
from aegis_cluster.broker.subscriptions.readers import Batches, Readers, Report
from aegis_cluster.broker.subscriptions.settling import add_runs, settle
from aegis_cluster.broker.subscriptions.table import Subscription, SubscriptionFold
from aegis_cluster.errors import AegisError, NotReady, Refused
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex, ProducerId
from aegis_cluster.limits import SUBSCRIPTION_PARKED_MAX, SUBSCRIPTION_READY_MAX
from aegis_cluster.wire.messages import subscriptions as messages

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.subscriptions.commands import Key, SubscriptionCommand

    LogsOf = Callable[[str], dict[LogId, int]]

ROOM_WAIT_MS: Final = 1_000
"""The longest time for which a report waits for room."""
PARKS_OF_A_BATCH: Final = 2_000
"""The limit for parked messages in one command, because each has a reason."""
OUTDATED: Final = "A newer poll has taken this one's place."

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class LiveSubscription:
    """A subscription in use, with its uncommitted state and its consumers.

    index: the index of the latest command. Answers wait for its commit.
    """

    coordinator: LiveSubscriptions
    state: Subscription
    dispatcher: Dispatcher
    era: str
    """Changes with every new dispatcher. Consumers learn by it that the rules may be new, and that
    messages they have read ahead are no longer locked for them; see `era_of`."""
    index: LogIndex = NO_INDEX
    consumers: Consumers = field(default_factory=Consumers)
    readers: Readers = field(default_factory=Readers)
    batches: Batches = field(default_factory=Batches)

    @property
    def has_room(self) -> bool:
        """Whether more messages may be reported."""
        return self.dispatcher.ready < SUBSCRIPTION_READY_MAX

    def is_held(self, log: LogId, offset: int) -> bool:
        return self.dispatcher.holder_of(log, offset) in self.consumers

    def era_of(self, consumer: Consumer) -> str:
        """Return the era for this consumer, which also changes if it was removed.

        It then learns that others get the messages that its program has not received.
        """
        return f"{self.era}/{consumer.joined}"

    def limits(self, *, is_starved: bool) -> list[str]:
        """Return the limits that hold messages back. is_starved: a consumer waits in vain."""
        limits = []
        if self.dispatcher.ready and not self.dispatcher.room:
            limits.append("unsettled")
        elif is_starved and self.dispatcher.ready >= SUBSCRIPTION_READY_MAX:
            limits.append("look_ahead")
        if self.state.parked >= SUBSCRIPTION_PARKED_MAX:
            limits.append("parked")
        return limits

    @property
    def now_ms(self) -> int:
        return self.coordinator.now_ms

    @property
    def log_ms(self) -> int:
        return self.coordinator.partition.time.now()

    @property
    def logs(self) -> dict[LogId, int]:
        """The logs of the topic with their partition numbers."""
        return self.coordinator.logs_of(self.state.key.topic)

    # ---- requests

    def poll(self, exchange: Exchange, poll: messages.PollSubscription) -> None:
        """Answer a poll once there are messages or changes, or after half of its time."""
        consumer = self.heard(poll, exchange.client.key)
        consumer.refuse_poll(NotReady(OUTDATED))
        if poll.number == consumer.poll.number and consumer.last is not None:
            self.answer(exchange, consumer.last, own=False)
            return
        consumer.poll, consumer.last = poll, None
        consumer.exchange = exchange
        consumer.wait_ms = self.now_ms + exchange.request.ms_left // 2
        if repeated := self.repeated(poll):
            self._reply_poll(consumer, repeated, [])
        self.serve()
        if (poll.at_once or not poll.want) and consumer.exchange is not None:
            self._reply_poll(consumer, [], [])

    def repeated(self, poll: messages.PollSubscription) -> list[messages.Run]:
        """Return the messages that an earlier copy of this poll has got, if they are still held."""
        reply = self.state.replies.get(poll.consumer)
        if reply is None or reply.number != poll.number:
            return []
        return self.dispatcher.hold_again(poll.consumer, reply.runs, self.now_ms)

    def hand_out(self, poll: messages.PollSubscription, runs: Sequence[Handed]) -> None:
        """Count the delivery of these messages."""
        is_noted = versions.may_write(versions.POLL_REPLIES, self.coordinator.release())
        noted = Poll(poll.consumer, poll.number) if is_noted else None
        self.append([HandOut(self.state.key, tuple(runs), noted)])

    def report(
        self,
        exchange: Exchange,
        request: messages.ReportMessages,
        keys: Sequence[int | None] | None,
    ) -> None:
        """Take in a consumer's report of the messages in a range of a log. Without room for the
        messages, it waits for some, for a short time."""
        key, log = key_of(request), request.log
        known = self.consumers.get(request.consumer)
        partition = self.logs.get(log)
        if partition is None:
            raise NotReady(f"No partition of {key.topic} known here has log {log} (yet).")
        if request.lost and (gone := self.dispatcher.give_up_delayed(log, request.end)):
            done: list[Run] = []
            add_runs(done, log, gone)
            self.append([Settle(key, done=tuple(done), lost=len(gone))])
            self.serve()
        if known is not None:
            known.heard_ms = self.now_ms
        until_ms = self.now_ms + min(exchange.request.ms_left // 2, ROOM_WAIT_MS)
        report = Report(exchange, request, keys, partition, until_ms)
        if known is not None and request.end > request.first and not self.has_room:
            self.readers.keep(report)
        else:
            self._take_report(report)

    def _take_report(self, report: Report) -> None:
        exchange, request, keys, partition, _ = report
        log, keyed = request.log, self.state.rules.keyed
        # A report from before a change of the rules may lack the keys; the reply asks for them.
        fits_rules = (keys is not None) == keyed
        if request.end > request.first and self.has_room and fits_rules:
            gaps = self.dispatcher.reported(log, request.first, request.end, request.runs, keys)
            self.skip(gaps, are_lost=request.lost)
            self._answer_polls()
        is_reader = self.readers.reader_of(partition) == request.consumer
        scan_from = self.dispatcher.scan_from(log)
        exchange.reply(messages.Reported(scan_from, is_reader, self.has_room, keyed))

    def settle(self, exchange: Exchange, request: messages.SettleMessages) -> None:
        """Handle acknowledgements and other outcomes of messages. Replies `Settled`."""
        session, number = request.consumer, request.number
        if session in self.consumers:
            self.consumers[session].settled(number, exchange.client.key, self.now_ms)
        before = self.state.settled.get(session)
        if before is not None and before.number >= number:
            refused = before.refused if before.number == number else ()
            self.answer(exchange, [list(refused)], own=False)
            return
        outcome = settle(
            self.dispatcher, session, request.marks, now_ms=self.now_ms, log_ms=self.log_ms
        )
        if outcome.done or outcome.later or outcome.parked:
            command = Settle(
                self.state.key,
                session,
                number,
                tuple(outcome.done),
                tuple(outcome.later),
                tuple(outcome.parked),
                tuple(outcome.refused),
                outcome.lost,
            )
            self._record_outcome(command, outcome.failures)
        self.answer(exchange, [outcome.refused, outcome.crowded])
        self.serve()

    def settle_on_commit(self, exchange: Exchange, request: messages.SettleDeadLetters) -> None:
        """Settle messages with the transaction in which this consumer writes their dead letters.

        Replies [[log, offset], ...], the messages for which it may do so. The others were already
        settled, or belong to another consumer. Refused with `ProducerFenced` if the transaction has
        ended here.
        """
        key, producer, epoch = key_of(request), ProducerId(request.producer), request.epoch
        if not self.coordinator.accepts(exchange, producer, epoch, f"subscription {key}"):
            return
        mine = [letter for letter in request.letters if self._may_write(letter, request)]
        added = [new for new in mine if self.state.transaction_of(new.log, new.offset) is None]
        if added:
            counted = [Settle(key, lost=min(request.lost, len(added)))] if request.lost else []
            self.append([SettleOnCommit(key, producer, epoch, tuple(added)), *counted])
        self.answer(exchange, [[[letter.log, letter.offset] for letter in mine]])

    def _may_write(self, letter: messages.Letter, request: messages.SettleDeadLetters) -> bool:
        delivery = self.dispatcher.dead_letter_of(letter.log, letter.offset, request.consumer)
        by = self.state.transaction_of(letter.log, letter.offset)
        is_free = by is None or by == (request.producer, request.epoch)
        return delivery is not None and delivery.count == letter.count and is_free

    def leave(self, exchange: Exchange, request: messages.LeaveSubscription) -> None:
        """Remove a consumer, so that others can get its messages."""
        self.consumers.remove(request.consumer)
        self.release_held(request.consumer, may_live=False)
        self.serve()
        self.answer(exchange, [], own=False)

    # ---- consumers

    def tick(self) -> None:
        self.record(self.dispatcher.expire(self.now_ms, self.log_ms))
        for name, may_live in self.consumers.expire(self.now_ms):
            self.release_held(name, may_live=may_live)
        self.consumers_changed()
        self.serve()
        for consumer in self.consumers.values():
            if consumer.exchange is not None and consumer.wait_ms <= self.now_ms:
                self._reply_poll(consumer, [], [])

    def heard(self, poll: messages.PollSubscription, origin: object) -> Consumer:
        """Note a poll. Raises `NotReady` for one that a newer poll has overtaken."""
        if poll.consumer not in self.consumers:
            self.consumers.join(poll, self.now_ms)
            self.consumers_changed()
        consumer = self.consumers[poll.consumer]
        if poll.number < consumer.poll.number:
            raise NotReady(OUTDATED)
        consumer.polled(origin, self.now_ms)
        return consumer

    def release_held(self, name: str, *, may_live: bool) -> None:
        self.consumers_changed()
        log_ms = self.log_ms
        self.record(self.dispatcher.gone(name, self.now_ms, log_ms, may_live=may_live))

    def consumers_changed(self) -> None:
        """Share the messages, and the reading ahead, among the present consumers."""
        own = {name: c for name, c in self.consumers.items() if not c.is_gateway}
        self.dispatcher.consumers_are(own)
        heard = [c.name for c in own.values() if c.is_attentive(self.now_ms)]
        self.readers.choose(tuple(heard or own), self.logs)

    def serve(self) -> None:
        """Answer the polls that can be answered, and then the reports for which there is room."""
        self._answer_polls()
        while report := self.readers.next_report(self.now_ms, has_room=self.has_room):
            try:
                self._take_report(report)
            except Refused as error:
                report.exchange.refuse(error)

    def _answer_polls(self) -> None:
        """Answer waiting polls with equal shares of the ready messages, the oldest poll first."""
        waiting = [c for c in self.consumers.values() if c.exchange is not None]
        if not waiting:
            return
        waiting.sort(key=lambda consumer: consumer.wait_ms)
        for index, consumer in enumerate(waiting):
            letters = self.dispatcher.take_dead_letters(consumer.name, self.now_ms)
            share = -(-self.dispatcher.ready // (len(waiting) - index))
            runs = self.dispatcher.take(consumer.name, min(consumer.poll.want, share))
            handed: list[messages.Run] = []
            if runs:
                self.hand_out(consumer.poll, runs)
                handed = self.dispatcher.hold(consumer.name, runs, consumer.poll.asked, self.now_ms)
            has_news = not self.readers.is_known_by(consumer.poll) or (
                consumer.poll.era not in ("", self.era_of(consumer))
            )
            if handed or letters or has_news:
                self._reply_poll(consumer, handed, letters)

    def _reply_poll(
        self,
        consumer: Consumer,
        runs: Sequence[messages.Run],
        letters: Sequence[messages.DeadLetter],
    ) -> None:
        exchange, consumer.exchange = consumer.exchange, None
        consumer.heard_ms = self.now_ms
        if exchange is None:
            return
        digest = self.readers.digest_of(consumer.name)
        is_known = digest == consumer.poll.digest
        consumer.last = messages.Polled(
            reading=() if is_known else self.readers.partitions_of(consumer.name),
            runs=tuple(runs),
            dead_letters=tuple(letters),
            era=self.era_of(consumer),
            rules=messages.Rules(*self.state.rules),
            limits=tuple(self.limits(is_starved=bool(consumer.poll.want) and not runs)),
            digest=digest,
        )
        self.answer(exchange, consumer.last, own=False)

    def refuse_all(self, error: AegisError) -> None:
        for consumer in self.consumers.values():
            consumer.refuse_poll(error)
        self.readers.refuse_all(error)

    # ---- the log

    def answer(self, exchange: Exchange, reply: Iterable[Any], *, own: bool = True) -> None:
        self.coordinator.answer_at(self.index, exchange, reply, own=own)

    def skip(self, gaps: Sequence[Run], *, are_lost: bool) -> None:
        """Settle offsets without a message."""
        if gaps:
            skipped = gaps if are_lost else ()
            lost = sum(self.state.of(log).unsettled_in(first, end) for log, first, end in skipped)
            self.append([Settle(self.state.key, done=tuple(gaps), lost=lost)])

    def record(self, changes: Sequence[Later | Park]) -> None:
        """Append the outcome of messages that no consumer holds any more."""
        if changes:
            later = tuple([change for change in changes if isinstance(change, Later)])
            parked = tuple([change for change in changes if isinstance(change, Park)])
            self._record_outcome(Settle(self.state.key, later=later, parked=parked))
            if parked:
                text = "The subscription %s has parked %d of its messages. %s"
                logger.error(text, self.state.key, len(parked), messages.NO_RESULT)

    def _record_outcome(self, command: Settle, failures: Sequence[Fail] = ()) -> None:
        """Append the outcome of messages, in several batches if there are many reasons."""
        if not versions.may_write(versions.DEAD_LETTER_STATES, self.coordinator.release()):
            for failure in failures:  # only this coordinator knows them
                self.state.apply(failure, 0)
            failures = ()
        parked = command.parked
        while len(parked) > PARKS_OF_A_BATCH:
            self.append([Settle(command.key, parked=parked[:PARKS_OF_A_BATCH])])
            parked = parked[PARKS_OF_A_BATCH:]
        self.append([msgspec.structs.replace(command, parked=parked), *failures])

    def append(self, commands: Sequence[SubscriptionCommand]) -> None:
        """Append commands, and apply them to the uncommitted state.

        Raises `NotLeader`. Then that state is discarded, with all decisions that depend on it.
        """
        try:
            placed = self.coordinator.write(commands)
        except AegisError:
            self.coordinator.discard(self.state.key)
            self.coordinator.forgot_ms = self.now_ms
            raise
        self.index = placed.index
        for command in commands:
            if not isinstance(command, Create | Drop | Post | Posted):
                self.state.apply(command, placed.time_ms)


class LiveSubscriptions(Coordinator[SubscriptionFold]):
    """The part of a coordinator that loads subscriptions from its table, and discards them."""

    def __init__(
        self, partition: Partition, logs_of: LogsOf, release: Callable[[], int], now_ms: int
    ) -> None:
        super().__init__(partition, partition.state.of(SubscriptionFold))
        self.logs_of, self.release = logs_of, release
        self.forgot_ms = now_ms
        """Unknown consumers may hold messages that were delivered before this time."""
        self._clock_ms = now_ms
        self._slept_ms = 0
        self._delays_by_ms = partition.time.now() - partition.time.skipped_ms - now_ms
        """The difference between the log's clock and ours with which delays were last written."""
        self.live: dict[Key, LiveSubscription] = {}
        self._eras = 0
        self._ending: dict[Key, LogIndex] = {}
        """Discarded subscriptions, with the index to apply before they can be loaded again."""

    @property
    def now_ms(self) -> int:
        """Our own clock, without the time for which this process was suspended."""
        return self._clock_ms - self._slept_ms

    def at(self, now_ms: int) -> None:
        """Update the clock before a request."""
        self._clock_ms = max(self._clock_ms, now_ms)

    def _restart_dispatch(self, live: LiveSubscription) -> None:
        live.dispatcher = self._dispatcher_for(live.state, forgot_ms=self.now_ms)
        live.era, live.batches = self._next_era(), Batches()
        live.consumers_changed()

    def find(self, key: Key) -> LiveSubscription | None:
        """Return a subscription in use, loaded from the table if necessary. Raises `NotReady`."""
        live = self.live.get(key)
        if live is not None:
            return live
        self._check_settled(key)
        state = self.fold.table.subscriptions.get(key)
        return None if state is None else self._load_live(state.copy())

    def _check_settled(self, key: Key) -> None:
        if key in self._ending:
            if self._ending[key] > self.partition.applied:
                raise NotReady(f"Changes of {key} are still under way.")
            del self._ending[key]

    def _load_live(self, state: Subscription) -> LiveSubscription:
        dispatcher = self._dispatcher_for(state, self.forgot_ms)
        live = self.live[state.key] = LiveSubscription(self, state, dispatcher, self._next_era())
        return live

    def _dispatcher_for(self, state: Subscription, forgot_ms: int) -> Dispatcher:
        """forgot_ms: unknown consumers may hold the messages that were delivered before."""
        until_ms = max(self.now_ms, forgot_ms + state.rules.ack_timeout_ms)
        log_ms = self._clock_ms + self._delays_by_ms
        return Dispatcher(state, now_ms=self.now_ms, log_ms=log_ms, locked_until_ms=until_ms)

    def _next_era(self) -> str:
        self._eras += 1
        return f"{self.term}/{self._eras}"

    def discard(self, key: Key) -> None:
        live = self.live.pop(key, None)
        if live is None:
            return
        if live.index > self.partition.applied:
            self._ending[key] = live.index
        live.refuse_all(NotReady("The coordinator starts over."))
