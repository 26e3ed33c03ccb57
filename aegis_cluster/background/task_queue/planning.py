"""Compares the functions of a `TaskQueue` with the calls that wait for them."""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import exists
from aegis_cluster.client.message import from_record
from aegis_cluster.client.subscriptions.holdings import MessageLock
from aegis_cluster.client.subscriptions.persistent import LeasedMessage
from aegis_cluster.client.subscriptions.planning import QueuePlanner, most_frequent
from aegis_cluster.client.subscriptions.task_runs import TaskRun
from aegis_cluster.client.tasks import delayed
from aegis_cluster.client.tasks.calls import task_client_for_reading
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.client.workflows.history import History
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.subscriptions import SUSPENDED
from aegis_cluster.wire.messages.tasks import (
    FINAL_STATES,
    UNFINISHED,
    State,
    key_at,
    key_named,
    position_in,
)
from aegis_cluster.wire.messages.workflows import HELD, AskHistory
from aegis_cluster.wire.records import Record
from aegis_cluster.wire.task_header import function_of, header_in
from aegis_cluster.wire.task_records import TaskRecords

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

    from aegis_cluster.background.task_queue.signature import TaskSignature
    from aegis_cluster.client.plans import Definition, PartPlan
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.wire.messages.tasks import TaskView

PLACES_SHOWN = 50
REASONS_SHOWN = 5
_WAITING = (State.WAITING, State.RETRYING)


class TaskQueuePlanner(QueuePlanner):
    """Plans the start of a `TaskQueue`.

    why_declined: returns why a worker would not run a message, or "".
    why_held: the same for a workflow that has begun, which it replays.
    """

    creates_topic = True

    def __init__(
        self,
        declared: DeclaredQueue,
        signatures: Mapping[str, TaskSignature],
        why_declined: Callable[[Any], str],
        why_held: Callable[[Any, Any, History], Awaitable[str]],
    ) -> None:
        super().__init__(declared)
        self._signatures = signatures
        self._why_declined = why_declined
        self._why_held = why_held

    def definition(self) -> Definition:
        parameters = {name: known.parameters() for name, known in self._signatures.items()}
        return super().definition() | {"parameters": parameters}

    def compare(self, saved: Definition) -> PartPlan:
        plan = super().compare(saved)
        warnings = [
            f"Calls of {name} that are still waiting may never run: {why}."
            for name, parameters in saved.get("parameters", {}).items()
            for why in self._incompatibilities(name, parameters)
        ]
        return replace(plan, warnings=(*plan.warnings, *warnings))

    def _incompatibilities(self, function: str, old: Mapping[str, Any]) -> list[str]:
        if function not in self._signatures:
            return ["the function is gone. Keep it, or pass its name= to its successor"]
        new = self._signatures[function].parameters()
        found = [f"the parameter {name} is gone" for name in old if name not in new]
        for name, parameter in new.items():
            if parameter["required"] and not old.get(name, {}).get("required"):
                found.append(f"the parameter {name} has no default")
            elif name in old and parameter["type"] != old[name]["type"]:
                found.append(f"the parameter {name} has another type")
        return found

    async def describe_backlog(self, engine: Any, calls: SubscriptionCalls) -> list[str]:
        """Say where the suspended workflows wait."""
        session = engine.session
        tasks = await task_client_for_reading(session, calls.topic, session.deadline(None))
        if tasks is None or not await exists(
            session.cluster, session.deadline(None), DELAYED_TOPIC
        ):
            return []
        places: Counter[tuple[str | None, str]] = Counter()
        async with aclosing(_viewed(session, tasks, UNFINISHED)) as pages:
            async for page in pages:
                for view, record in page:
                    if awaited := _awaited_by(view):
                        places[function_of(record.headers), awaited] += 1
        shown = places.most_common(PLACES_SHOWN)
        rest = places.total() - sum(count for _, count in shown)
        return [
            *(
                f"Continue {_runs(count)} of {function}, waiting for {awaited}."
                for (function, awaited), count in shown
            ),
            *([f"Continue {_runs(rest)} waiting elsewhere."] if rest else []),
        ]

    async def check_backlog(self, engine: Any, calls: SubscriptionCalls) -> list[str]:
        session = engine.session
        tasks = await task_client_for_reading(session, calls.topic, session.deadline(None))
        if tasks is None or not await exists(
            session.cluster, session.deadline(None), DELAYED_TOPIC
        ):
            return []
        return [*await self._check_calls(session, tasks), *await self._check_runs(engine, tasks)]

    async def _check_runs(self, engine: Any, tasks: TaskClient) -> list[str]:
        """Replay the workflows that have begun."""
        session = engine.session
        reasons: Counter[tuple[str | None, str]] = Counter()
        topic = session.cluster.metadata.topic(tasks.topic)
        numbers = {partition.log_id: number for number, partition in enumerate(topic.partitions)}

        async def replay(key: str, record: Record) -> None:
            request = AskHistory, _identity(key, record)
            history = History((await tasks.ask(*request, deadline=session.deadline(None))).history)
            position = position_in(key)
            if position and history.has_begun and not self._why_not(record):
                log, offset = position
                received = from_record(tasks.topic, numbers[log], record)
                message: Any = LeasedMessage(received, MessageLock(log, offset, 1, 1), None)  # type: ignore[arg-type]
                message.task = TaskRun.of(topic, log, record)
                if why := await self._why_held(engine, message, history):
                    reasons[function_of(record.headers), why] += 1

        for state in (UNFINISHED, State.FAILED):
            async with aclosing(_viewed(session, tasks, state)) as pages:
                async for page in pages:
                    begun = [(view.key, record) for view, record in page if _has_run(view, state)]
                    await map_concurrently(lambda found: replay(*found), begun)
        shown = reasons.most_common(REASONS_SHOWN)
        rest = reasons.total() - sum(count for _, count in shown)
        return [
            *(f"{_runs(count)} of {name} would be held. {why}" for (name, why), count in shown),
            *([f"{_runs(rest)} would be held for other reasons."] if rest else []),
        ]

    async def _check_calls(self, session: Session, tasks: TaskClient) -> list[str]:
        reasons: Counter[str] = Counter()
        seen: set[str] = set()
        async with aclosing(_unfinished(session, tasks)) as pages:
            async for page in pages:
                declined = {key: why for key, record in page if (why := self._why_not(record))}
                # The pages may have tasks that were cancelled, or have begun meanwhile.
                views = await tasks.views(list(declined), session.deadline(None))
                names = {key: _identity(key, record) for key, record in page if key in declined}
                for view in views:
                    if view.state in _WAITING and names[view.key] not in seen:
                        seen.add(names[view.key])
                        reasons[declined[view.key]] += 1
        if not reasons:
            return []
        details = "; ".join(f"{count:,} because {why}" for why, count in most_frequent(reasons))
        return [
            f"The new code could not run {reasons.total():,} of the waiting tasks: {details}. They"
            " would wait for a worker that can. Let them finish first, or cancel them."
        ]

    def _why_not(self, record: Record) -> str:
        try:
            return self._why_declined(from_record(self.declared.topic, 0, record))
        except CorruptRecord:
            return "the payload cannot be decoded"


