"""What Django expects of a task backend. It runs in a process of its own, with a worker in the
same process."""

# ruff: noqa: PT027 - that environment has no pytest
import asyncio
import logging
import threading
import time
from datetime import datetime, timedelta
from unittest import mock

import django
from django.conf import settings
from django.core import checks
from django.tasks import default_task_backend, signals, task, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.test import SimpleTestCase, override_settings
from django.utils import timezone

from aegis_cluster import ConfigError
from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.client.subscriptions.letter_headers import TASK
from aegis_cluster.integrations.django import task_options, workers
from aegis_cluster.integrations.django.backend import as_json
from aegis_cluster.integrations.django.execution import Executor
from aegis_cluster.sync.engine import portal_and_engine
from aegis_cluster.testing import Sandbox
from tests.waiting import wait_until


def entry(**options):
    return {
        "BACKEND": "aegis_cluster.integrations.django.TaskBackend",
        "QUEUES": ["default", "idle"],
        "OPTIONS": {"bootstrap": "./data", "max_deliveries": 2, "retry_delay": 0} | options,
    }


TICK = {"task": f"{__name__}.echo", "args": ["tick"], "every": 0.5, "overlap": "skip"}
settings.configure(
    TASKS={
        "default": entry(schedules={"often": TICK}),
        "hasty": entry(time_limit=1, max_deliveries=1),
        "forgetful": entry(result_ttl=None),
    }
)
django.setup()
logging.disable()
FINISHED = {}
SIGNALS = []
RELEASED = threading.Event()


@task
def echo(*args, **kwargs):
    return args, kwargs


@task(takes_context=True)
async def succeed_at(context, attempt):
    if context.attempt < attempt:
        raise ValueError("too early \ud800")
    return context.task_result.id


@task
def unstorable(is_large):
    return "x" * 5_000_000 if is_large else object()


@task
def endless():
    while True:
        time.sleep(0.01)


@task
async def endless_async():
    await asyncio.Event().wait()


@task
def stuck():
    RELEASED.wait()


@task
@task_options(max_deliveries=3, give_up_on=LookupError)
def picky(kind):
    raise {"value": ValueError, "key": KeyError}[kind]


@task_options(time_limit=0.2, max_deliveries=1)
@task
async def impatient():
    await asyncio.Event().wait()


@task(queue_name="idle")
@task_options(unique=True, expires="1h")
def refresh(name):
    return name


def classes(result):
    return [error.exception_class.__name__ for error in result.errors]


def note(task_result, **_):
    SIGNALS.append(task_result.id)
    FINISHED[task_result.id] = task_result


def setUpModule():
    signals.task_finished.connect(note)
    for backend in task_backends.all():
        portal, engine = portal_and_engine(backend.engine)
        for job in Executor(backend).jobs(["default"]):
            portal.submit(job.run(engine))


def finished(result):
    wait_until(lambda: result.id in FINISHED, "the task has finished")
    result.refresh()
    assert result == FINISHED[result.id]
    assert SIGNALS.count(result.id) == 1
    return result


