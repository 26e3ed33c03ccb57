"""Tasks that commit with the database, and keys. It runs in a process of its own, on PostgreSQL
if `PGHOST` is set."""

# ruff: noqa: PT027 - that environment has no pytest
import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta
from unittest import TestCase

import django
from django.conf import settings
from django.db import connection, transaction
from django.tasks import default_task_backend, task
from django.tasks.exceptions import TaskResultDoesNotExist
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from aegis_cluster import ConfigError, MessageTooLarge
from aegis_cluster.integrations.django import task_options, workers
from aegis_cluster.integrations.django.outbox import Outbox
from aegis_cluster.sync import Background
from tests.waiting import wait_until

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": {"timeout": 60}}
POSTGRES = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
settings.configure(
    DATABASES={"default": POSTGRES if "PGHOST" in os.environ else SQLITE},
    TASKS={
        "default": {
            "BACKEND": "aegis_cluster.integrations.django.TaskBackend",
            "QUEUES": ["default", "idle"],
            "OPTIONS": {"bootstrap": "./data"},
        }
    },
)
django.setup()
logging.disable()
RAN = []


@task
def note(text):
    RAN.append(text)
    return text


@task(queue_name="idle")
@task_options(unique=True, key="customer")
def refresh(customer, page=1): ...


def die_at(moment):
    """Commit a task in a process of its own, which is killed at this moment."""
    if moment != "before the commit":
        name = "send" if moment == "after the commit" else "_delete"
        setattr(Outbox, name, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    with transaction.atomic():
        os.write(1, note.enqueue(moment).id.encode())
        if moment == "before the commit":
            os.kill(os.getpid(), signal.SIGKILL)


def rows():
    return list(default_task_backend.outboxes[0].tasks())


def run_until(*results):
    with Background(default_task_backend.engine, workers(queues=["default"])):
        wait_until(lambda: not rows(), "the outbox is empty")
        for result in (*results, note.enqueue("last")):
            default_task_backend.engine.task(result.id).wait("60s")
    return sorted(text for text in RAN if text != "last")


class Transactions(TestCase):
    def setUp(self):
        RAN.clear()

    def test_a_rollback_leaves_no_task(self):
        with suppress(KeyError), transaction.atomic():  # the first one also creates the table
            lost = note.enqueue("rolled back")
            assert note.get_result(lost.id).status == "READY"
            raise KeyError
        with transaction.atomic():
            kept = note.using(priority=5).enqueue("kept")
            with suppress(KeyError), transaction.atomic():
                note.enqueue("rolled back to a savepoint")
                raise KeyError
            assert default_task_backend.cancel(note.enqueue("withdrawn").id)
            assert default_task_backend.engine.task(kept.id).status().state == "unknown"
            with self.assertRaises(MessageTooLarge):
                note.enqueue("x" * 2_000_000)
        assert not rows()
        assert default_task_backend.engine.task(kept.id).status().priority == "high"
        assert run_until(kept) == ["kept"]
        assert note.get_result(kept.id).return_value == "kept"
        with self.assertRaises(TaskResultDoesNotExist):
            note.get_result(lost.id)

    def test_a_kill_after_the_commit_loses_no_task_and_doubles_none(self):
        default_task_backend.topic_of("default")  # this process serves the directory
        ids = []
        for moment in ("before the commit", "after the commit", "after sending"):
            program = f"from {__name__} import die_at; die_at({moment!r})"
            died = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
            assert died.returncode == -signal.SIGKILL, died.stderr
            ids.append(died.stdout.strip())
        assert [planned.id for planned in rows()] == ids[1:]
        assert run_until(*map(note.get_result, ids[1:])) == ["after sending", "after the commit"]

    def test_enqueuing_reads_nothing_before_it_writes(self):
        """SQLite would fail at once instead of waiting for another writer."""
        for text in "creates the table", "finds it":
            with transaction.atomic(), CaptureQueriesContext(connection) as queries:
                assert default_task_backend.cancel(note.enqueue(text).id)
        verbs = [query["sql"].split()[0] for query in queries]
        assert "SELECT" not in verbs[: verbs.index("INSERT")]

    def test_a_manual_commit(self):
        transaction.set_autocommit(False)
        try:
            note.enqueue("rolled back")
            connection.rollback()
            result = note.enqueue("manual")
            connection.commit()
        finally:
            transaction.set_autocommit(True)
        assert run_until(result) == ["manual"]

    def test_a_unique_call_stands_only_for_one_with_the_same_time_and_priority(self):
        next_week = refresh.using(run_after=timezone.now() + timedelta(days=7))
        overdue = refresh.using(run_after=timezone.now() - timedelta(days=1))
        calls = [next_week, refresh, refresh.using(priority=1), next_week, overdue]
        ids = [call.enqueue("ann").id for call in calls]
        assert len({*ids[:3]}) == 3
        assert ids[3:] == ids[:2]
        with transaction.atomic():
            absorbed = refresh.enqueue("ann")
        assert default_task_backend.cancel(ids[1])
        assert refresh.get_result(absorbed.id).status == "FAILED"

    def test_a_key_comes_from_the_arguments(self):
        for result in (refresh.enqueue(9), refresh.enqueue(page=2, customer=9)):
            assert default_task_backend.engine.task(result.id).status().key == "9"
        with self.assertRaises(ConfigError):
            task_options(key="missing")(lambda customer: None)

    def test_tasks_are_cancelled_by_their_key(self):
        later = refresh.using(run_after=timezone.now() + timedelta(days=1))
        results = [refresh.enqueue(7), later.enqueue(customer=7, page=2), refresh.enqueue(8)]
        with transaction.atomic():
            refresh.enqueue(7, 3)
            assert default_task_backend.cancel_tasks(key=7) == 3
        statuses = [refresh.get_result(result.id).status for result in results]
        assert statuses == ["FAILED", "FAILED", "READY"]
