"""Stores the ids of failed records that a stream processor skips instead of stopping at them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import structs

from aegis_cluster.basics import arguments
from aegis_cluster.errors import GroupNotFound, Misuse
from aegis_cluster.stream.builder import check_name
from aegis_cluster.stream.common.failure_ids import topic_in
from aegis_cluster.stream.deployments.application import Application

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

SKIPS_MAX: Final = 1_000
"""Older ids are forgotten."""


async def skip_failure(engine: StreamingEngine, application_id: str, failure_id: str) -> None:
    """Let an application continue without the record, window or row at which it has stopped, from
    the next start of its workers on. If that no longer fails, it is processed.

    failure_id: as the error names it; `ProcessingFailed` has it in `details["skip"]`.

    Raises `GroupNotFound`, `Misuse`.
    """
    arguments.engine(engine, "skip_failure")
    check_name("application_id", application_id)
    topic = topic_in(arguments.name(failure_id, "failure_id"))
    if topic is None:
        raise Misuse(
            f"{failure_id!r:.80} is no id of a failure. Copy it from the error; one looks like"
            " orders/0@17, or result-3fa9c2d41b07."
        )
    app = Application(engine, application_id)
    # The deployment is the application's stored topology.
    while failure_id not in (stored := await app.deployment()).skips:
        if not stored.number:
            raise GroupNotFound(f"There is no stream processor {app.id!r}.", group=app.id)
        if topic not in ("", *stored.sources, *stored.repartitions):
            raise Misuse(f"{app.id} does not read {topic}, but {', '.join(stored.sources)}.")
        skips = (*stored.skips, failure_id)[-SKIPS_MAX:]
        await app.store(structs.replace(stored, skips=skips))
