"""The IDs of tasks: `TOPIC:LOG.OFFSET.STAMP` for a position, and otherwise `TOPIC:NAME`.

An ID that is a position costs nothing to keep while its task waits. Its stamp, the end of the
message's timestamp, distinguishes it from a task that got the same position after a restore.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.wire.messages.tasks import key_named
from aegis_cluster.wire.task_header import NAME_CHARS_MAX

_PLACE: Final = re.compile(r"((?:0|[1-9][0-9]{0,17})\.(?:0|[1-9][0-9]{0,17}))\.([0-9a-f]{8})")
_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
_STAMPS: Final = 16**8


class TaskId(NamedTuple):
    """A parsed ID.

    stamp: None for a name.
    """

    topic: str
    key: str
    stamp: int | None = None

    def time_near(self, now_ms: int) -> int:
        """Return the timestamp of the task's message, if that is from the last 49 days."""
        ahead_ms = now_ms + 3_600_000
        return ahead_ms - (ahead_ms - (self.stamp or 0)) % _STAMPS

    def matches(self, timestamp_ms: int) -> bool:
        return self.stamp in (None, timestamp_ms % _STAMPS)


def id_at(topic: str, log: int, offset: int, timestamp_ms: int) -> str:
    return f"{topic}:{log}.{offset}.{timestamp_ms % _STAMPS:08x}"


def id_named(topic: str, name: str) -> str:
    return f"{topic}:{name}"


def is_position(name: str) -> bool:
    return _PLACE.fullmatch(name) is not None


def parse_id(text: str) -> TaskId | None:
    """Return None for what no task can have as its ID."""
    topic, _, name = text.partition(":")
    if not (_TOPIC.fullmatch(topic) and 0 < len(name) <= NAME_CHARS_MAX and is_unicode(name)):
        return None
    place = _PLACE.fullmatch(name)
    return TaskId(topic, place[1], int(place[2], 16)) if place else TaskId(topic, key_named(name))
