"""Works off the agenda of a topic's workflows: wakes those that are due, and reviews those that may
have ended.

An outcome puts its workflow on the agenda. A purge, a reset or a new coordinator has all of them
compared with the queue, and so does a slow sweep, for messages that vanish without a command.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.workflows import mail, suspending
from aegis_cluster.broker.subscriptions.workflows.machine import (
    Incomplete,
    WorkflowMachine,
    keys_for,
)
from aegis_cluster.errors import Refused
from aegis_cluster.limits import MIB, TASK_VALUE_BYTES_MAX, WORKFLOW_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.broker.delayed.outbox import OutboxSender
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.broker.subscriptions.tasks.store import RowStore
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow
    from aegis_cluster.errors import AegisError

CHECKED_AT_ONCE: Final = 2_000
SWEPT_AT_ONCE: Final = 100
REVIEWED_AT_ONCE: Final = 300
WOKEN_AT_ONCE: Final = 1_000
SHARED_BYTES: Final = 2 * MIB
"""The data that a lookup for several workflows reads."""
ALONE_BYTES: Final = WORKFLOW_BYTES_MAX + 2 * TASK_VALUE_BYTES_MAX + 8 * MIB
"""More than one workflow has, with its result, its message and its failed attempts."""


class WorkflowKeeper:
    """Looks after the workflows of one shard."""

    def __init__(self, env: Environment, store: RowStore, outbox_sender: OutboxSender) -> None:
        self._store = store
        self._mail = mail.MailSender(env, store, outbox_sender)

    def machine(
        self, coordinator: SubscriptionCoordinator, manager: TaskManager, lookup: Lookup
    ) -> WorkflowMachine:
        """Return a state machine for one decision. Raises `NotReady`."""
        tasks = manager.machine(coordinator.deliveries_of(manager), lookup)
        clock = manager.agenda.clock
        return WorkflowMachine(manager.table, tasks, lookup, clock, coordinator.is_deleted)

    def apply(
        self, coordinator: SubscriptionCoordinator, manager: TaskManager, machine: WorkflowMachine
    ) -> None:
        """Write a decision to the log, and begin the work that follows. Raises `Refused`."""
        effects = machine.effects
        coordinator.apply_effects(manager, effects)
        manager.agenda.to_review.update(dict.fromkeys(machine.unclear))
        if effects.dropped or effects.claims.entries:
            coordinator.serve_tasks(manager)
        if effects.mail or effects.schedules:
            self._mail.send_on_commit(coordinator, manager)
        with suppress(Refused):  # the next tick tries again
            self._wake(coordinator, manager)

    def visit(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Do what is due."""
        with suppress(Refused):  # the next tick tries again
            self._check(coordinator, manager)
            self._wake(coordinator, manager)
            self._review(coordinator, manager)
            self._mail.send(coordinator, manager)

    def sweep(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        agenda = manager.agenda
        for key in list(islice(agenda.unplaced, SWEPT_AT_ONCE)):
            del agenda.unplaced[key]
            agenda.to_review[key] = None
        if manager.key in coordinator.live:  # loading an idle queue would cost more than this
            agenda.rest_of_round = agenda.rest_of_round or list(manager.table.workflows.encoded)
            agenda.to_check += agenda.rest_of_round[-SWEPT_AT_ONCE:]
            del agenda.rest_of_round[-SWEPT_AT_ONCE:]

    def _check(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Find the workflows that need a timer or a review. Raises `Refused`."""
        agenda = manager.agenda
        if not agenda.to_check:
            return
        deliveries = coordinator.deliveries_of(manager)
        state = None if deliveries is None else deliveries.state
        tasks = manager.machine(deliveries)
        is_deleted = coordinator.is_deleted
        stale = []
        for key in agenda.to_check[-CHECKED_AT_ONCE:]:
            if (workflow := manager.table.workflows.get(key)) is None:
                continue
            if workflow.timer is not None:
                agenda.schedule(key, workflow.timer)
            is_outdated = (suspension := workflow.suspension) and (
                not suspending.is_suspended(state, workflow)
                or any(map(is_deleted, suspension.awaited.logs))
            )
            if is_outdated or suspending.is_left_behind(state, workflow):
                stale.append(workflow)
            has_ended = workflow.ending is not None
            if (
                tasks.is_unfinished(workflow.task_key) == has_ended
                or (has_ended and not workflow.parents and workflow.timer is None)
                or workflow.must_cancel
                or any(is_deleted(parent.address.log) for parent in workflow.parents)
            ):
                agenda.to_review[key] = None
        self._resume(coordinator, manager, stale)
        del agenda.to_check[-CHECKED_AT_ONCE:]

    def _wake(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Act on the timers that have ended. Raises `Refused`."""
        agenda = manager.agenda
        if not agenda.has_due:
            return
        queue = coordinator.queue_of(manager)
        if queue is not None and not queue.dispatcher.takes_returns:
            return
        workflows = manager.table.workflows
        keys = [key for key in agenda.to_wake[-WOKEN_AT_ONCE:] if key in workflows.held]
        del agenda.to_wake[-WOKEN_AT_ONCE:]
        due = [replace(held, holds=0) for held in filter(None, map(workflows.get, keys))]
        for key in agenda.take_due(0 if due else WOKEN_AT_ONCE):
            workflow = manager.table.workflows.get(key)
            if workflow is None or workflow.timer is None:
                continue
            if agenda.clock.left_ms(workflow.timer):
                agenda.schedule(key, workflow.timer)
            elif workflow.suspension is None:
                agenda.to_review[key] = None
            else:
                due.append(workflow)
        try:
            self._resume(coordinator, manager, due)
        except Refused:
            agenda.to_check += [workflow.key for workflow in due]
            raise

    def _resume(
        self, coordinator: SubscriptionCoordinator, manager: TaskManager, due: Sequence[Workflow]
    ) -> None:
        if not due:
            return
        queue = coordinator.queue_of(manager)
        effects = manager.machine(None).effects
        commands = suspending.resume(None if queue is None else queue.state, due, effects)
        coordinator.apply_effects(manager, effects, commands)
        if queue is not None and queue.tasks is not None:
            for command in commands:
                for message in command.messages:
                    queue.tasks.workflows.free_key((command.log, message.offset))
                    queue.tasks.replayed(command.log, message.offset)
            queue.serve()

    def _review(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Look up the next workflows on the agenda, and decide on them. Raises `Refused`."""
        agenda = manager.agenda
        if agenda.is_reviewing or not agenda.to_review:
            return
        chosen = _next_to_review(manager)
        workflows = manager.table.workflows
        keys = [needed for key in chosen for needed in keys_for(key, workflows.get(key))]

        def review(lookup: Lookup) -> None:
            machine = self.machine(coordinator, manager, lookup)
            for key in chosen:
                try:
                    machine.review(key)
                    agenda.review_alone.discard(key)
                except Incomplete:
                    agenda.review_alone.add(key)
                    machine.unclear.append(key)
            self.apply(coordinator, manager, machine)
            for key in chosen:
                if (workflow := workflows.get(key)) is not None and workflow.position is None:
                    agenda.unplaced[key] = None
            agenda.is_reviewing = False
            if len(agenda.to_review) >= REVIEWED_AT_ONCE:
                self.visit(coordinator, manager)

        def failed(_: AegisError | None) -> None:
            agenda.is_reviewing = False
            agenda.to_review.update(dict.fromkeys(chosen))

        agenda.is_reviewing = True
        size = ALONE_BYTES if len(chosen) == 1 else SHARED_BYTES
        try:
            self._store.find(coordinator, manager, list(dict.fromkeys(keys)), size, review, failed)
        except Refused:
            failed(None)
            raise


def _next_to_review(manager: TaskManager) -> list[str]:
    agenda = manager.agenda
    chosen: list[str] = []
    size = 0
    for key in islice(agenda.to_review, REVIEWED_AT_ONCE):
        workflow = manager.table.workflows.get(key)
        size += 0 if workflow is None else workflow.size
        size += SHARED_BYTES + 1 if key in agenda.review_alone else 0
        if chosen and size > SHARED_BYTES:
            break
        chosen.append(key)
    for key in chosen:
        del agenda.to_review[key]
    return chosen
