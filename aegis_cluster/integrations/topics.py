"""Creates topics at their first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine


async def topic_exists(engine: StreamingEngine, topic: str, timeout: float | None = None) -> bool:
    """Only a topic that this engine does not know costs a request."""
    await engine.cluster.look_up([topic], engine.deadline(timeout))
    return topic in engine.cluster.metadata.topics


async def ensure_topic(
    engine: StreamingEngine, topic: str, timeout: float | None = None, **options: Any
) -> bool:
    """Create a topic unless it exists. Returns whether it was missing."""
    if await topic_exists(engine, topic, timeout):
        return False
    await engine.create_topic(topic, exist_ok=True, timeout=timeout, **options)
    await topic_exists(engine, topic, timeout)  # another process may have been faster
    return True
