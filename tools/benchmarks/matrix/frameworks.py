"""Celery and Django's tasks, on a cluster."""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING

from tools.benchmarks.matrix.base import Interface

if TYPE_CHECKING:
    from tools.benchmarks.matrix.base import Call, Tickets


def answer(tickets: Tickets) -> int:
    return len(tickets)


class Celery(Interface):
    def enqueue(self, tickets: Tickets) -> Call:
        app = importlib.import_module("celery").Celery(
            broker=self.address.replace("tcp://", "aegis://").replace(",aegis://", ","),
            broker_transport="aegis_cluster.integrations.celery:Transport",
        )
        task = app.task(answer, ignore_result=True)
        return lambda: bool(task.apply_async((tickets,)).id) * len(tickets)


class Django(Interface):
    def enqueue(self, tickets: Tickets) -> Call:
        os.environ["AEGIS_BOOTSTRAP"] = self.address
        if not (settings := importlib.import_module("django.conf").settings).configured:
            backend = {"BACKEND": "aegis_cluster.integrations.django.TaskBackend"}
            settings.configure(TASKS={"default": backend})
            importlib.import_module("django").setup()
        task = importlib.import_module(f"{__package__}.django_task").answer
        return lambda: bool(task.enqueue(tickets).id) * len(tickets)
