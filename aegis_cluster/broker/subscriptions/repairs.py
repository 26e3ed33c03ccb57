"""An operator's purges, resets, retries ("revivals") and dismissals of a queue's messages.

Each writes the queue's commands, and what the state machine of its tasks decides, in one frame.

The rule it protects: no message is removed or revived without that machine.

A settled message is not delivered again. A task's record is its stored state, and a `Lookup` holds
the records that were read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.subscriptions import purging
from aegis_cluster.broker.subscriptions.commands import (
    ClearSpillSets,
    OffsetRun,
    RedeliverDeadLetters,
    Reopened,
    Replay,
    Settle,
    key_of,
)
from aegis_cluster.broker.subscriptions.replaying import replay_letters
from aegis_cluster.broker.subscriptions.tasks.sweep import sweep
from aegis_cluster.errors import NotReady, Refused
from aegis_cluster.ids import LogId, ProducerId
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages import subscription_admin
from aegis_cluster.wire.messages.subscription_admin import FreshLetters, Replayed
from aegis_cluster.wire.messages.tasks import Resolved, State, key_at, key_named

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.commands import SubscriptionCommand
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.live import LiveSubscription
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.store import RowStore
    from aegis_cluster.security.acl.authorizer import Authorizer
    from aegis_cluster.wire.messages.subscriptions import SubscriptionRequest
    from aegis_cluster.wire.messages.tasks import Position, Republished, ResolveTask

    Step = Callable[[LiveSubscription, Lookup | None], None]

PARKED_AT_ONCE = 2_000
"""The parked tasks whose records are looked up together."""
ERRORS_BYTES: Final = 5 * 2**20
"""The errors of tasks that one lookup reads, so that they stay in their histories."""


class FailedMessageRequests:
    """Handles these requests for the coordinators of one shard."""

    def __init__(self, store: RowStore, authorizer: Authorizer) -> None:
        self._store = store
        self._authorizer = authorizer

    def _queue_to_change(
        self,
        coordinator: SubscriptionCoordinator,
        exchange: Exchange,
        request: SubscriptionRequest[Any],
    ) -> LiveSubscription:
        """Return the queue. To change many tasks takes the permission for changing one."""
        live = coordinator.known(key_of(request))
        if live.manager is not None:
            need = Permission(Operation.WRITE, Kind.TOPIC, request.topic)
            self._authorizer.require(exchange.client.caller, request.api.name, need)
        return live

    def purge(
        self,
        coordinator: SubscriptionCoordinator,
        exchange: Exchange,
        request: subscription_admin.PurgeSubscription,
    ) -> None:
        """Settle the waiting messages below the request's offsets. Replies `Replayed`."""
        live = self._queue_to_change(coordinator, exchange, request)
        ends = {end.log: end.offset for end in request.ends}
        if not ends.keys() <= live.logs.keys():
            raise NotReady(f"This node does not know all partitions of {request.topic} (yet).")
        workflows = None if live.manager is None else live.manager.table.workflows
        runs = purging.waiting_runs(live.state, live.dispatcher, ends, workflows)
        starts = {start.log: start.offset for start in request.starts}
        cancelled = {} if live.manager is None else live.manager.table.cancelled
        count = purging.count_waiting(runs, starts, cancelled)
        commands: list[SubscriptionCommand] = [Settle(live.state.key, done=tuple(runs))]
        if spilled := sum(progress.spill_set.messages for progress in live.state.progress.values()):
            count += spilled
            commands.append(ClearSpillSets(live.state.key, f"{live.state.token}/{live.log_ms}"))
        if live.manager is None:
            live.append(commands)
        else:
            machine = live.manager.machine(live.deliveries)
            prefetched = purging.prefetched_tasks(live.state, live.dispatcher, ends, live.now_ms)
            count += machine.purge(runs, prefetched)
            live.coordinator.apply_effects(live.manager, machine.effects, commands)
        coordinator.restart_dispatch(live)
        for log, end in ends.items():
            live.dispatcher.scan.skip_reports(log, end)
        live.answer(exchange, Replayed(count=count))
        live.serve()
        self._notify_watchers(live)

    def reset(
        self,
        coordinator: SubscriptionCoordinator,
        exchange: Exchange,
        request: subscription_admin.ResetSubscription,
    ) -> None:
        self._queue_to_change(coordinator, exchange, request)
        coordinator.reset(exchange, request)
        self._notify_watchers(coordinator.known(key_of(request)))

    def _notify_watchers(self, live: LiveSubscription) -> None:
        if live.manager is not None:
            with suppress(Refused):  # the next periodic checks find the same
                sweep(self._store, live.coordinator, live.manager, is_thorough=True)

    # ---- failed messages

    def resolve_parked(
        self,
        coordinator: SubscriptionCoordinator,
        exchange: Exchange,
        request: subscription_admin.ReplayParked | subscription_admin.DismissParked,
    ) -> None:
        """Deliver parked messages again, or drop them. Replies `Replayed`."""
        live = self._queue_to_change(coordinator, exchange, request)
        dismisses = isinstance(request, subscription_admin.DismissParked)
        if request.messages is None:
            left = [(log, offset) for log, offset, _ in live.state.parked_after(LogId(0), -1)]
        else:
            left = sorted({(message.log, message.offset) for message in request.messages})
        count = 0

        def begin(live: LiveSubscription) -> None:
            chosen = left[: len(left) if live.manager is None else PARKED_AT_ONCE]
            del left[: len(chosen)]
            self._with_records(exchange, live, chosen, lambda *found: finish(chosen, *found))

        def finish(chosen: list[Position], live: LiveSubscription, lookup: Lookup | None) -> None:
            nonlocal count
            parked = [position for position in chosen if _is_parked(live, position)]
            # A renamed queue may have resolved some, before this one has got its tasks back.
            resolved = {at for at in parked if _is_resolved(lookup, at)}
            parked = [position for position in parked if position not in resolved]
            count += len(parked)
            _resolve_parked(live, lookup, sorted(resolved), dismisses=True)
            _resolve_parked(live, lookup, parked, dismisses=dismisses)
            if left:
                begin(live)
            else:
                live.answer(exchange, Replayed(count=count))
            live.serve()

        begin(live)

    def resolve_letters(
        self,
        coordinator: SubscriptionCoordinator,
        exchange: Exchange,
        request: subscription_admin.ReplayLetters | subscription_admin.DismissLetters,
    ) -> None:
        """Deliver the messages of dead letters again, or drop them. Replies `FreshLetters`."""
        key = key_of(request)
        dismisses = isinstance(request, subscription_admin.DismissLetters)
        is_release = isinstance(request, subscription_admin.DismissLetters) and request.is_release
        if request.number and not is_release:
            live = self._queue_to_change(coordinator, exchange, request)
        else:
            live = coordinator.known(key)
        originals = {
            letter.offset: (start.log, start.offset)
            for letter in request.letters
            if (start := letter.original or letter.task) is not None
            if request.number or _was_resolved_directly(live, (start.log, start.offset))
        }

        def decide(live: LiveSubscription, lookup: Lookup | None) -> None:
            if isinstance(request, subscription_admin.ReplayLetters) and request.republishes:
                producer = ProducerId(request.producer)
                if not coordinator.accepts(
                    exchange, producer, request.epoch, f"subscription {key}"
                ):
                    return
            obsolete = {
                letter.offset
                for letter in request.letters
                if letter.offset in originals
                and _is_obsolete(live, lookup, originals[letter.offset], letter.deliveries)
            }
            offsets, commands, reopened = replay_letters(live, request, obsolete)
            if commands and dismisses:
                fresh = (letter.original for letter in request.letters if letter.offset in offsets)
                failed = [(start.log, start.offset) for start in fresh if start is not None]
                _dismiss(live, lookup, [at for at in failed if _is_settled(live, at)], commands)
            elif commands:
                _revive(live, lookup, [message[:2] for message in reopened], commands)
            live.answer(exchange, FreshLetters(offsets=tuple(offsets)), is_proposer=bool(commands))
            live.serve()

        self._with_records(exchange, live, originals.values(), decide)

    def resolve_task(
        self, exchange: Exchange, live: LiveSubscription, request: ResolveTask
    ) -> None:
        """Retry or dismiss one failed task. Replies `Resolved`."""
        position = (request.position.log, request.position.offset)

        def decide(live: LiveSubscription, lookup: Lookup | None) -> None:
            if live.manager is None or lookup is None:
                raise NotReady("The states of the tasks have moved.")
            status = live.manager.machine(live.deliveries, lookup).status(key_at(*position))
            noted = [Settle(live.state.key, request.session, 1)] if request.session else []
            if status.state is not State.FAILED or status.attempts != request.attempts:
                live.answer(
                    exchange,
                    Resolved(has_letter=False, is_done=request.session in live.state.settled),
                )
                return
            has_letter = _is_settled(live, position) and not request.lacks_letter
            if _is_parked(live, position):
                _resolve_parked(live, lookup, [position], noted, dismisses=request.dismisses)
            elif not has_letter:
                _resolve_without_letter(live, lookup, position, request, noted)
            live.answer(exchange, Resolved(has_letter=has_letter, is_done=not has_letter))
            live.serve()

        self._with_records(exchange, live, [position], decide)

    def place_task(self, exchange: Exchange, live: LiveSubscription, new: Republished) -> None:
        """Lead a task's name to its new message. Replies `Resolved`."""

        def decide(live: LiveSubscription, lookup: Lookup | None) -> None:
            if live.manager is None or lookup is None:
                raise NotReady("The states of the tasks have moved.")
            machine = live.manager.machine(live.deliveries, lookup)
            machine.place((new.position.log, new.position.offset), new.name)
            live.coordinator.apply_effects(live.manager, machine.effects)
            live.answer(exchange, Resolved(has_letter=False))

        self._with_records(exchange, live, [new.name], decide)

    def _with_records(
        self,
        exchange: Exchange,
        live: LiveSubscription,
        tasks: Iterable[Position | str],
        then: Step,
    ) -> None:
        """Call `then` with the records at these positions or names, if the queue has tasks."""
        manager = live.manager
        keys = [
            key_named(task) if isinstance(task, str) else key_at(*task)
            for task in dict.fromkeys(tasks)
        ]
        if manager is None or not keys:
            then(live, None)
            return

        def found(lookup: Lookup) -> None:
            current = live.coordinator.queue_of(manager)
            if current is None or current.state.token != live.state.token:
                raise NotReady(f"Subscription {manager.key} was reset or deleted meanwhile.")
            then(current, lookup)

        self._store.find(live.coordinator, manager, keys, ERRORS_BYTES, found, exchange.refuse)


