"""A Django app with the command `aegis_worker`, and a backend for `django.tasks`.

    TASKS = {"default": {"BACKEND": "aegis_cluster.integrations.django.TaskBackend"}}

- `backend`: enqueues, cancels and looks up. `options`: those of one task. `record`: its state.
- `execution` runs tasks, by `calling`. `worker`: what each process of the command loads, after its
  `setup`. `admin`: the list of tasks. `outbox`: tasks in transactions. `upgrades`: the tasks of
  release 0.4.

Nothing connects at import, or in `manage.py check`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.lazy_imports import lazy_imports

if TYPE_CHECKING:
    from aegis_cluster.integrations.django.backend import TaskBackend as TaskBackend
    from aegis_cluster.integrations.django.execution import workers as workers
    from aegis_cluster.integrations.django.options import task_options as task_options

WORKER_VARIABLE: Final = "DJANGO_AEGIS_WORKER"
"""Takes the arguments of the command to its processes, as JSON."""

__all__, _find = lazy_imports(
    __name__, {"backend": "TaskBackend", "execution": "workers", "options": "task_options"}
)

if not TYPE_CHECKING:
    __getattr__ = _find
