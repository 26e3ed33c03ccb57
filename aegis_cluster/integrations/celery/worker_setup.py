"""Adapts Celery's workers to this broker, and the Aegis client to those workers."""

from __future__ import annotations

from typing import Any

from celery import concurrency, signals

from aegis_cluster.host import task_process


def prepare_workers() -> None:
    signals.worker_init.connect(_worker_starts)
    signals.worker_process_init.connect(_pool_starts)


def _worker_starts(sender: Any, **_: object) -> None:
    from celery.concurrency.prefork import TaskPool
    from celery.worker.consumer import Gossip, Mingle

    # Without mingle, a new worker would run the delayed tasks that were revoked before its start.
    for step in (Mingle, Gossip):
        step.compatible_transports.add("aegis")
    # The client has to know which processes run tasks, since a task may freeze or kill its process.
    if issubclass(concurrency.get_implementation(sender.pool_cls), TaskPool):
        task_process.leave_tasks_to_children()


def _pool_starts(**_: object) -> None:
    task_process.dedicate_to_tasks()
