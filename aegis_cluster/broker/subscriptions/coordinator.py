"""Coordinates the subscriptions of one partition of `__subscriptions` while this shard leads it.

It appends what `Dispatcher` decides, and answers once that is committed.

The rules it protects: no answer is sent that depends on an uncommitted command, so a message is
only delivered once its delivery count is durable. If the log refuses an append, the decisions are
discarded, and the state is loaded from the state machine's table again."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, cast

import msgspec

from aegis_cluster import versions
from aegis_cluster.broker.subscriptions import periods, spilling
from aegis_cluster.broker.subscriptions.commands import (
    REPLAYED,
    Configure,
    Create,
    Define,
    DeliveredRange,
    Drop,
    InheritFromQueue,
    Key,
    MarkLettersResolved,
    OffsetRun,
    Park,
    RecordDelivery,
    Reset,
    Rules,
    Settle,
    key_of,
)
from aegis_cluster.broker.subscriptions.live import LiveSubscription, LiveSubscriptions
from aegis_cluster.broker.subscriptions.locks import REJOIN_MS
from aegis_cluster.broker.subscriptions.subscription import created
from aegis_cluster.broker.subscriptions.tasks import succession
from aegis_cluster.errors import (
    ConfigError,
    NotReady,
    Refused,
    SubscriptionInUse,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.limits import (
    ACK_TIMEOUT_MS_MAX,
    SUBSCRIPTION_FORMER_DEAD_LETTERS_KEPT,
    SUBSCRIPTION_REASON_CHARS_MAX,
)
from aegis_cluster.wire.messages import subscriptions as messages
from aegis_cluster.wire.messages.base import EmptyReply

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.ids import LogId, ProducerId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages import subscription_admin

DRIFT_MS: Final = 10_000
"""Delays are written again if the log's clock and ours have drifted apart by this much."""
STALL_MS: Final = 250
"""If this process was suspended for longer, the additional time is added to every lock, but
to no delay."""
ORPHANS_EVERY_MS: Final = 10 * 60_000
"""The subscription of a deleted topic stays for this time at least, so that its consumers learn the
reason, and a program can still delete it."""

logger = logging.getLogger(__name__)


