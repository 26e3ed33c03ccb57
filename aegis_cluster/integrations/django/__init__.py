"""A Django app with the command `aegis_worker`, and a backend for Django 6's `django.tasks`.

    TASKS = {"default": {"BACKEND": "aegis_cluster.integrations.django.TaskBackend"}}

- `store`: tasks and results in the cluster, without Django. `backend`: enqueues and looks up.
- `execution`: runs tasks. `worker`: what each process of the command loads, after its `setup`.

Nothing connects at import, or in `manage.py check`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.lazy_imports import lazy_imports

if TYPE_CHECKING:
    from aegis_cluster.integrations.django.backend import TaskBackend as TaskBackend
    from aegis_cluster.integrations.django.execution import workers as workers

WORKER_VARIABLE: Final = "DJANGO_AEGIS_WORKER"
"""Takes the arguments of the command to its processes, as JSON."""

__all__, _find = lazy_imports(__name__, {"backend": "TaskBackend", "execution": "workers"})

if not TYPE_CHECKING:
    __getattr__ = _find
