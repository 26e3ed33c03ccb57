"""Handles requests about persistent subscriptions, from consumers and from operators."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import partial
from heapq import nsmallest
from itertools import filterfalse, islice
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.quantities import Rate
from aegis_cluster.broker.command_log import Coordinators
from aegis_cluster.broker.subscriptions import periods
from aegis_cluster.broker.subscriptions.commands import STRATEGIES, Create, Rules, key_of
from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator, pairs
from aegis_cluster.broker.subscriptions.holds import holds_of
from aegis_cluster.broker.subscriptions.losses import losses_below
from aegis_cluster.broker.subscriptions.offers import answer_poll
from aegis_cluster.broker.subscriptions.progress import LogProgress
from aegis_cluster.broker.subscriptions.repairs import FailedMessageRequests
from aegis_cluster.broker.subscriptions.tasks.store import RowStore
from aegis_cluster.broker.subscriptions.workflows.table import Workflows
from aegis_cluster.errors import NotReady, PeerViolation, SubscriptionNotFound
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC, LogId
from aegis_cluster.limits import (
    MIB,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    SUBSCRIPTION_REMEMBERED_RUNS_MAX,
    SUBSCRIPTION_REPORT_OFFSETS_MAX,
    TASK_VALUE_BYTES_MAX,
)
from aegis_cluster.wire.messages import subscription_admin
from aegis_cluster.wire.messages import subscriptions as messages
from aegis_cluster.wire.messages.tasks import RESULTS, key_named, read_part
from aegis_cluster.wire.task_header import DELIVERIES_MAX, OPTIONS_SHIFT

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.live import LiveSubscription
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.wire.descriptions import TopicInfo

KEY_BYTES: Final = 4
REASONS_LISTED: Final = 10
LOGS_KEPT_MS: Final = 60_000


class SubscriptionRequests(Coordinators[SubscriptionCoordinator]):
    """Handles the subscription requests of one shard."""

    def __init__(self, env: Environment) -> None:
        super().__init__(env, SUBSCRIPTIONS_TOPIC)
        self._logs: dict[str, tuple[TopicInfo, dict[LogId, int]]] = {}
        """The results of `_logs_of`, which each report and tick asks for."""
        self.store = RowStore(env)
        self.repairs = FailedMessageRequests(self.store, env.authorizer)
        env.registry.register(
            jobs=[(LOGS_KEPT_MS, self._logs.clear)],
            on_metadata=self._topics_changed,
            handlers={
                messages.OpenSubscription: self._open,
                messages.PollSubscription: self._poll,
                messages.ReportMessages: self._report,
                messages.SettleMessages: self._settle,
                messages.SettleDeadLetters: lambda to, r: self._live(r).settle_on_commit(to, r),
                messages.LeaveSubscription: lambda to, r: self._live(r).leave(to, r),
                subscription_admin.DescribeSubscription: self.read_handler(self._describe),
                subscription_admin.ListSubscriptions: self.read_handler(_list),
                subscription_admin.ListParked: self.read_handler(self._parked),
                subscription_admin.ReplayParked: self.delegating_handler(
                    self.repairs.resolve_parked
                ),
                subscription_admin.DismissParked: self.delegating_handler(
                    self.repairs.resolve_parked
                ),
                subscription_admin.ReplayLetters: self.delegating_handler(
                    self.repairs.resolve_letters
                ),
                subscription_admin.DismissLetters: self.delegating_handler(
                    self.repairs.resolve_letters
                ),
                subscription_admin.PurgeSubscription: self.delegating_handler(self.repairs.purge),
                subscription_admin.ResetSubscription: self._reset,
                subscription_admin.DeleteSubscription: self.delegating_handler(
                    SubscriptionCoordinator.drop
                ),
            },
            peer_handlers={subscription_admin.AskRetentionHolds: self.read_handler(_holds)},
        )

    def make(self, partition: Partition, clients_are_gone: bool) -> SubscriptionCoordinator:
        return SubscriptionCoordinator(
            partition,
            logs_of=self._logs_of,
            now_ms=self._env.now_ms,
            consumers_are_dead=clients_are_gone,
            is_deleted=self._is_deleted,
            topic_of=self._env.topic_of,
            release=lambda: self._env.metadata.release,
        )

    def _topics_changed(self) -> None:
        for coordinator in self:
            coordinator.wake_all()

    def _is_deleted(self, log: LogId) -> bool:
        """Whether a log is deleted. Numbers of logs only rise, so old metadata knows which ones it
        cannot judge."""
        table = self._env.metadata
        return log < table.next_log_id and table.partition_of(log) is None

    def _logs_of(self, topic: str) -> dict[LogId, int]:
        """Return the logs of a topic with their partition numbers, as this shard knows them."""
        info = self._env.metadata.topics.get(topic)
        if info is None:
            return {}
        known = self._logs.get(topic)
        if known is None or known[0] is not info:
            known = self._logs[topic] = info, {p.log_id: p.partition for p in info.partitions}
        return known[1]

    # ---- requests

    def _live(self, request: messages.ConsumerRequest[Any]) -> LiveSubscription:
        return self.of(request).known(key_of(request), request.token)

    def _open(self, exchange: Exchange, request: messages.OpenSubscription) -> None:
        coordinator = self.of(request)
        key = key_of(request)
        rules = None if request.rules is None else Rules(*request.rules)
        if rules is not None and rules.strategy not in STRATEGIES:
            raise PeerViolation(f"There is no strategy {rules.strategy[:40]!r}.")
        if request.rules is not None:
            self._check_limits(request.rules)
        definition = request.definition or ""
        # "look" needs an existing subscription, and "have" creates a missing one.
        match request.mode, rules:
            case "look", _:
                coordinator.open_existing(exchange, key)
            case "have", messages.StoredQueueSettings():
                command = Create(key, request.token, rules, pairs(request.starts))
                coordinator.create(
                    exchange,
                    command,
                    given=request.given,
                    definition=definition,
                    resumes=request.resumes is True,
                    finished=request.finished or (),
                    parked=request.parked or (),
                )
            case "update", messages.StoredQueueSettings():
                changes = {n: value for n, value in rules._asdict().items() if request.sets(n)}
                present = coordinator.known(key).state.rules
                coordinator.configure(exchange, key, present._replace(**changes), definition)
            case _:
                raise PeerViolation(f"Cannot {request.mode} a subscription without its options.")

    def _check_limits(self, rules: messages.QueueSettings) -> None:
        try:
            for rate in filter(None, (rules.rate_limit, rules.rate_limit_per_key)):
                Rate.of(rate)
        except ValueError as error:
            raise PeerViolation(f"A rate limit is malformed: {error}.") from error

    def _poll(self, exchange: Exchange, poll: messages.PollSubscription) -> None:
        if isinstance(poll.offers, tuple):
            for offer in poll.offers:
                _messages_in(offer)
            answer_poll(self._live(poll), exchange, poll, poll.offers)
        else:
            self._live(poll).poll(exchange, poll)

    def _reset(self, exchange: Exchange, request: subscription_admin.ResetSubscription) -> None:
        coordinator = self.of(request)
        logs = self._logs_of(request.topic)
        named = {run.log for run in request.finished} | {row.log for row in request.parked}
        if not named <= logs.keys():
            raise NotReady(f"This node does not know all partitions of {request.topic} (yet).")
        self.repairs.reset(coordinator, exchange, request)

    def _report(self, exchange: Exchange, request: messages.ReportMessages) -> None:
        count = _messages_in(request)
        keys = None if request.keys is None else _keys_from(request.keys, request.options, count)
        live = self._live(request)
        if live.manager is None or not request.names:
            live.report(exchange, request, keys)
            return
        if not all(request.first <= offset < request.end for offset, _ in request.names):
            raise PeerViolation("A report names a task that lies outside of it.")

        def report(lookup: Lookup) -> None:
            self._live(request).report(exchange, request, keys, lookup)

        names = list(dict.fromkeys(key_named(name) for _, name in request.names))
        self.store.find(live.coordinator, live.manager, names, 0, report, exchange.refuse)

    def _settle(self, exchange: Exchange, request: messages.SettleMessages) -> None:
        if any(mark.end < mark.first for mark in request.marks):
            raise PeerViolation("A run of messages ends before it begins.")
        count = sum(mark.end - mark.first for mark in request.marks)
        if count > SUBSCRIPTION_IN_FLIGHT_MAX:
            raise PeerViolation("A request settles too many messages.", have=count)
        if sum(map(len, exchange.parts)) > TASK_VALUE_BYTES_MAX + MIB // 2:
            raise PeerViolation("A request has too many bytes of results.")
        results = read_part(RESULTS, b"".join(exchange.parts)) if exchange.parts else ()
        self._live(request).settle(exchange, request, results)

    # ---- queries

    def _describe(
        self, coordinator: SubscriptionCoordinator, request: subscription_admin.DescribeSubscription
    ) -> subscription_admin.SubscriptionState:
        state = coordinator.committed(key_of(request))
        live = coordinator.known(key_of(request))
        if request.of_group is True and not state.token.startswith(messages.GATEWAY_PREFIX):
            raise SubscriptionNotFound(f"Share group {request.name!r} has created no such queue.")
        known = live.dispatcher
        consumers = live.consumers.values()
        limits = live.limits(is_starved=any(c.exchange and c.poll.want for c in consumers))
        if live.consumers.is_full:
            limits.append("consumers")
        if live.tasks is not None:
            limits += live.tasks.limits()
        # Spilled messages wait for their retry on disk instead of in memory.
        delayed = known.delayed + state.spilled
        suspended = 0 if live.manager is None else live.manager.table.workflows.suspended
        return subscription_admin.SubscriptionState(
            token=state.token,
            rules=messages.QueueSettings(*state.rules),
            coordinator=self._env.context.me.node,
            progress=tuple(_progress(live, state, dict(request.log_starts))),
            consumers=tuple(_consumers(live)),
            counts=subscription_admin.Counts(
                known.ready,
                known.held,
                delayed,
                known.dead_letters,
                min(delayed, known.postponed() + suspended),
            ),
            skipped=live.state.skipped,
            limits=tuple(limits),
            running=tuple(_running(live, request.running)) if request.running else (),
            # The offsets of dead letters that have nothing left to replay.
            taken_back=sum(ranges.count for ranges in state.taken_back.values()),
            has_tasks=live.manager is not None,
            former_dead_letters=state.former_dead_letters,
            declined=tuple(known.declined().most_common(REASONS_LISTED)),
            functions=() if live.manager is None else live.manager.runs.counted(),
            finished=_finished(state) if request.with_finished is True else None,
        )

    def _parked(
        self, coordinator: SubscriptionCoordinator, request: subscription_admin.ListParked
    ) -> subscription_admin.ParkedMessages:
        key = key_of(request)
        if request.unwritten is True:
            return subscription_admin.ParkedMessages(
                messages=tuple(_unwritten(coordinator.known(key), request)), are_unwritten=True
            )
        state = coordinator.committed(key)
        logs = self._logs_of(key.topic)
        page = islice(state.parked_after(request.log, request.offset), request.count)
        manager = coordinator.managers.get(key)
        workflows = Workflows() if manager is None else manager.table.workflows
        rows = [
            subscription_admin.Parked(
                partition=logs.get(log, -1),
                log=log,
                offset=at,
                count=max(1, parked.count - workflows.uncounted((log, at))),
                reason=parked.reason,
                time_ms=parked.time_ms,
            )
            for log, at, parked in page
        ]
        return subscription_admin.ParkedMessages(messages=tuple(rows)).without_defaults()


def _progress(
    live: LiveSubscription, committed: Subscription, starts: dict[int, int]
) -> Iterator[subscription_admin.PartitionProgress]:
    for log, partition in live.logs.items():
        progress = committed.progress.get(log) or LogProgress()
        # To clients, a message whose retry waits on disk is one that is unsettled again.
        spilled = progress.spill_set.messages
        position = progress.settled_below
        ahead = progress.ahead.count + progress.position - position
        unsettled = len(progress.open) + spilled + progress.spilled.count
        replayed = progress.replayed + spilled + progress.spilled.count_in(0, progress.position)
        counts = unsettled, len(progress.parked), replayed
        losses = losses_below(
            live.state.of(log), starts.get(partition, 0), partial(live.is_held, log)
        )
        lowest = progress.lowest_needed
        backlog_from = None if live.tasks is None else live.tasks.workflows.backlog_from(log)
        yield subscription_admin.PartitionProgress(
            partition, position, ahead, *counts, *losses, lowest, backlog_from
        )


def _finished(state: Subscription) -> tuple[messages.Range, ...] | None:
    runs = state.settled_runs()
    is_unknown = any(progress.spill_set.messages for progress in state.progress.values())
    if is_unknown or len(runs) > SUBSCRIPTION_REMEMBERED_RUNS_MAX:
        return None
    return tuple(messages.Range(*run) for run in runs)


def _consumers(live: LiveSubscription) -> Iterator[subscription_admin.ConsumerState]:
    for name, consumer in sorted(live.consumers.items()):
        holds = live.dispatcher.locks.held_by(name)
        reading = live.readers.partitions_of(name)
        silent_ms = max(0, live.now_ms - consumer.heard_ms)
        yield subscription_admin.ConsumerState(
            name, consumer.poll.client, holds, reading, silent_ms
        )


def _running(live: LiveSubscription, count: int) -> Iterator[subscription_admin.RunningMessage]:
    for since_ms, log, offset, consumer in nsmallest(count, live.dispatcher.locks.running()):
        if (partition := live.logs.get(log)) is not None:
            deliveries = live.dispatcher.deliveries(log, offset)
            for_ms = live.now_ms - since_ms
            yield subscription_admin.RunningMessage(
                partition, offset, consumer, deliveries, max(0, for_ms)
            )


def _unwritten(
    live: LiveSubscription, request: subscription_admin.ListParked
) -> Iterator[subscription_admin.Parked]:
    later = (at for at in live.dispatcher.unwritten() if at > (request.log, request.offset))
    for log, offset in nsmallest(request.count, later):
        progress = live.state.of(log)
        (error, _) = live.dispatcher.failure_of(log, offset)
        yield subscription_admin.Parked(
            partition=live.logs.get(log, -1),
            log=log,
            offset=offset,
            count=live.dispatcher.deliveries(log, offset),
            reason=error,
            time_ms=progress.open[offset].at_ms or live.log_ms,
        )


def _list(
    coordinator: SubscriptionCoordinator, request: subscription_admin.ListSubscriptions
) -> subscription_admin.ListedSubscriptions:
    consumers = {key: len(live.consumers) for key, live in coordinator.live.items()}
    rows = [
        subscription_admin.ListedSubscription(
            topic=key.topic,
            name=key.name,
            consumers=consumers.get(key, 0),
            unsettled=state.unsettled + state.spilled,
            parked=state.parked,
        )
        for key, state in sorted(coordinator.state_machine.table.subscriptions.items())
        if not coordinator.is_orphan(state)
    ]
    queues = coordinator.state_machine.table.subscriptions
    unclaimed = tuple(
        subscription_admin.UnclaimedTasks(
            key.topic,
            tuple(
                messages.StartOffset(log, table.lowest_needed(log))
                for log in coordinator.logs_of(key.topic)
            ),
        )
        for key, table in _task_tables(coordinator).items()
        if key not in queues and table.awaits_queue
    )
    deleted = tuple(
        subscription_admin.DeletedQueue(
            *key,
            left.periods[-1].token,
            tuple(messages.Range(*run) for run in periods.finished_in(left)),
        )
        for key, left in coordinator.state_machine.table.left.items()
        if key.topic == request.deleted_of and left.periods
    )
    return subscription_admin.ListedSubscriptions(tuple(rows), unclaimed, deleted)


def _holds(
    coordinator: SubscriptionCoordinator, request: subscription_admin.AskRetentionHolds
) -> subscription_admin.RetentionHolds:
    table = coordinator.state_machine.table
    queues = filterfalse(coordinator.is_orphan, table.subscriptions.values())
    coordinator.full_logs.note(request.logs, coordinator.now_ms)
    return holds_of(queues, _task_tables(coordinator), request.logs)


def _task_tables(coordinator: SubscriptionCoordinator) -> dict[Key, TaskTable]:
    return {
        table.ownership.key: table
        for table in coordinator.state_machine.table.task_tables.values()
        if not coordinator.is_deleted(table.ownership.log)
    }


def _messages_in(report: messages.ReportMessages | messages.Offer) -> int:
    """Return the number of messages in a report. Raises `PeerViolation`."""
    position = report.first
    count = 0
    for first, end in report.runs:
        if not position <= first < end <= report.end:
            raise PeerViolation("The runs of a report overlap, or lie outside of it.")
        position = end
        count = count + end - first
    if count > SUBSCRIPTION_REPORT_OFFSETS_MAX:
        raise PeerViolation("A report has too many messages.", have=count)
    return count


def _keys_from(data: bytes, options: bytes, count: int) -> list[int | None]:
    """Return the hashes of keys, each packed with its task's options (a label) if there are any."""
    if len(data) != KEY_BYTES * count or len(options) not in (0, len(data)):
        raise PeerViolation("a report's keys are as many as its messages", have=len(data))
    hashes = struct.unpack(f"<{count}I", data)
    if options:
        upper = struct.unpack(f"<{count}I", options)
        if max(upper) >> 2 > DELIVERIES_MAX:
            raise PeerViolation("A report has options that no task can have.")
        hashes = tuple(
            [low | high << OPTIONS_SHIFT for low, high in zip(hashes, upper, strict=True)]
        )
    return [None if hashed == messages.NO_KEY else hashed for hashed in hashes]
