"""The fragments of the Django guide work in a project from `startproject`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster_directory import ENVIRONMENT
from tests.integrations.test_django import output_of
from tests.integrations.test_django_project import kill_with_children
from tests.pages.fragments.running import fragment, words_of
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

TESTS = """
from django.test import TransactionTestCase
from shop.tasks import *
{test}
class Again(SignUpTest):
    def test_calls(self):
        aegis = self.enterContext(Sandbox())
        exec({calls!r})
        exported = export.enqueue(5)
        aegis.run_until_idle(workers())
        self.assertEqual(export.get_result(exported.id).status, "SUCCESSFUL")
        self.assertEqual(User.objects.count(), 0)
"""


def append(module, *texts):
    with Path(f"shop/{module}.py").open("a", encoding="utf-8") as file:
        file.write("\n".join(texts))


def test_a_project_passes_its_tests_and_runs_workers(tmp_path, engine):
    output_of(tmp_path, sys.executable, "-m", "django", "startproject", "shop", ".")
    append("settings", fragment("guides/django", "INSTALLED_APPS"))
    append("tasks", fragment("guides/django", "def sign_up"))
    append("tasks", fragment("guides/django", "task_options"))
    calls = fragment("guides/django", "get_result") + fragment("guides/django", ".cancel(")
    append("tests", TESTS.format(test=fragment("guides/django", "Sandbox"), calls=calls))
    assert "Found 3 test" in output_of(tmp_path, sys.executable, "manage.py", "test")

    append("settings", fragment("guides/django", '"schedules"'))
    append("jobs", "from aegis_cluster import Worker", "jobs = Worker('jobs', 'all', lambda _: 7)")
    output_of(tmp_path, sys.executable, "manage.py", "migrate")
    engine.create_topic("jobs")
    command = [sys.executable, *words_of(fragment("guides/django", "shop.jobs:jobs"))[1:]]
    worker = subprocess.Popen(command, env=ENVIRONMENT | {"AEGIS_BOOTSTRAP": "./data"})
    try:
        assert engine.enqueue("jobs", 1).result(timeout=WAIT_MAX_S) == 7
    finally:
        kill_with_children(worker)