def _is_parked(live: LiveSubscription, position: Position) -> bool:
    progress = live.state.progress.get(position[0])
    return progress is not None and position[1] in progress.parked


def _is_settled(live: LiveSubscription, position: Position) -> bool:
    progress = live.state.progress.get(position[0])
    return bool(progress and progress.is_settled(position[1])) and not _is_parked(live, position)


def _is_resolved(lookup: Lookup | None, position: Position) -> bool:
    """Whether a task is known to have succeeded, or to be dismissed, since its failure."""
    records = lookup and lookup.records_of(key_at(*position))
    outcome = records.outcome if records else None
    return outcome is not None and outcome.state in (State.SUCCEEDED, State.CANCELLED)


def _was_resolved_directly(live: LiveSubscription, position: Position) -> bool:
    return position[1] in live.state.taken_back.get(position[0], ())


def _is_obsolete(
    live: LiveSubscription, lookup: Lookup | None, position: Position, deliveries: int
) -> bool:
    """Whether a dead letter is about a failure that its task no longer has."""
    if not _was_resolved_directly(live, position):
        return _is_resolved(lookup, position)
    if live.manager is None:
        return True
    status = live.manager.machine(live.deliveries, lookup).status(key_at(*position))
    return (status.state, status.attempts) != (State.FAILED, deliveries)


