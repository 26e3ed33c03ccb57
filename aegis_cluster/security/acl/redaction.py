"""Takes the names of topics that a user may not see out of the nodes' reports."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC

REDACTED: Final = "The details are for users who may see all topics."


def visible_damage(
    row: dict[str, Any], sees_topic: Callable[[str], bool], sees_all: Callable[[], bool]
) -> dict[str, Any]:
    """Return one of the problems in a shard's status, as a user may see it."""
    if row["topic"] and not sees_topic(row["topic"]):
        return row | {"topic": HIDDEN_TOPIC, "why": f"A hidden topic has a problem. {REDACTED}"}
    if "advice" in row and not sees_all():
        return row | {"advice": ""}  # it names a topic
    if row.get("about") != "other disk" or sees_all():
        return row
    return row | {"why": f"The disk of another node is full. {REDACTED}"}
