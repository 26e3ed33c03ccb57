"""Django accepts only a task that its workers could import."""

from typing import Any

from django.tasks import task


@task  # type: ignore[untyped-decorator]  # Django has no types
def answer(tickets: list[Any]) -> int:
    return len(tickets)
