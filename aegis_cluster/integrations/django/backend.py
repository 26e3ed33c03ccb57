"""The backend of `django.tasks`: enqueues and cancels tasks, and looks up their results.

Tasks that release 0.4 has enqueued are plain messages, with their results in the *legacy store*.
`portal_and_engine` returns the async engine behind a blocking one, and the portal that runs
coroutines on its loop.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, connections
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from aegis_cluster.background.scheduling.schedule import Schedule
from aegis_cluster.background.worker import Worker
from aegis_cluster.basics import arguments, signatures
from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.basics.options import check_names, duration, invalid_option
from aegis_cluster.client.session import ACTIVE_SANDBOXES
from aegis_cluster.client.subscriptions.descriptions import RULE_OF, without_removed
from aegis_cluster.client.subscriptions.providing import ensure_queue
from aegis_cluster.client.tasks.planned import PlannedTask
from aegis_cluster.errors import AegisError, ConfigError, UnsupportedVersion
from aegis_cluster.integrations.django.options import OwnOptions, options_of
from aegis_cluster.integrations.django.outbox import Outbox
from aegis_cluster.integrations.django.record import TaskRecord, record_of
from aegis_cluster.integrations.django.upgrades.store import TaskStore, id_for, is_legacy
from aegis_cluster.integrations.topics import ensure_topic
from aegis_cluster.sync.engine import portal_and_engine
from aegis_cluster.sync.lazy_engine import LazyEngine
from aegis_cluster.wire.payload import decode_payload
from aegis_cluster.wire.task_header import FUNCTION_HEADER
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

OWN_OPTIONS: Final = (
    "bootstrap", "prefix", "queues", "request_timeout", "result_ttl", "schedules", "transactional",
)  # fmt: skip
WORKER_OPTIONS: Final = (
    "concurrency", "time_limit", "retry_delay", "max_retry_delay", "max_deliveries", "ack_timeout",
    "max_in_flight", "limit", "rate_limit", "limit_per_key",
    "rate_limit_per_key",
)  # fmt: skip
RESULT_TTL: Final = duration(1, 3_650 * 86_400_000)
QUEUE: Final = "django"
DEAD: Final = "_dead"
"""Stands in the place of a queue's name in the topic of dead letters."""
ID_BYTES: Final = 12
"""IDs are random, since applications show results to whoever has one."""

# Django makes a backend for each thread, and under ASGI for each request.
_engine_for: Final = cache(LazyEngine)
_store_for: Final = lru_cache(TaskStore)


def _is_database(alias: str) -> bool:
    """A project without `DATABASES` gets a dummy, which refuses every query."""
    return not connections.settings[alias]["ENGINE"].endswith(".dummy")


