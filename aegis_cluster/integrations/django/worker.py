"""The module that each process of `manage.py aegis_worker` loads. Importing it sets up Django.

With `DJANGO_SETTINGS_MODULE`, `aegis worker aegis_cluster.integrations.django.worker:jobs` does the
same as the command.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import pkgutil
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django.conf import settings

from aegis_cluster.errors import ConfigError
from aegis_cluster.integrations.django import WORKER_VARIABLE
from aegis_cluster.integrations.django.setup import set_up

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

_GIVEN: Final = json.loads(os.environ.get(WORKER_VARIABLE, "{}"))


async def _tasks(engine: StreamingEngine) -> Sequence[object]:
    return await asyncio.to_thread(_jobs_of_backend, engine.cluster.metadata.cluster_id)


def _jobs_of_backend(cluster_id: str) -> Sequence[object]:
    from django.tasks import task_backends

    from aegis_cluster.integrations.django.execution import Executor
    from aegis_cluster.sync.engine import portal_and_engine

    backend = task_backends[_GIVEN.get("backend", "default")]
    jobs = Executor(backend).jobs(_GIVEN.get("queues", []))
    if portal_and_engine(backend.engine)[1].cluster.metadata.cluster_id != cluster_id:
        raise ConfigError(f"TASKS names another cluster; give --bootstrap {backend.bootstrap}.")
    return jobs


def _log_once() -> None:
    """With `DEBUG`, Django's default handler would repeat the lines of the worker's log."""
    if not settings.LOGGING:
        logger = logging.getLogger("django")
        logger.handlers = [handler for handler in logger.handlers if handler.name != "console"]
        logger.setLevel(logging.NOTSET)  # so that --log-level applies


sys.path[:] = dict.fromkeys([*_GIVEN.get("path", []), *sys.path])
set_up(_GIVEN.get("started_by", {}), skip_checks=_GIVEN.get("skip_checks", False))
_log_once()
jobs = pkgutil.resolve_name(_GIVEN["target"]) if _GIVEN.get("target") else _tasks
