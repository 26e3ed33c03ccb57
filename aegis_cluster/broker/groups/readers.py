"""Stores the user of a group member with topic patterns, so that they match only readable topics.

The user (the reader) is kept as one more entry in the member's topics, which no topic's name can
match. So it is stored with them, and another user counts as another subscription.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aegis_cluster.security.acl.model import Caller

_SIGN: Final = "\0"


def with_reader(topics: Sequence[str], reader: Caller) -> tuple[str, ...]:
    return (f"{_SIGN}{reader.host}{_SIGN}{reader.user}", *topics)


def without_reader(topics: Sequence[str]) -> tuple[str, ...]:
    return tuple(topic for topic in topics if not topic.startswith(_SIGN))


def reader_in(topics: Sequence[str]) -> Caller | None:
    """Return the user in a member's sorted topics. None: its patterns match all topics."""
    entry = next((topic for topic in topics[:2] if topic.startswith(_SIGN)), None)
    if entry is None:
        return None
    host, _, user = entry[1:].partition(_SIGN)
    return Caller(user, host)