class TaskBackend(BaseTaskBackend):
    """Sends the tasks of each queue to the topic `PREFIX.QUEUE`, for `manage.py aegis_worker`."""

    supports_defer = True
    supports_async_task = True
    supports_priority = True

    @property
    def supports_get_result(self) -> bool:
        return self.result_ttl is not None

    # ---- options

    @property
    def prefix(self) -> str:
        usual = "tasks" if self.alias == "default" else f"tasks-{self.alias}"
        return str(self.options.get("prefix", usual))

    @property
    def bootstrap(self) -> str | None:
        if ACTIVE_SANDBOXES:  # a test's sandbox replaces the cluster, as Django does the database
            return None
        given = self.options.get("bootstrap")
        if isinstance(given, list | tuple):
            return ",".join(given)
        if isinstance(given, os.PathLike):
            given = os.path.abspath(given)
        return None if given is None else str(given)

    @property
    def engine(self) -> LazyEngine:
        """The blocking engine of this process, which the application may use, too."""
        return _engine_for(self.bootstrap, request_timeout=self.options.get("request_timeout"))

    @property
    def outboxes(self) -> list[Outbox]:
        """The outbox of each database whose transactions may have tasks; the preferred first."""
        if (first := self._outbox_database()) is None:
            return []
        is_named = isinstance(self.options.get("transactional"), str)
        others = [] if is_named else [alias for alias in connections if alias != first]
        usable = filter(_is_database, (first, *others))
        return [Outbox(self.engine, alias, self.alias, self._provide) for alias in usable]

    def _outbox_of_transaction(self) -> Outbox | None:
        return next((outbox for outbox in self.outboxes if outbox.is_in_transaction), None)

    def _in_outbox(self, task_id: str) -> tuple[Outbox, PlannedTask] | None:
        found = ((outbox, outbox.find(task_id)) for outbox in self.outboxes)
        return next(((outbox, task) for outbox, task in found if task is not None), None)

    def _outbox_database(self) -> str | None:
        given = self.options.get("transactional", True)
        if given is False:
            return None
        database = DEFAULT_DB_ALIAS if given is True else given
        if not isinstance(database, str) or database not in connections:
            raise invalid_option("transactional", given, "True, False, or an alias of DATABASES")
        return database

    def worker_options(self, queue: str) -> dict[str, Any]:
        """Return the options for the worker of a queue. Raises `ConfigError`."""
        check_names(without_removed(self.options), [*OWN_OPTIONS, *WORKER_OPTIONS])
        given = {name: value for name, value in self.options.items() if name in WORKER_OPTIONS}
        queue_options = arguments.instance(
            self._of_queues.get(queue, {}), dict, queue, "give a dict"
        )
        queue_options = without_removed(queue_options)
        check_names(queue_options, [*WORKER_OPTIONS])
        return given | queue_options

    @property
    def _of_queues(self) -> dict[str, Any]:
        given = arguments.instance(self.options.get("queues", {}), dict, "queues", "give a dict")
        check_names(given, sorted(self.queues or given))
        return dict(given)

    @property
    def result_ttl(self) -> timedelta | None:
        if (given := self.options.get("result_ttl", "1d")) is None:
            return None
        try:
            return timedelta(milliseconds=RESULT_TTL.parse(given))
        except ValueError as error:
            allowed = f"{RESULT_TTL.allowed}, or None to store no results"
            raise invalid_option("result_ttl", given, allowed) from error

    def schedules(self) -> list[Schedule]:
        """Return the periodic tasks of the settings. Raises `ConfigError`."""
        given = self.options.get("schedules", {})
        entries = []
        for name, entry in arguments.instance(given, dict, "schedules", "give a dict").items():
            try:
                entries.append(self._schedule(name, **entry))
            except (AegisError, InvalidTask, TypeError) as error:
                raise ConfigError(f"The schedule {name!r} is not valid: {error}") from error
        return entries

    def _schedule(
        self,
        name: str,
        /,
        task: str,
        args: Any = (),
        kwargs: Any = None,
        **when: Any,
    ) -> Schedule:
        self.validate_task(found := task_at(task))
        check_call(found, args, kwargs or {})
        call = {"task": task, "args": list(args), "kwargs": dict(kwargs or {})}
        if found.priority:
            call["priority"] = found.priority
        if "cron" in when:
            when.setdefault("timezone", settings.TIME_ZONE or "UTC")
        options: dict[str, Any] = {"priority": "normal"}
        task_options = options_of(found)
        if (key := task_options.key_of(found, args, kwargs or {})) is not None:
            options["key"] = key
        # A task's `terms` are its keyword arguments for `engine.enqueue`.
        options |= task_options.terms | when
        return Schedule(f"{self.prefix}.{found.queue_name}", name, as_json(call), **options)

    def check(self, **_: object) -> list[checks.Error]:
        try:
            for queue in sorted({*self.queues, *self._of_queues}) or ["default"]:
                self._check_queue(queue)
                options = self.worker_options(queue)
                Worker(self.prefix, "check", repr, result_ttl=self.result_ttl, **options)
            self.schedules()
            self._outbox_database()
        except (AegisError, InvalidTask) as error:
            return [checks.Error(str(error), obj=f"TASKS[{self.alias!r}]", id="aegis_cluster.E001")]
        return []

    def _check_queue(self, queue: str) -> None:
        if str(queue).startswith("_") or not is_topic_name(f"{self.prefix}.{queue}"):
            raise InvalidTask(
                f"Queue {queue!r} cannot have the topic {self.prefix}.{queue}. Use letters, digits,"
                " '.', '-' and '_', and do not begin with '_'."
            )

    # ---- tasks

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        self._check_queue(task.queue_name)

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store a task durably. Raises `InvalidTask`, and the errors of `engine.publish`."""
        self.validate_task(task)
        task_at(task.module_path)
        check_call(task, args, kwargs)
        run_after = task.run_after and task.run_after.astimezone(UTC)
        record = TaskRecord(
            task.module_path,
            as_json(args),
            as_json(kwargs),
            queue=str(task.queue_name),
            priority=int(task.priority),
            run_after=run_after,
            enqueued_at=datetime.now(UTC),
        )
        task_options = options_of(task)
        terms = _terms(task_options, record, task_options.key_of(task, args, kwargs))
        if (outbox := self._outbox_of_transaction()) is not None:
            return self._enqueue_at_commit(outbox, task, record, terms)
        topic = self.topic_of(record.queue)
        name = secrets.token_urlsafe(ID_BYTES)
        record.id = id_for(f"{topic}:{name}")  # see `_outcome`
        handle = self.engine.enqueue(
            topic,
            msgspec.to_builtins(record),
            id=name,
            at=run_after,
            headers={FUNCTION_HEADER: record.task},
            **terms,
        )
        record.id = handle.id
        if task_options.unique and not handle.is_new:
            return self.result_of(self.load(handle.id) or record)
        result = self.result_of(record, task)
        task_enqueued.send(type(self), task_result=result)
        return result

    def _enqueue_at_commit(
        self, outbox: Outbox, task: Task, record: TaskRecord, terms: dict[str, Any]
    ) -> TaskResult:
        planned = PlannedTask.of(
            f"{self.prefix}.{record.queue}",
            msgspec.to_builtins(record),
            id=secrets.token_urlsafe(ID_BYTES),
            at=record.run_after,
            headers={FUNCTION_HEADER: record.task},
            **terms,
        )
        record.id = planned.id
        result = self.result_of(record, task)
        outbox.add(planned, lambda: task_enqueued.send(type(self), task_result=result))
        return result

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            return super().get_result(result_id)
        if (record := self._outcome(str(result_id))) is None:
            raise TaskResultDoesNotExist(result_id)
        return self.result_of(record)

    def cancel(self, result_id: str) -> bool:
        """Cancel a task that is deferred, waiting or running, which makes it `FAILED`. Returns
        False if it has finished in another way. Raises `TaskResultDoesNotExist`."""
        result_id = str(result_id)
        if self.load(result_id) is None and (waiting := self._in_outbox(result_id)):
            outbox, planned = waiting
            if outbox.withdraw(planned):
                return True
            outbox.send(planned)
        if (before := self._outcome(result_id)) is None:
            raise TaskResultDoesNotExist(result_id)
        if before.finished_at and before.delivery:  # only the legacy store knows of its end
            return False
        if is_legacy(result_id):
            if before.finished_at:
                return False
            raise UnsupportedVersion(
                f"The task {result_id} cannot be cancelled, since it was enqueued before the"
                " cluster was finalized at release 0.5."
            )
        is_cancelled = self.engine.task(result_id).cancel()
        if is_cancelled and not before.finished_at and (after := self.load(result_id)):
            self.send_finished(after)
        return is_cancelled

    async def acancel(self, result_id: str) -> bool:
        """See `cancel`."""
        return bool(await sync_to_async(self.cancel, thread_sensitive=True)(result_id))

    def cancel_tasks(self, *, key: object) -> int:
        """Cancel the unfinished tasks with this key in all queues, and return their number."""
        withdrawn = 0
        for outbox in self.outboxes:
            for planned in outbox.tasks():
                if planned.key != str(key).encode():
                    continue
                if outbox.withdraw(planned):
                    withdrawn += 1
                else:
                    outbox.send(planned)
        topics = [
            topic
            for topic in self.engine.list_topics()
            if topic.startswith(f"{self.prefix}.") and self._is_queue(topic[len(self.prefix) + 1 :])
        ]
        return withdrawn + sum(self.engine.cancel_tasks(topic, key=str(key)) for topic in topics)

    async def acancel_tasks(self, *, key: object) -> int:
        """See `cancel_tasks`."""
        return int(await sync_to_async(self.cancel_tasks, thread_sensitive=True)(key=key))

    def _is_queue(self, name: str) -> bool:
        return name in self.queues if self.queues else not name.startswith("_")

    def _outcome(self, task_id: str) -> TaskRecord | None:
        """As `load`, also for a task that a worker of release 0.4 has run. That one writes only
        to the legacy store, under the id in the message."""
        if not is_unicode(task_id):
            return None
        if (record := self.load(task_id)) is None and (waiting := self._in_outbox(task_id)):
            _, planned = waiting
            sent = msgspec.convert(decode_payload(planned.value, planned.headers), TaskRecord)
            return msgspec.structs.replace(sent, id=task_id)
        record = record or self.load(task_id)  # it may have left the outbox meanwhile
        is_untouched = record is None or not (record.worker_ids or record.finished_at)
        lacks_value = record and record.status == "SUCCESSFUL" and record.return_value is None
        if not is_legacy(task_id) and (is_untouched or lacks_value):
            other = self.with_legacy_store(TaskStore.load, id_for(task_id))
            if other and (is_untouched or other.status == "SUCCESSFUL"):
                return msgspec.structs.replace(other, id=task_id)
        return record

    # ---- for the workers

    def topic_of(self, queue: str) -> str:
        """Return the topic of a queue, which is created at its first use."""
        topic = f"{self.prefix}.{queue}"
        self._provide(topic)
        return topic

    def _provide(self, topic: str, timeout: float | None = None) -> None:
        """Create a missing topic with its queue, which keeps its tasks until a worker comes."""
        portal, engine = portal_and_engine(self.engine)
        queue = topic.removeprefix(f"{self.prefix}.")
        if portal.run(ensure_topic(engine, topic, timeout)) and queue != DEAD:
            options = self.queue_options(queue)
            stored = {name: options[name] for name in options.keys() & RULE_OF.keys()}
            subscription = engine.persistent_subscription(topic, QUEUE, **stored)
            portal.run(ensure_queue(subscription, timeout))

    def queue_options(self, queue: str) -> dict[str, Any]:
        """Return all options of a queue's worker, with the topic for its dead letters."""
        own = {"dead_letter": f"{self.prefix}.{DEAD}", "result_ttl": self.result_ttl}
        return self.worker_options(queue) | own

    def load(self, task_id: str) -> TaskRecord | None:
        """Return None for a task that is unknown, or whose result has expired."""
        if is_legacy(task_id):
            return self.with_legacy_store(TaskStore.load, task_id)
        if not task_id.startswith(f"{self.prefix}."):
            return None
        return record_of(self.engine.task(task_id).status(), self.prefix)

    def send_finished(self, record: TaskRecord) -> None:
        with suppress(InvalidTask):  # the record has that error
            task_finished.send_robust(type(self), task_result=self.result_of(record))

    def with_legacy_store(
        self, call: Callable[[TaskStore, Any], Coroutine[Any, Any, T]], what: Any
    ) -> T:
        portal, engine = portal_and_engine(self.engine)
        return portal.run(call(_store_for(engine, self.prefix, self.result_ttl), what))

    def in_background(
        self, call: Callable[[TaskStore, Any], Coroutine[Any, Any, T]], what: Any
    ) -> Future[T]:
        """Like `with_legacy_store`, without waiting."""
        portal, engine = portal_and_engine(self.engine)
        return portal.submit(call(_store_for(engine, self.prefix, self.result_ttl), what))

    def result_of(self, record: TaskRecord, task: Task | None = None) -> TaskResult:
        """Return a record as Django's object. Raises `InvalidTask` if its task is unknown here."""
        using = {
            "queue_name": record.queue,
            "priority": record.priority,
            "run_after": _in_settings(record.run_after),
        }
        result = TaskResult(
            task=task or replace(task_at(record.task), backend=self.alias, **using),
            id=record.id,
            status=TaskResultStatus(record.status),
            enqueued_at=_in_settings(record.enqueued_at),
            started_at=_in_settings(record.started_at),
            last_attempted_at=_in_settings(record.last_attempted_at),
            finished_at=_in_settings(record.finished_at),
            args=record.args,
            kwargs=record.kwargs,
            backend=self.alias,
            errors=[TaskError(exception_class_path=k, traceback=t) for k, t in record.errors],
            worker_ids=list(record.worker_ids),
        )
        object.__setattr__(result, "_return_value", record.return_value)
        return result