class SubscriptionCoordinator(LiveSubscriptions):
    """The subscriptions of one partition, for one term of its leadership.

    consumers_are_dead: no consumer that has received messages so far is still alive.
    is_deleted: whether a log is certainly deleted, and not just unknown here yet.
    release: the one that the cluster has irreversibly upgraded to (finalized).
    """

    def __init__(
        self,
        partition: Partition,
        *,
        logs_of: Callable[[str], dict[LogId, int]],
        now_ms: int,
        consumers_are_dead: bool = False,
        is_deleted: Callable[[LogId], bool] = lambda _: False,
        release: Callable[[], int] = lambda: versions.NEWEST,
        topic_of: Callable[[LogId], TopicInfo | None] = lambda _: None,
    ) -> None:
        super().__init__(partition, logs_of, release, now_ms)
        self.topic_of = topic_of
        if consumers_are_dead:
            # Unknown consumers may hold messages that were delivered before `forgot_ms`.
            self.forgot_ms -= ACK_TIMEOUT_MS_MAX
        self._rejoined_ms = now_ms if consumers_are_dead else now_ms + REJOIN_MS
        self._new_tokens: set[str] = set()
        """The subscriptions that were created or reset here before `_rejoined_ms`."""
        self.is_deleted = is_deleted
        self._orphans: set[str] = set()
        """The tokens of the subscriptions whose topics were deleted at the last search."""
        self._orphans_ms = now_ms
        self.state_machine.on_transaction_ended = self._transaction_ended
        self.long_delays = spilling.LongDelays(self)

    # ---- requests

    def open_existing(self, exchange: Exchange, key: Key) -> None:
        """Reply `OpenReply`. Raises `SubscriptionNotFound`."""
        live = self.known(key)
        live.answer(exchange, _opened(live.state, live.state.periods), is_proposer=False)

    def create(
        self,
        exchange: Exchange,
        command: Create,
        *,
        given: bool,
        definition: str = "",
        resumes: bool = False,
        finished: Sequence[messages.Range] = (),
        parked: Sequence[messages.FailedBefore] = (),
    ) -> None:
        """Create a subscription unless it exists. Replies `OpenReply`.

        given: an existing one must have the same rules, or the request is refused with
            `ConfigError`.
        resumes: leave out what a deleted subscription of this name had finished. One that runs the
            topic's tasks always does.
        finished, parked: what it has settled under other names.
        """
        live = self.find(command.key)
        left = self.state_machine.table.left.get(command.key)
        if live is not None and self._is_replaced(live.state, command):
            self.discard(command.key)
            left = periods.at_deletion(live.state)
            live = None
        if live is None:
            self._check_settled(command.key)
            command = self._with_all_logs(command)
            live = self._load_live(created(command))
            resumed = _resumed(live, left if resumes else None)
            now_ms = self.partition.time.now()
            past = periods.at_creation(command, left, now_ms, is_resumed=bool(resumed))
            defined = self._defined(live.state, command.rules, definition)
            live.append([command, *filter(None, [past]), *defined, *resumed])
            if live.manager is not None and live.manager.table.inherited:
                live.inherit_finished(live.manager)
            elif resumed:
                self.restart_dispatch(live)
            self._note_new(live)
        elif given and live.state.rules._replace(paused=command.rules.paused) != command.rules:
            self.refuse_on_commit(live.index, exchange, _other_rules(live.state, command.rules))
            return
        if (finished or parked) and not live.consumers and live.manager is None:
            live.inherit(*succession.news_for(live.state, finished, parked))
        live.answer(exchange, _opened(live.state), is_proposer=live.index > 0)

    def _defined(self, state: Subscription, rules: Rules, definition: str) -> list[Define]:
        """Return the command that goes with new rules, if one is needed."""
        former = [topic for topic in state.dead_letter_topics if topic != rules.dead_letter]
        kept = tuple(former[-SUBSCRIPTION_FORMER_DEAD_LETTERS_KEPT:])
        is_known = (definition, kept) == (state.definition, state.former_dead_letters)
        return [] if is_known else [Define(state.key, definition, kept)]

    def _note_new(self, live: LiveSubscription) -> None:
        if self.now_ms < self._rejoined_ms:
            self._new_tokens.add(live.state.token)

    def is_in_use(self, live: LiveSubscription) -> bool:
        """Whether a subscription has consumers. Raises `NotReady` while those of the previous
        coordinator may still be looking for this one."""
        if live.consumers:
            return True
        if self.now_ms < self._rejoined_ms and live.state.token not in self._new_tokens:
            raise NotReady(
                f"Subscription {live.state.key} has a new coordinator, which waits"
                f" {REJOIN_MS // 1000} seconds for running consumers to find it."
            )
        return False

    def _is_replaced(self, state: Subscription, command: Create) -> bool:
        """Whether the subscription belongs to an earlier topic of this name. The client may know
        that before this node does: the logs of a later topic have higher numbers."""
        # A command's `starts` are its start offsets, as (log, offset).
        first = min((log for log, _ in command.starts), default=0)
        return self.is_orphan(state) or 0 < max(state.progress, default=0) < first

    def _with_all_logs(self, command: Create) -> Create:
        """Add the logs that a client with outdated metadata has left out."""
        named = {log for log, _ in command.starts}
        others = tuple((log, 0) for log in self.logs_of(command.key.topic) if log not in named)
        return msgspec.structs.replace(command, starts=command.starts + others)

    def configure(self, exchange: Exchange, key: Key, rules: Rules, definition: str = "") -> None:
        """Change the rules of a subscription. They also apply to delivered messages.

        definition: "" keeps the present one.
        """
        live = self.known(key)
        before = live.state.rules
        defined = self._defined(live.state, rules, definition or live.state.definition)
        if before == rules and defined:
            live.append(defined)
        elif before != rules:  # programs send their rules at every start
            live.append([Configure(key, rules), *defined])
            if before._replace(paused=rules.paused) == rules:
                live.delivery_epoch = (
                    self._next_delivery_epoch()
                )  # so that consumers give back what they have read ahead
            else:
                self.restart_dispatch(live)
        live.answer(exchange, _opened(live.state))
        live.serve()

    def reset(self, exchange: Exchange, request: subscription_admin.ResetSubscription) -> None:
        """Restart at these offsets, and forget all deliveries, acknowledgements and parked
        messages.

        The subscription takes over the request's token, by which a repeat is recognised. Refused
        with `SubscriptionInUse` while there are consumers.
        """
        key = key_of(request)
        live = self.known(key)
        if live.state.token == request.token:
            live.answer(exchange, EmptyReply(), is_proposer=False)
            return
        if self.is_in_use(live):
            self.refuse_on_commit(live.index, exchange, _in_use(live))
            return
        if live.manager is not None:
            self.note_finished(live.manager, None)
        keeps_other_logs = request.keeps_other_logs is True
        command = Reset(key, request.token, pairs(request.starts), keeps_other_logs)
        past = periods.at_reset(live.state, command, self.partition.time.now())
        with self._restarting_tasks(key):
            live.append([command, *filter(None, [past]), *_restored_progress(request)])
            self.restart_dispatch(live)
        self._note_new(live)
        live.answer(exchange, EmptyReply())

    def drop(self, exchange: Exchange, request: subscription_admin.DeleteSubscription) -> None:
        """Delete a subscription with its parked messages."""
        key = key_of(request)
        live = self.find(key)  # not `known`, which refuses a subscription without its topic
        if live is None:
            raise _not_found(key)
        self._drop(live)
        live.answer(exchange, EmptyReply())

    def _drop(self, live: LiveSubscription) -> None:
        key = live.state.key
        if live.manager is not None and live.manager.table.inherited:
            live.inherit_finished(live.manager)
        with self._restarting_tasks(key):
            live.append([Drop(key), periods.at_deletion(live.state)])
            self.live.pop(key)
            self._ending[key] = live.index
        if live.manager is not None and not self.is_orphan(live.state):
            with suppress(Refused):  # a full disk must not prevent the deletion
                self.note_finished(live.manager, live.state)
        for consumer in live.consumers.values():
            if consumer.exchange is not None:
                self.refuse_on_commit(live.index, consumer.exchange, _not_found(key))
        live.readers.refuse_all(NotReady("The subscription is being deleted."))

    @contextmanager
    def _restarting_tasks(self, key: Key) -> Iterator[None]:
        """Let the tasks keep their unique names while the block resets or deletes their queue."""
        manager = self.managers.get(key)
        claims = None if manager is None else manager.table.claims
        yield
        if manager is not None and claims and manager.is_here:
            machine = manager.machine(self.live[key].deliveries if key in self.live else None)
            machine.restart(claims)
            with suppress(Refused):  # the tasks claim their names again when they are reported
                self.apply_effects(manager, machine.effects)

    def committed(self, key: Key) -> Subscription:
        """Return the committed state. Raises `SubscriptionNotFound`."""
        state = self.state_machine.table.subscriptions.get(key)
        if state is None:
            raise _not_found(key)
        return state

    def is_orphan(self, state: Subscription) -> bool:
        """Whether the topic of a subscription was deleted, even if there is a new one."""
        return bool(state.progress) and all(map(self.is_deleted, state.progress))

    # ---- events

    def client_gone(self, origin: object, *, was_silent: bool = False) -> None:
        """Handle a closed connection.

        was_silent: the network seems to have closed it.
        """
        for key, live in self.live.items():
            for consumer in live.consumers.values():
                consumer.connection_closed(origin, self.now_ms, was_silent=was_silent)
                if consumer.gone_ms is not None:
                    self.wake(key)
        for manager in self.managers.values():
            manager.watchers.client_gone(origin)

    def tick(self, now_ms: int) -> None:
        """Handle expired locks, delays and polls."""
        slept_ms = now_ms - self._clock_ms - STALL_MS
        self._clock_ms = now_ms
        if slept_ms > 0:
            self._slept_ms += slept_ms
            for live in self.live.values():
                live.dispatcher.shorten_delays(slept_ms)
            self.wake_all()
        for key, index in list(self._ending.items()):
            if index <= self.partition.applied:
                del self._ending[key]
        for key in self.queue_timers.pop_due(self.now_ms, len(self.queue_timers)):
            if key in self.live:
                self._visit(self.live[key])
        ahead_ms = self.partition.time.now() - now_ms
        if abs(ahead_ms - self._delays_by_ms) >= DRIFT_MS:
            with suppress(Refused):  # the next tick or the next coordinator tries again
                self._rewrite_delays()
                self._delays_by_ms = ahead_ms
        if now_ms - self._orphans_ms >= ORPHANS_EVERY_MS:
            self._orphans_ms = now_ms
            with suppress(Refused):  # the next search tries again
                self._drop_orphans()

    def close(self) -> None:
        """Refer all waiting consumers to the next coordinator, because leadership is lost."""
        self.state_machine.on_transaction_ended = None
        for live in self.live.values():
            live.refuse_all(self.partition.not_leader())
        self.live.clear()
        for manager in self.managers.values():
            manager.close(self.partition.not_leader())

    # ---- internals

    def _visit(self, live: LiveSubscription) -> None:
        """Handle what is due in one subscription, and schedule the next visit."""
        key = live.state.key
        try:
            live.tick()
        except Refused:
            self.discard(key)
            return
        if not live.consumers and not live.state.unsettled:
            self.discard(key)
            return
        if self.is_orphan(live.state):
            live.end_polls()
        self.long_delays.note(live)
        if (due_ms := live.due_ms) < math.inf:
            self.queue_timers.schedule(key, int(due_ms))

    def _drop_orphans(self) -> None:
        """Delete the subscriptions whose topics were deleted before the last search."""
        orphans = list(filter(self.is_orphan, self.state_machine.table.subscriptions.values()))
        before = self._orphans
        self._orphans = {orphan.token for orphan in orphans}
        for state in orphans:
            live = self.find(state.key) if state.token in before else None
            if live is not None and live.state.token == state.token:
                self._drop(live)
                logger.info(
                    "Subscription %s is deleted with its topic: %d unsettled, %d parked.",
                    state.key,
                    state.unsettled + state.spilled,
                    state.parked,
                )

    def _transaction_ended(
        self, key: Key, producer: ProducerId, epoch: int, committed: bool
    ) -> None:
        """Handle the marker of a transaction with dead letters.

        The state machine calls this while it applies the marker, so nothing may be appended here.
        """
        live = self.live.get(key)
        transaction = None if live is None else live.state.transactions.get(producer)
        if live is None or transaction is None or transaction.epoch > epoch:
            return
        for (log, offset), count in transaction.letters.items():
            delivery = None if count == REPLAYED else live.state.of(log).open.get(offset)
            if delivery is None or delivery.count != count:
                continue  # settled or delivered again since it was added to the transaction
            if committed and transaction.epoch == epoch:
                live.dispatcher.dead_letter_written(log, offset)
            else:
                live.dispatcher.dead_letter_failed(log, offset, self.now_ms)
        live.state.end_transaction(producer, epoch, committed=committed)
        self.wake(key)

    def shorten_delays(self, ms: int) -> None:
        """Let retries and workflows be due, and rate limits end, so much earlier, for a test."""
        for live in self.live.values():
            live.dispatcher.shorten_delays(ms)
        self.timer_clock.skipped_ms += ms
        self.wake_all()
        self._rewrite_delays()
        states = (
            *self.state_machine.table.subscriptions.values(),
            *(active.state for active in self.live.values()),
        )
        # A subscription's `starts` count the recent starts of handlers, for its rate limits.
        for recent in (recent for state in states for recent in state.starts):
            for _ in range(len(recent)):
                starts = recent.popleft()
                recent.append(starts._replace(at_ms=starts.at_ms - ms))

    def _rewrite_delays(self) -> None:
        """Write all delays again after the log's clock has drifted from ours.

        While we lead, delays end by our own clock. The next coordinator uses the log's clock, and
        could otherwise be wrong by hours.
        """
        for key, state in list(self.state_machine.table.subscriptions.items()):
            if state.is_any_delayed and not self.is_orphan(state):
                live = self.known(key)
                delays = live.dispatcher.delays(self.now_ms, self.partition.time.now())
                live.record(delays)

    def known(self, key: Key, token: str | None = None) -> LiveSubscription:
        """Return a subscription. Raises `TopicNotFound`, and `SubscriptionNotFound`, also for an
        outdated token."""
        live = self.find(key)
        if live is None:
            raise _not_found(key)
        if token is not None and token != live.state.token:
            raise _begun_anew(key)
        if self.is_orphan(live.state):
            raise _topic_deleted(key)
        return live