class Contract(SimpleTestCase):
    def test_a_waiting_task_is_ready(self):
        for days in (0, 2, 500):
            later = echo.using(queue_name="idle", run_after=timezone.now() + timedelta(days))
            result = later.enqueue((1, b"b"), two={3: 2**70})
            assert (result.args, result.kwargs) == ([[1, "b"]], {"two": {"3": 2**70}})
            assert (result.status, result.attempts, result.task) == ("READY", 0, later)
            assert echo.get_result(result.id) == result
        with self.assertRaises(TaskResultMismatch):
            endless.get_result(result.id)

    def test_a_deferred_task_is_not_early(self):
        for is_aware in (True, False):
            with override_settings(USE_TZ=is_aware):
                due = timezone.now() + timedelta(seconds=0.3)
                result = finished(echo.using(run_after=due).enqueue(1))
                assert due <= result.started_at == result.last_attempted_at <= result.finished_at
                assert result.return_value == [[1], {}]

    def test_attempts_and_a_replay(self):
        result = finished(asyncio.run(succeed_at.aenqueue(3)))
        assert (result.status, result.attempts) == ("FAILED", 2)
        assert [error.exception_class for error in result.errors] == [ValueError] * 2
        assert result.errors[0].traceback.endswith("ValueError: too early \\ud800\n")
        del FINISHED[result.id]
        SIGNALS.remove(result.id)
        queue = task_backends["default"].engine.persistent_subscription("tasks.default", "django")
        wait_until(
            lambda: queue.replay_dead_letters(
                lambda entry: entry.message.headers.get(TASK) == result.id
            ),
            "the letter is replayed",
        )
        assert (finished(result).return_value, result.attempts) == (result.id, 3)

    def test_a_result_that_cannot_be_stored_fails_without_a_retry(self):
        for is_large in (False, True):
            result = finished(unstorable.enqueue(is_large))
            assert (result.status, result.attempts) == ("FAILED", 1)

    def test_the_time_limit_fails_a_task(self):
        for hanging in (endless, endless_async):
            result = finished(hanging.using(backend="hasty").enqueue())
            kinds = [error.exception_class.__name__ for error in result.errors]
            assert (result.status, kinds) == ("FAILED", ["TimeLimitExceeded"])

    def test_the_time_limit_does_not_count_the_storing_of_an_outcome(self):
        def slowly(value):
            job = CURRENT_JOB.get()
            until = time.monotonic() + 1.5  # beyond the limit
            wait_until(lambda: job.is_late or time.monotonic() > until, "for the limit to pass")
            return as_json(value)

        with mock.patch("aegis_cluster.integrations.django.execution.as_json", slowly):
            result = finished(echo.using(backend="hasty").enqueue())
        assert (result.status, result.errors) == ("SUCCESSFUL", [])

    def test_the_time_limit_of_a_task_that_cannot_be_interrupted_is_stored(self):
        self.addCleanup(RELEASED.set)
        result = finished(stuck.using(backend="hasty").enqueue())
        assert [error.exception_class.__name__ for error in result.errors] == ["TimeLimitExceeded"]

    def test_a_sandbox_replaces_the_cluster_of_the_settings(self):
        with Sandbox() as aegis:
            echo.using(queue_name="idle").enqueue()
            assert len(aegis.engine.list_tasks("tasks.idle")) == 1

    def test_a_task_has_its_own_attempts_and_time_limit(self):
        assert classes(finished(picky.enqueue("value"))) == ["ValueError"] * 3
        assert classes(finished(picky.enqueue("key"))) == ["KeyError"]
        assert classes(finished(impatient.enqueue())) == ["TimeLimitExceeded"]
        with self.assertRaisesMessage(ConfigError, "give_up_on"):
            task_options(give_up_on="KeyError")

    def test_a_task_is_cancelled_while_it_is_deferred_waits_or_runs(self):
        deferred = echo.using(run_after=timezone.now() + timedelta(1)).enqueue()
        for task_, status in (
            (echo.using(queue_name="idle"), "READY"),
            (None, "READY"),
            (endless, "RUNNING"),
            (endless_async, "RUNNING"),
        ):
            result = task_.enqueue() if task_ else deferred
            wait_until(lambda: result.refresh() or result.status == status, status)  # noqa: B023
            assert default_task_backend.cancel(result.id)
            assert asyncio.run(default_task_backend.acancel(result.id))
            assert (finished(result).status, classes(result)) == ("FAILED", ["TaskCancelled"])
        done = finished(echo.enqueue())  # the worker's only thread is free again
        assert not default_task_backend.cancel(done.id)
        with self.assertRaises(TaskResultDoesNotExist):
            default_task_backend.cancel("tasks.default:none")
        with self.assertRaises(TaskResultDoesNotExist):
            default_task_backend.cancel("tasks.default:\ud800")

    def test_priorities_unique_tasks_and_expiry(self):
        with Sandbox() as aegis:
            idle = echo.using(queue_name="idle")
            results = [idle.using(priority=number).enqueue(number) for number in (-7, 0, 100)]
            aegis.advance(1)  # all have arrived
            aegis.run_until_idle(workers(queues=["idle"]))
            assert [
                FINISHED[id].task.priority for id in SIGNALS if id in {r.id for r in results}
            ] == [100, 0, -7]
            first, same, other = map(refresh.enqueue, "aab")
            assert first.id == same.id != other.id
            aegis.advance("2h")
            first.refresh()
            assert (first.status, classes(first)) == ("FAILED", ["TaskExpired"])
            assert sorted(aegis.engine.list_topics()) == ["tasks._dead", "tasks.idle"]

    def test_each_tick_is_a_task_with_a_result(self):
        def ticks():
            return [result for result in FINISHED.copy().values() if result.args == ["tick"]]

        wait_until(lambda: len(ticks()) > 1, "two ticks have run")
        assert echo.get_result(ticks()[0].id).return_value == [["tick"], {}]

    def test_without_results(self):
        result = succeed_at.using(backend="forgetful").enqueue(2)
        with self.assertRaises(NotImplementedError):
            finished(result)
        assert FINISHED[result.id].status == "SUCCESSFUL"

    def test_a_message_can_call_only_tasks(self):
        engine = task_backends["default"].engine
        engine.publish("tasks.default", {"task": "builtins.len", "args": ["x"]})
        queue = engine.persistent_subscription("tasks.default", "django")
        wait_until(lambda: "not the path of a task" in str(queue.dead_letters()), "it is refused")

    def test_a_call_waits_for_a_worker_whose_code_takes_it(self):
        engine = task_backends["hasty"].engine
        for name, why in ("newer", "cannot be imported"), ("picky", "missing a required"):
            call = engine.enqueue("tasks-hasty.default", {"task": f"{__name__}.{name}"})
            wait_until(lambda c=call, why=why: why in str(c.status().waiting_reason), "it waits")
            with mock.patch.dict(globals(), {name: echo}):
                assert call.result(timeout=60) == [[], {}]

    def test_wrong_calls(self):
        with self.assertRaisesMessage(TypeError, "does not fit"):
            picky.enqueue("value", language="de")
        for unknown in ("", 123, "tasks.default:x", "tasks.no:x", "0" * 32, "2" * 32, "9" * 32):
            with self.assertRaises(TaskResultDoesNotExist):
                echo.get_result(unknown)
        for wrong in ({"priority": 101}, {"queue_name": "other"}, {"run_after": datetime.now()}):  # noqa: DTZ005
            with self.assertRaises(InvalidTask):
                echo.using(**wrong)
        with self.assertRaisesMessage(InvalidTask, "not the path of a task"):
            task(entry).enqueue()
        with self.assertRaisesMessage(TypeError, "Unsupported type"):
            echo.enqueue(timezone.now())

    def test_wrong_options_fail_the_check(self):
        assert checks.run_checks() == []
        for options, words in (
            ({"concurency": 2}, "did you mean concurrency"),
            ({"queues": {"idle": {"rate_limit": "fast"}}}, "rate_limit"),
            ({"queues": {"idel": {}}}, "did you mean idle"),
            ({"result_ttl": 0}, "result_ttl = 0"),
            ({"schedules": {"s": {"task": "no.such", "every": 1}}}, "cannot be imported"),
            ({"schedules": {"s": {"task": picky.module_path, "every": 1}}}, "does not fit"),
        ):
            (error,) = type(task_backends["default"])("x", entry(**options)).check()
            assert words in error.msg
