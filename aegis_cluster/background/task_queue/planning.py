"""Compares the functions of a `TaskQueue` with the calls that wait for them."""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.connection.coordinators import exists
from aegis_cluster.client.message import from_record
from aegis_cluster.client.subscriptions.planning import QueuePlanner, most_frequent
from aegis_cluster.client.tasks import delayed
from aegis_cluster.client.tasks.calls import task_client_for_reading
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.subscriptions import SUSPENDED
from aegis_cluster.wire.messages.tasks import UNFINISHED, State, key_at, key_named
from aegis_cluster.wire.records import Record
from aegis_cluster.wire.task_header import function_of, header_in
from aegis_cluster.wire.task_records import TaskRecords

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Mapping

    from aegis_cluster.background.task_queue.signature import TaskSignature
    from aegis_cluster.client.plans import Definition, PartPlan
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.wire.messages.tasks import TaskView

PLACES_SHOWN = 50
_WAITING = (State.WAITING, State.RETRYING)


class TaskQueuePlanner(QueuePlanner):
    """why_declined: returns why a worker would not run a message, or ""."""

    creates_topic = True

    def __init__(
        self,
        declared: DeclaredQueue,
        signatures: Mapping[str, TaskSignature],
        why_declined: Callable[[Any], str],
    ) -> None:
        super().__init__(declared)
        self._signatures = signatures
        self._why_declined = why_declined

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
        async with aclosing(_in_topic(session, tasks)) as pages:
            async for page in pages:
                for start in range(0, len(page), TASKS_AT_ONCE_MAX):
                    records = dict(page[start : start + TASKS_AT_ONCE_MAX])
                    for view in await tasks.views(list(records), session.deadline(None)):
                        if awaited := _awaited_by(view):
                            places[function_of(records[view.key].headers), awaited] += 1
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
    return deferral.reason.removeprefix(SUSPENDED)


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


async def _in_topic(
    session: Session, tasks: TaskClient
) -> AsyncGenerator[list[tuple[str, Record]]]:
    scan = TopicScan(tasks, UNFINISHED, 0, session.deadline(None))
    for log, offsets in (await scan.bounds()).items():
        async with aclosing(scan.backwards(log, offsets)) as batches:
            async for batch in batches:
                yield [(key_at(*cursor.position), record) for cursor, record in batch]
                scan.deadline = session.deadline(None)
