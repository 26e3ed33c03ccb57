"""The lags of many groups or subscriptions, for a list of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.client.admin.status import SHARD_TIMEOUT_S, take_status_snapshot
from aegis_cluster.client.read.lag import ask_lag, group_lag

if TYPE_CHECKING:
    from aegis_cluster import GroupDescription, StreamingEngine
    from aegis_cluster.client.read.lag import GroupLag

LAG_S: Final = 5.0
"""The longest wait for a lag. A partition without a leader must not hold up the list."""


async def group_lags(engine: StreamingEngine, groups: Sequence[GroupDescription]) -> list[GroupLag]:
    cluster = engine.cluster
    topics = sorted({topic for group in groups for topic in group.topics})
    if not topics:
        return [group_lag(group, {}, {}) for group in groups]
    await cluster.look_up(topics, engine.deadline(None))
    bounds = (
        await take_status_snapshot(cluster, cluster.deadline_in(SHARD_TIMEOUT_S), topics)
    ).bounds
    deadline = cluster.deadline_in(min(LAG_S, engine.request_timeout))
    return await map_concurrently(lambda group: ask_lag(cluster, group, bounds, deadline), groups)


def note_unknown(reasons: Mapping[str, str | None]) -> None:
    """Say why lags are unknown, once for each reason.

    reasons: by name.
    """
    for reason in dict.fromkeys(filter(None, reasons.values())):
        first, *others = (name for name, why in reasons.items() if why == reason)
        more = f" (and {len(others)} more)" if others else ""
        note(f"The lag of {first}{more} is unknown: {reason}")