def pairs(starts: Iterable[messages.StartOffset]) -> tuple[tuple[LogId, int], ...]:
    """Return offsets in logs as commands hold them."""
    return tuple((start.log, start.offset) for start in starts)


def _opened(state: Subscription, past: tuple[messages.Period, ...] = ()) -> messages.OpenReply:
    rules = cast("messages.QueueSettings", state.rules.stored)  # readers add the defaults
    return messages.OpenReply(
        token=state.token,
        rules=rules,
        periods=past,
        definition=state.definition,
        former_dead_letters=state.former_dead_letters,
    ).without_defaults()


def _resumed(
    live: LiveSubscription, left: MarkLettersResolved | None
) -> list[InheritFromQueue | Settle]:
    """Return the commands by which a new queue goes on where a deleted one has stopped."""
    key = live.state.key
    if live.manager is not None and (table := live.manager.table).finished:
        return [InheritFromQueue(key, table.handler, "", continues=True)]
    done = tuple(run for run in periods.finished_in(left) if run.log in live.state.progress)
    return [Settle(key, done=done)] if done else []


def _restored_progress(
    request: subscription_admin.ResetSubscription,
) -> list[RecordDelivery | Settle]:
    """Leave out the rows that are before their log's start, or in a log without one."""
    key = key_of(request)
    starts = dict(pairs(request.starts))
    failed = {
        (row.log, row.offset): row.reason
        for row in request.parked
        if row.log in starts and row.offset >= starts[row.log]
    }
    runs = tuple(DeliveredRange(log, offset, offset + 1) for log, offset in failed)
    parked = tuple(
        Park(*position, reason[:SUBSCRIPTION_REASON_CHARS_MAX])
        for position, reason in failed.items()
    )
    done = tuple(
        OffsetRun(*run)
        for run in request.finished
        if run.log in starts and starts[run.log] <= run.first < run.end
    )
    commands: list[RecordDelivery | Settle] = []
    if parked:
        commands += [RecordDelivery(key, runs), Settle(key, parked=parked)]
    return [*commands, Settle(key, done=done)] if done else commands


