"""Moves messages with long delays out of a subscription's memory, and back when they are due.

The idea: such a message is *spilled*. Only its offset and its counts
wait, as a delayed message (`broker.delayed`) whose topic is this log. When that arrives, the
message is open (deliverable) again, so no other reader of its topic notices anything.

    open ──Spill, AddToOutbox──▶ outbox ──batch──▶ `__later+` ──batch──▶ ReopenSpilled ──▶ open

Retention has to spare the message, so its queue *tracks* the spilled offsets, as ranges. The name
of the spill set (see `Group`) ends with `TRACKED`. Older releases also spilled messages untracked.

The rule it protects: each step is one frame or one forwarded batch, so a message returns exactly
once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import (
    CODEC,
    TRACKED,
    AddToOutbox,
    OutboxBatchDelivered,
    ReopenSpilled,
    Spill,
    SpilledMessage,
)
from aegis_cluster.errors import Throttled
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.live import LiveSubscription, LiveSubscriptions
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.wire.batch import Row

LONG_MS = 10_000
"""Shorter delays stay in memory."""
AT_ONCE: Final = 10_000
STEP_MS: Final = 200
"""Delays are rounded up to this, so that the messages of one moment wait as one."""
RETURNED_AT_ONCE = 1_000
OUTBOX_BATCHES_MAX: Final = 4
AGAIN_MS: Final = 1_000
RETURNS_PER_MS: Final = (5, 50)
"""How fast messages that are due try to return to a subscription that has no capacity for them,
without consumers and with some."""

Group = tuple[int, "Key", LogId, str]
"""A delay, and the subscription, log and spill set of its messages. The set's name changes with a
reset or a purge, so that older messages do not return."""


class LongDelays:
    """Spills the messages of one coordinator, and takes them back."""

    def __init__(self, coordinator: LiveSubscriptions) -> None:
        self._coordinator = coordinator
        self._post_index = NO_INDEX
        """The newest frame with an `AddToOutbox`."""
        self._with_many: dict[Key, None] = {}
        """The subscriptions that had many delayed messages at their last tick."""

    def note(self, live: LiveSubscription) -> None:
        """Remember a subscription that may have messages to spill."""
        if live.dispatcher.has_many_delayed:
            self._with_many[live.state.key] = None

    def overloaded(self) -> list[LiveSubscription]:
        """Return the subscriptions that have messages to spill."""
        if not self._with_many:
            return []
        lives = filter(None, map(self._coordinator.live.get, self._with_many))
        many = [live for live in lives if live.dispatcher.has_many_delayed]
        self._with_many = {live.state.key: None for live in many}
        return [live for live in many if live.dispatcher.has_delay_over(LONG_MS, live.now_ms)]

    @property
    def _may_post(self) -> bool:
        is_applied = self._post_index <= self._coordinator.partition.applied
        return is_applied and len(self._coordinator.state_machine.table.outbox) < OUTBOX_BATCHES_MAX

    def spill(self) -> None:
        """Spill some messages of the subscription that has most delayed. Raises `Refused`."""
        if self._may_post and (overloaded := self.overloaded()):
            live = max(overloaded, key=lambda live: live.dispatcher.delayed)
            delayed = live.dispatcher.take_delayed(LONG_MS, AT_ONCE, live.now_ms)
            live.append(spill(live.state, delayed))
            self._post_index = live.index
            self._coordinator.wake(live.state.key)
            live.serve()

    def posted(self, index: int, then: Callable[[], None]) -> None:
        """Remove a batch from the outbox, and call `then` after the commit. Raises `Refused`."""
        appended = self._coordinator.write([OutboxBatchDelivered(index)])
        self._coordinator.partition.on_commit(appended.index, then, lambda _: None)

    def take_returns(self, returns: Sequence[ReopenSpilled], annotation: bytes) -> LogIndex:
        """Append spilled messages that are due, in one frame with this annotation (metadata). Those
        that would take too much memory wait again, and so hold up no other subscription. Raises
        `Refused`."""
        lives = {command.key: self._coordinator.find(command.key) for command in returns}
        applied = self._coordinator.partition.applied
        waits = {
            key: wait_ms(live.state, applied, has_consumers=bool(live.consumers))
            for key, live in lives.items()
            if live is not None and not live.dispatcher.takes_returns
        }
        if waits and not self._may_post:
            raise Throttled("The outbox of the subscriptions is full.")
        taken = [command for command in returns if command.key not in waits]
        waiting = [(waits[command.key], command) for command in returns if command.key in waits]
        posts = [put_off(waiting)] if waiting else []
        appended = self._coordinator.write([*taken, *posts], annotation=annotation)
        if posts:
            self._post_index = appended.index
        for command in taken:
            live = lives[command.key]
            if live is not None and command.log in live.state.progress:
                opened = live.state.of(command.log).returning(command)
                live.index = appended.index
                live.state.apply(command, appended.time_ms)
                for message in opened:
                    live.dispatcher.replayed(command.log, message.offset)
        return appended.index


def spill(
    state: Subscription, delayed: Iterable[tuple[int, LogId, int]]
) -> list[Spill | AddToOutbox]:
    """Return the commands for these messages, each with its remaining delay, log and offset."""
    groups: defaultdict[Group, list[SpilledMessage]] = defaultdict(list)
    offsets: defaultdict[LogId, list[int]] = defaultdict(list)
    for delay_ms, log, offset in sorted(delayed):
        progress = state.of(log)
        count, not_counted, _, key = progress.open[offset]
        spill_set = (progress.spill_set.name or state.token) + TRACKED
        message = SpilledMessage(offset, count, not_counted, key, progress.is_replayed(offset))
        groups[-(-delay_ms // STEP_MS) * STEP_MS, state.key, log, spill_set].append(message)
        offsets[log].append(offset)
    spills = [
        Spill(state.key, log, tuple(sorted(of_log)), is_tracked=True)
        for log, of_log in offsets.items()
    ]
    return [*spills, _post(groups)]


def wait_ms(state: Subscription, number: int, *, has_consumers: bool) -> int:
    """Return for how long messages wait again. Each number gives another time, so that they come
    as a steady stream, and a consumer that has freed capacity does not wait for the next wave."""
    return AGAIN_MS + number * 7_919 % (1 + state.spilled // RETURNS_PER_MS[has_consumers])


def put_off(returns: Iterable[tuple[int, ReopenSpilled]]) -> AddToOutbox:
    """Return the command that has these messages wait again, each for its delay."""
    groups: defaultdict[Group, list[SpilledMessage]] = defaultdict(list)
    for delay_ms, command in returns:
        groups[delay_ms, command.key, command.log, command.spill_set] += command.messages
    return _post(groups)


def _post(groups: dict[Group, list[SpilledMessage]]) -> AddToOutbox:
    rows: list[Row] = []
    for (delay_ms, key, log, spill_set), messages in groups.items():
        for start in range(0, len(messages), RETURNED_AT_ONCE):
            command = ReopenSpilled(
                key, log, spill_set, tuple(messages[start : start + RETURNED_AT_ONCE])
            )
            schedule = Schedule(LogId(0), delay_ms, None, 0, None, CODEC.encode(command), [])
            rows.append((0, None, SCHEDULE.encode(schedule), []))
    return AddToOutbox(encode_batch(rows))