def _resolve_parked(
    live: LiveSubscription,
    lookup: Lookup | None,
    parked: Sequence[Position],
    noted: Sequence[Settle] = (),
    *,
    dismisses: bool,
) -> None:
    if not parked:
        return
    key = live.state.key
    replay = Replay(key, live.log_ms, tuple(parked))
    if dismisses:
        done = tuple(OffsetRun(log, offset, offset + 1) for log, offset in parked)
        _dismiss(live, lookup, parked, [replay, Settle(key, done=done), *noted])
        for position in parked:
            live.dispatcher.dismissed(*position)
    else:
        _revive(live, lookup, parked, [replay, *noted])


def _resolve_without_letter(
    live: LiveSubscription,
    lookup: Lookup,
    position: Position,
    request: ResolveTask,
    noted: Sequence[Settle],
) -> None:
    """Resolve a task whose dead letter is not written yet, or becomes obsolete."""
    key = live.state.key
    log, offset = position
    if live.dispatcher.locks.get(log, offset) or live.state.transaction_of(log, offset):
        raise NotReady("The dead letter of the task is being written.")
    run = OffsetRun(log, offset, offset + 1)
    commands: list[SubscriptionCommand] = [Settle(key, done=(run,)), *noted]
    if live.state.dead_letter_topics:
        commands.append(RedeliverDeadLetters(key, live.log_ms, (run,), ()))
    label = live.label_of(request.key_hash, request.digest, request.options)
    if live.dispatcher.needs_dead_letter(log, offset):
        label = live.state.of(log).open[offset].key
        if request.dismisses and live.manager is not None:  # before the dispatcher has changed
            live.manager.machine(live.deliveries).check_capacity()
        live.dispatcher.dead_letter_written(log, offset)
    if request.dismisses:
        _dismiss(live, lookup, [position], commands)
    else:
        count = max(1, request.attempts) + live.dispatcher.uncounted(log, offset)
        reopened = Reopened(log, offset, count, label)
        _revive(
            live,
            lookup,
            [position],
            [*commands, RedeliverDeadLetters(key, live.log_ms, (), (reopened,))],
        )


def _revive(
    live: LiveSubscription,
    lookup: Lookup | None,
    positions: Sequence[Position],
    commands: Sequence[SubscriptionCommand],
) -> None:
    """Append commands that open these messages again."""
    if live.manager is None:
        live.append(commands)
    else:
        machine = live.manager.machine(live.deliveries, lookup)
        for position in positions:
            machine.revive(position)
        live.manager.review_workflows(key_at(*position) for position in positions)
        live.coordinator.apply_effects(live.manager, machine.effects, commands)
    for position in positions:
        live.dispatcher.replayed(*position)


def _dismiss(
    live: LiveSubscription,
    lookup: Lookup | None,
    positions: Sequence[Position],
    commands: Sequence[SubscriptionCommand],
) -> None:
    """Append commands that drop these failed messages."""
    if live.manager is None:
        live.append(commands)
    else:
        machine = live.manager.machine(live.deliveries, lookup)
        machine.dismiss(positions)
        live.coordinator.apply_effects(live.manager, machine.effects, commands)
