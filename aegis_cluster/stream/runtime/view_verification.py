"""Compares each translated SQL view with its source database's answer, after its first load."""

from __future__ import annotations

import asyncio
import logging
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import last_values
from aegis_cluster.stream.views.verify.verification import CheckedView, ViewVerification

if TYPE_CHECKING:
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks

LOG = logging.getLogger(__name__)
POLL_INTERVAL_S: Final = 0.5
WAIT_S: Final = 600.0
NAMED_ROWS: Final = 3


async def verify_first_loads(tasks: ActiveTasks) -> None:
    """Run until cancelled. What could not be verified is tried again at the next start."""
    tried: dict[str, object] = {}
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        for step in [step for _, task in tasks.items() for step in task.views]:
            is_translated = step.node.spec.origin and step.plan and not step.is_computed
            if not (is_translated and step.has_result) or step.error:
                continue
            assert step.plan is not None
            if tried.get(step.node.name) != (queries := step.plan.view.queries):
                tried[step.node.name] = queries
                try:
                    await _verify(tasks, step.node, queries)
                except AegisError as error:
                    LOG.warning("View %s is not verified. %s", step.node.name, error)


async def _verify(tasks: ActiveTasks, node: Any, translation: object) -> None:
    engine = tasks.engine
    view = node.spec
    query = view.origin
    topic = tasks.layout.topology.shown_topic
    key = f"verified {node.name}"
    digest = blake2b(repr(translation).encode(), digest_size=8).digest()
    if digest in (await last_values(engine, TopicPartition(topic, 0), [key.encode()])).values():
        return
    verification = ViewVerification(
        engine, tasks.application_id, view.feeds[0], query.address, None, WAIT_S
    )
    found = await verification.verify(
        CheckedView.of(node.name, query.text, query.outline, view.refresh_ms)
    )
    if found.verdict == "equal":
        await engine.publish(topic, digest, key=key)
        LOG.info("View %s equals the answer of %s.", node.name, query.title)
    elif found.verdict == "unknown":
        LOG.warning("View %s is not verified. %s", node.name, found.note)
    else:
        query.objection = "a difference at its first load"
        rows = " ".join(found.lines(NAMED_ROWS))
        text = "View %s differs from the answer of %s, which computes it from now on. %s"
        LOG.error(text, node.name, query.title, rows)
