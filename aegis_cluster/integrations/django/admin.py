"""A list of the tasks in Django's admin, which only reads."""

from __future__ import annotations

import json
from typing import Any, Final

from django.apps import apps
from django.apps.registry import Apps
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db import DEFAULT_DB_ALIAS, models, router
from django.db.models.signals import post_migrate
from django.http import Http404
from django.template.response import TemplateResponse
from django.urls import path

from aegis_cluster.errors import AegisError, TopicNotFound
from aegis_cluster.integrations.django.record import STATUSES, record_of

LABEL: Final = "aegis_cluster"
PAGE: Final = 50
TIMEOUT_S: Final = 10


class Task(models.Model):
    """The admin lists only models. This one is in a registry of its own, so that migrations and
    dumps never meet it."""

    id = models.TextField(primary_key=True)

    class Meta:
        apps = Apps()
        app_label = LABEL
        managed = False


class TaskAdmin(admin.ModelAdmin):
    """Users need the permission `aegis_cluster.view_task`, since arguments may be private."""

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view
        return [
            path("", view(self.list_view), name=f"{LABEL}_task_changelist"),
            path("<path:task_id>/", view(self.task_view), name=f"{LABEL}_task_detail"),
        ]

    def has_add_permission(self, *_: object, **__: object) -> bool:
        return False

    has_change_permission = has_delete_permission = has_add_permission

    def list_view(self, request: Any) -> Any:
        self._check(request)
        topics = {
            f"{backend.prefix}.{queue}": backend
            for backend in _backends()
            for queue in sorted(backend.queues or {"default"})
        }
        asked = request.GET
        topic = asked.get("topic") or next(iter(topics), "")
        state = asked.get("state") or None
        unrestricted_backends = (
            candidate
            for candidate in _backends()
            if not candidate.queues and _has(candidate, topic)
        )
        backend = topics.get(topic) or next(unrestricted_backends, None)
        if backend is None or state not in (None, *STATUSES):
            raise Http404("There is no such queue or state.")
        found = []
        problem = ""
        try:
            found = backend.engine.list_tasks(
                topic, state=state, limit=PAGE, before=asked.get("before"), timeout=TIMEOUT_S
            )
        except TopicNotFound:
            pass  # nothing has been enqueued yet
        except AegisError as error:
            problem = str(error)
        return self._page(
            request,
            "task_list",
            title="Tasks",
            topic=topic,
            topics=topics,
            state=state,
            states=STATUSES,
            rows=[(status, record_of(status, backend.prefix)) for status in found],
            older=found[-1].id if len(found) == PAGE else "",
            problem=problem,
        )

    def task_view(self, request: Any, task_id: str) -> Any:
        self._check(request)
        backend = next((candidate for candidate in _backends() if _has(candidate, task_id)), None)
        if backend is None:
            raise Http404("There is no such task.")
        try:
            status = backend.engine.task(task_id).status(timeout=TIMEOUT_S)
        except AegisError as error:
            return self._page(request, "task", title=task_id, problem=str(error))
        if (record := record_of(status, backend.prefix)) is None:
            raise Http404("There is no such task, or its result has expired.")
        values = {"args": record.args, "kwargs": record.kwargs, "result": record.return_value}
        shown = {
            name: json.dumps(value, indent=2, ensure_ascii=False) for name, value in values.items()
        }
        return self._page(request, "task", title=record.task, status=status, **shown)

    def _check(self, request: Any) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    def _page(self, request: Any, name: str, **context: Any) -> Any:
        request.current_app = self.admin_site.name
        context = self.admin_site.each_context(request) | context
        return TemplateResponse(request, f"{LABEL}/{name}.html", context)


def _backends() -> list[Any]:
    from django.tasks import task_backends

    from aegis_cluster.integrations.django.backend import TaskBackend

    return [backend for backend in task_backends.all() if isinstance(backend, TaskBackend)]


def _has(backend: Any, topic: str) -> bool:
    return topic.startswith(f"{backend.prefix}.")


def _create_permission(using: str = DEFAULT_DB_ALIAS, **signal: Any) -> None:
    """Django creates only the permissions of the models that it knows."""
    try:
        registry = signal.get("apps", apps)
        kinds = registry.get_model("contenttypes", "ContentType")
        permissions = registry.get_model("auth", "Permission")
    except LookupError:  # their tables are not migrated yet
        return
    if router.allow_migrate_model(using, permissions):
        kind, _ = kinds.objects.using(using).get_or_create(app_label=LABEL, model="task")
        permissions.objects.using(using).get_or_create(
            content_type=kind, codename="view_task", defaults={"name": "Can view task"}
        )


if _backends():
    admin.site.register(Task, TaskAdmin)
    post_migrate.connect(_create_permission, sender=apps.get_app_config("auth"))
