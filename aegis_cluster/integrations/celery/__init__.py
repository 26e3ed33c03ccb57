"""A broker and a result backend for Celery (extra `celery`).

    app.conf.broker_transport = "aegis_cluster.integrations.celery:Transport"
    app.conf.broker_url = app.conf.result_backend = "aegis://127.0.0.1:7101"

- `transport`, `channel` and `backend` are what kombu and Celery call. They block, and within a task
  with `retries`.
  `ranking` chooses among a channel's queues. `first_task` sends without the engine.
- The others work on the event loop of one of the `engines`. `broker` routes messages by `bindings`,
  to `queues`, whose `reader` holds their locks, and to `mailboxes`. `results` and `chords` store
  values, and `large_values` what is too large for one.

A mailbox is a temporary queue in its consumer's memory.

Nothing connects at import. A sender imports only what it needs, since Airflow sends from new
processes: tests/integrations/celery/test_imports.py lists the modules.
"""

from __future__ import annotations

from kombu.transport import TRANSPORT_ALIASES

from aegis_cluster.integrations.celery.backend import Backend
from aegis_cluster.integrations.celery.transport import Transport
from aegis_cluster.integrations.celery.worker_setup import prepare_workers

__all__ = ["Backend", "Transport"]

TRANSPORT_ALIASES.setdefault("aegis", f"{__name__}:Transport")  # kombu has no entry points
prepare_workers()
