"""The backend of `django.tasks`: enqueues tasks, and looks up their results."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

from django.conf import settings
from django.core import checks
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from aegis_cluster.background.scheduling.schedule import Schedule
from aegis_cluster.background.worker import Worker
from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import check_names, duration, refusal
from aegis_cluster.client.session import OBSERVERS
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.integrations.django.store import TaskRecord, TaskStore, new_id
from aegis_cluster.sync.engine import parts
from aegis_cluster.sync.lazy_engine import LazyEngine
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

OWN_OPTIONS: Final = ("bootstrap", "prefix", "request_timeout", "result_ttl", "schedules")
WORKER_OPTIONS: Final = (
    "concurrency", "time_limit", "retry_delay", "max_retry_delay", "max_deliveries", "ack_timeout",
    "max_in_flight", "lost", "on_mismatch",
)  # fmt: skip
RESULT_TTL: Final = duration(1, 3_650 * 86_400_000)

# Django makes a backend for each thread, and under ASGI for each request.
_engine_for: Final = cache(LazyEngine)
_store_for: Final = lru_cache(TaskStore)


class TaskBackend(BaseTaskBackend):
    """Sends the tasks of each queue to the topic `PREFIX.QUEUE`, for `manage.py aegis_worker`."""

    supports_defer = True
    supports_async_task = True

    @property
    def supports_get_result(self) -> bool:
        return self._ttl() is not None

    # ---- options

    @property
    def prefix(self) -> str:
        usual = "tasks" if self.alias == "default" else f"tasks-{self.alias}"
        return str(self.options.get("prefix", usual))

    @property
    def bootstrap(self) -> str | None:
        if OBSERVERS:  # a test's sandbox replaces the cluster, as Django does the database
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
    def worker_options(self) -> dict[str, Any]:
        check_names(self.options, [*OWN_OPTIONS, *WORKER_OPTIONS])
        given = {name: value for name, value in self.options.items() if name in WORKER_OPTIONS}
        return {"on_mismatch": "update", **given}

    def _ttl(self) -> timedelta | None:
        if (given := self.options.get("result_ttl", "1d")) is None:
            return None
        try:
            return timedelta(milliseconds=RESULT_TTL.parse(given))
        except ValueError as error:
            allowed = f"{RESULT_TTL.allowed}, or None to store no results"
            raise refusal("result_ttl", given, allowed) from error

    def schedules(self) -> list[Schedule]:
        """Return the periodic tasks of the settings. Raises `ConfigError`."""
        given = self.options.get("schedules", {})
        made = []
        for name, entry in arguments.instance(given, dict, "schedules", "give a dict").items():
            try:
                made.append(self._schedule(name, **entry))
            except (AegisError, InvalidTask, TypeError) as error:
                raise ConfigError(f"The schedule {name!r} is not valid: {error}") from error
        return made

    def _schedule(
        self, name: str, task: str, args: Any = (), kwargs: Any = None, **when: Any
    ) -> Schedule:
        self.validate_task(found := task_at(task))
        call = {"task": task, "args": list(args), "kwargs": dict(kwargs or {})}
        if "cron" in when:
            when.setdefault("timezone", settings.TIME_ZONE or "UTC")
        return Schedule(f"{self.prefix}.{found.queue_name}", name, as_json(call), **when)

    def check(self, **_: object) -> list[checks.Error]:
        try:
            Worker(self.prefix, "check", repr, **self.worker_options)
            for queue in self.queues:
                self._check_queue(queue)
            self.schedules()
            self._ttl()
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
        run_after = task.run_after and task.run_after.astimezone(UTC)
        record = TaskRecord(
            task.module_path,
            as_json(args),
            as_json(kwargs),
            id=new_id(run_after),
            queue=str(task.queue_name),
            run_after=run_after,
            enqueued_at=datetime.now(UTC),
        )
        self.with_store(TaskStore.enqueue, record)
        result = self.result_of(record, task)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            return super().get_result(result_id)
        if (record := self.with_store(TaskStore.load, str(result_id))) is None:
            raise TaskResultDoesNotExist(result_id)
        return self.result_of(record)

    def with_store(self, call: Callable[[TaskStore, Any], Coroutine[Any, Any, T]], what: Any) -> T:
        portal, engine = parts(self.engine)
        return portal.run(call(_store_for(engine, self.prefix, self._ttl()), what))

    def in_background(
        self, call: Callable[[TaskStore, Any], Coroutine[Any, Any, T]], what: Any
    ) -> Future[T]:
        """Like `with_store`, without waiting."""
        portal, engine = parts(self.engine)
        return portal.submit(call(_store_for(engine, self.prefix, self._ttl()), what))

    def result_of(self, record: TaskRecord, task: Task | None = None) -> TaskResult:
        """Return a record as Django's object. Raises `InvalidTask` if its task is unknown here."""
        using = {"queue_name": record.queue, "run_after": _in_settings(record.run_after)}
        result = TaskResult(
            task=task or replace(task_at(record.task), backend=self.alias, priority=0, **using),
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


def as_json(value: object) -> Any:
    """Return a value as it comes back from JSON, which is Django's rule for tasks."""
    return json.loads(json.dumps(normalize_json(value)))


def _in_settings(time: datetime | None) -> Any:
    if time is None or settings.USE_TZ:
        return time
    return time.astimezone().replace(tzinfo=None)  # as Django's `timezone.now()`