def _terms(task_options: OwnOptions, record: TaskRecord, key: str | None) -> dict[str, Any]:
    """Return the options of `engine.enqueue` for a call."""
    terms = dict(task_options.terms)
    if record.run_after and not isinstance(expires := terms.get("expires"), datetime | None):
        begins = max(record.run_after, datetime.now(UTC))
        terms["expires"] = begins + timedelta(seconds=arguments.seconds(expires, "expires"))
    if key is not None:
        terms["key"] = key
    if task_options.unique:
        terms["unique"] = _unique_name(record, terms.get("priority"), key)
    return terms


def _unique_name(record: TaskRecord, priority: str | None, key: str | None) -> str:
    """A waiting call stands only for one that would run at the same time, and as urgently."""
    is_deferred = record.run_after is not None and record.run_after > datetime.now(UTC)
    how = [str(record.run_after) if is_deferred else None, priority, key]
    call = [record.task, record.args, record.kwargs, *(how if any(how) else ())]
    return hashlib.sha256(json.dumps(call, sort_keys=True).encode()).hexdigest()


def task_at(path: str) -> Task:
    """Import a task. A message can name nothing else to call. Raises `InvalidTask`."""
    hint = "Workers need a function with @task, in a module that they can import."
    try:
        is_usable = isinstance(path, str) and "__main__" not in path.split(".")
        task = import_string(path) if is_usable else None
    except (ImportError, ValueError, TypeError) as error:
        raise InvalidTask(f"{path} cannot be imported: {error}. {hint}") from error
    if not isinstance(task, Task):
        raise InvalidTask(f"{path} is not the path of a task. {hint}")
    return task


def check_call(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise `TypeError` for arguments that a task does not take."""
    context = [None] * task.takes_context
    try:
        signatures.signature(task.func, follow_wrapped=False).bind(*context, *args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{task.module_path} does not fit this call: {error}.") from None


def as_json(value: object) -> Any:
    """Return a value as it comes back from JSON, which is Django's rule for tasks."""
    return json.loads(json.dumps(normalize_json(value)))


def _in_settings(time: datetime | None) -> Any:
    if time is None or settings.USE_TZ:
        return time
    return time.astimezone().replace(tzinfo=None)  # as Django's `timezone.now()`
