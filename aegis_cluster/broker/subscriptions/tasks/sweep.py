"""Notices what has happened to the messages of tasks without a command in the task table.

Retention removes messages, delayed messages are cancelled in their topic `__later+`, and a purge or
a reset skips messages that no worker has read. A sweep looks up some of the tasks that have a claim
(lock) on a unique name or a watcher (a waiting client), so that the state machine frees their
names, and their watchers hear of their end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError, Refused
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.tasks import (
    FINAL_STATES,
    AskLogStart,
    LogStart,
    State,
    TaskView,
    is_history,
    is_value,
    key_at,
    position_in,
)
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.live import LiveSubscriptions
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.broker.subscriptions.tasks.store import RowStore
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.protocol import Reply

CLAIMS_AT_ONCE: Final = 250
LOG_STARTS_AT_ONCE: Final = 16


def sweep(
    store: RowStore,
    coordinator: LiveSubscriptions,
    manager: TaskManager,
    *,
    is_thorough: bool = False,
) -> None:
    """Check the next claims and watched tasks. Raises `Refused`.

    is_thorough: check all watched tasks, because many may have ended.
    """
    claims = manager.table.claims.rotate(CLAIMS_AT_ONCE)
    queue = coordinator.queue_of(manager)
    if queue is not None and queue.tasks is not None:  # these hold up other tasks
        claims += manager.table.claims.blocking(queue.tasks.blocked(CLAIMS_AT_ONCE))
    watched = list(manager.watchers.by_key) if is_thorough else manager.watchers.next_keys()
    watched = [key for key in watched if not is_value(key)]
    if claims:
        keys = list(dict.fromkeys(claim.key for claim in claims))
        now_ms = manager.log_ms
        unclear = [claim.key for claim in claims if not claim.position or claim.until_ms <= now_ms]
        reconcile = partial(_reconcile, coordinator, manager, keys)
        store.find(coordinator, manager, list(dict.fromkeys(unclear)), 0, reconcile, lambda _: None)
    for start in range(0, len(watched), TASKS_AT_ONCE_MAX):
        seen = dict.fromkeys(watched[start : start + TASKS_AT_ONCE_MAX], 0)
        notify_of_ended(store, coordinator, manager, seen, lambda _: None)
    placed = [key_at(*claim.position) for claim in claims if claim.position]
    needed = [key_at(log, 0) for log, at in manager.table.workflows.needed.items() if at]
    _ask_for_log_starts(store, coordinator, manager, [*placed, *watched, *needed])


def _reconcile(
    coordinator: LiveSubscriptions, manager: TaskManager, keys: Sequence[str], lookup: Lookup
) -> None:
    machine = manager.machine(coordinator.deliveries_of(manager), lookup)
    machine.reconcile(keys)
    coordinator.apply_effects(manager, machine.effects)
    coordinator.serve_tasks(manager)


def _ask_for_log_starts(
    store: RowStore, coordinator: LiveSubscriptions, manager: TaskManager, keys: Iterable[str]
) -> None:
    """Ask for the starts of the logs of these tasks that were asked for least recently."""
    starts = manager.log_starts
    logs = {position[0] for position in map(position_in, keys) if position}
    logs &= coordinator.logs_of(manager.key.topic).keys()

    def heard(log: LogId, reply: Reply | AegisError) -> None:
        if not isinstance(reply, AegisError):
            starts[log] = max(starts[log], read(LogStart, reply.fields).offset)

    in_turn = [*sorted(logs - starts.keys()), *(log for log in starts if log in logs)]
    for log in in_turn[:LOG_STARTS_AT_ONCE]:
        starts[log] = starts.pop(log, 0)
        store.call(log, AskLogStart(log), partial(heard, log))


def notify_of_ended(
    store: RowStore,
    coordinator: LiveSubscriptions,
    manager: TaskManager,
    seen: Mapping[str, int],
    otherwise: Callable[[AegisError], None],
) -> None:
    """Notify the watchers of those of these tasks that have ended already.

    seen: by key, the last version that the watcher knows of a stored value, or the number of
        news that it knows of a history.
    """

    def notify(keys: Sequence[str], lookup: Lookup) -> None:
        for view in manager.views(coordinator.deliveries_of(manager), keys, lookup):
            if _has_news(view, seen[view.key]):
                manager.watchers.notify(view)
        manager.watchers.flush(coordinator.now_ms)

    try:
        machine = manager.machine(coordinator.deliveries_of(manager))
        in_memory = []
        on_disk = []
        for key in seen:
            if is_history(key):
                workflow = manager.table.workflows.get(key[1:])
                if workflow is not None and workflow.news > seen[key]:
                    manager.watchers.notify(TaskView(key, State.UNKNOWN))
            elif any(row.slot == Slot.OUTCOME for row in manager.table.rows.get(key, ())):
                in_memory.append(key)
            elif not machine.is_unfinished(key):
                on_disk.append(key)
        notify(in_memory, manager.lookup(in_memory))
        if on_disk:
            store.find(coordinator, manager, on_disk, 0, partial(notify, on_disk), otherwise)
    except Refused as error:
        otherwise(error)


def _has_news(view: TaskView, seen: int) -> bool:
    if is_value(view.key):
        return (value := view.row(Slot.OUTCOME)) is not None and value.version > seen
    return view.state in FINAL_STATES or view.state == State.PLACED