def _not_found(key: Key) -> SubscriptionNotFound:
    return SubscriptionNotFound(
        f"Topic {key.topic!r} has no subscription {key.name!r}.",
        topic=key.topic,
        subscription=key.name,
    )


def _begun_anew(key: Key) -> SubscriptionNotFound:
    return SubscriptionNotFound(
        f"Subscription {key} was reset, or deleted and created again, after this consumer had"
        " opened it. Open it again.",
        topic=key.topic,
        subscription=key.name,
    )


def _topic_deleted(key: Key) -> TopicNotFound:
    return TopicNotFound(
        f"Topic {key.topic!r} was deleted, and with it the subscription {key.name!r} and all"
        " messages that it had not settled. Once it has been created again, subscribe again.",
        topic=key.topic,
        subscription=key.name,
    )


def _in_use(live: LiveSubscription) -> SubscriptionInUse:
    key = live.state.key
    count = len(live.consumers)
    return SubscriptionInUse(
        f"Subscription {key} has {count} consumers, which hold messages or wait for some. Stop them"
        " first; one that was killed is forgotten within a second, or ten at most.",
        topic=key.topic,
        subscription=key.name,
        consumers=count,
    )


def _other_rules(state: Subscription, wanted: Rules) -> ConfigError:
    names = [n for n in Rules._fields if getattr(state.rules, n) != getattr(wanted, n)]
    shown = ", ".join(
        f"{n} is another topic than {wanted.dead_letter!r}"  # the caller may not see that one
        if n == "dead_letter" and state.rules.dead_letter
        else f"{n} is {getattr(state.rules, n)!r} and not {getattr(wanted, n)!r}"
        for n in names
    )
    return ConfigError(
        f"Subscription {state.key} exists with other options: {shown}. Open it without a config to"
        " take it as it is, or change it with `update`.",
        key=names[0],
    )