def _awaited_by(view: TaskView) -> str:
    deferral = TaskRecords.decode(view.rows).deferral
    if deferral is None or not deferral.reason.startswith(SUSPENDED):
        return ""
    awaited = deferral.reason.removeprefix(SUSPENDED)
    return "other code" if awaited.startswith(HELD) else awaited


def _has_run(view: TaskView, state: str) -> bool:
    """Whether a task that was found by its state is a workflow that has begun."""
    is_in_state = view.state == state if state == State.FAILED else view.state not in FINAL_STATES
    return is_in_state and (view.has_begun or bool(_awaited_by(view)))


def _runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"


def _identity(key: str, record: Record) -> str:
    """A delayed task may arrive in its topic during the search, and then has two keys."""
    header = header_in(record.headers)
    return key_named(header.terms.name) if header and header.terms.name else key


async def _unfinished(
    session: Session, tasks: TaskClient
) -> AsyncGenerator[list[tuple[str, Record]]]:
    """Yield the keys and messages of the tasks that may be unfinished, page by page."""
    await tasks.until_sent(session.deadline(None))
    after = None
    while (page := await delayed.page(tasks, after, 500, session.deadline(None))).last:
        stored = [(task.name, SCHEDULE.decode(task.message.schedule)) for task in page.tasks]
        yield [
            (key_named(name), Record(0, 0, message.key, message.value, message.headers))
            for name, message in stored
        ]
        after = page.last
    async with aclosing(_in_topic(session, tasks)) as pages:
        async for records in pages:
            yield records


async def _viewed(
    session: Session, tasks: TaskClient, state: str
) -> AsyncGenerator[list[tuple[TaskView, Record]]]:
    """Yield the tasks that may be in a state, page by page."""
    async with aclosing(_in_topic(session, tasks, state)) as pages:
        async for page in pages:
            for start in range(0, len(page), TASKS_AT_ONCE_MAX):
                records = dict(page[start : start + TASKS_AT_ONCE_MAX])
                views = await tasks.views(list(records), session.deadline(None))
                yield [(view, records[view.key]) for view in views]


async def _in_topic(
    session: Session, tasks: TaskClient, state: str = UNFINISHED
) -> AsyncGenerator[list[tuple[str, Record]]]:
    scan = TopicScan(tasks, state, 0, session.deadline(None))
    for log, offsets in (await scan.bounds()).items():
        async with aclosing(scan.backwards(log, offsets)) as batches:
            async for batch in batches:
                yield [(key_at(*cursor.position), record) for cursor, record in batch]
                scan.deadline = session.deadline(None)
