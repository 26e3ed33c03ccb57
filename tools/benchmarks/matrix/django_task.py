"""Django accepts only a task that its workers could import."""

import importlib
from typing import Any

task = importlib.import_module("django.tasks").task


@task  # type: ignore[untyped-decorator]  # Django 6 is not in this environment
def answer(tickets: list[Any]) -> int:
    return len(tickets)
