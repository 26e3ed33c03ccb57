"""The names that clients choose for groups, members and transactions."""

from __future__ import annotations

from aegis_cluster.limits import KAFKA_NAME_BYTES_MAX


def fits(name: str | None) -> bool:
    """Whether every version of a response can hold this name. A request may have longer ones."""
    return name is None or len(name.encode()) <= KAFKA_NAME_BYTES_MAX
