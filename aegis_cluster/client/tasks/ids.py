"""The IDs of tasks: `TOPIC:LOG.OFFSET.STAMP.SEAL` for a position, and otherwise `TOPIC:NAME`.

An ID that is a position costs nothing to keep while its task waits. Its stamp, the end of the
message's timestamp, distinguishes it from a task that got the same position after a restore.

Applications show a result to whoever has its ID, so that must not be guessable. The seal is a hash
of 128 bits, keyed with the random token of the topic, so it can be checked even when the message is
gone. A task of release 0.7 has none. The others are marked, so that they are not found without it.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.wire.messages.tasks import key_named
from aegis_cluster.wire.task_header import NAME_CHARS_MAX, TaskHeader, header_in

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record

_PLACE: Final = re.compile(
    r"((?:0|[1-9][0-9]{0,17})\.(?:0|[1-9][0-9]{0,17}))\.([0-9a-f]{8})(?:\.([0-9a-f]{32}))?"
)
_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
_STAMPS: Final = 16**8


class TaskId(NamedTuple):
    """A parsed ID.

    stamp, seal: None for a name.
    """

    topic: str
    key: str
    stamp: int | None = None
    seal: str | None = None

    def time_near(self, now_ms: int) -> int:
        """Return the timestamp of the task's message, if that is from the last 49 days."""
        ahead_ms = now_ms + 3_600_000
        return ahead_ms - (ahead_ms - (self.stamp or 0)) % _STAMPS

    def matches(self, record: Record) -> bool:
        """Whether this is the ID of the message at its position."""
        header = header_in(record.headers)
        if header is None or self.stamp is None:
            return header is not None
        is_sealed = self.seal is not None
        return self.stamp == record.timestamp_ms % _STAMPS and is_sealed == header.terms.is_sealed

    def is_forged(self, topic: TopicInfo) -> bool:
        if self.seal is None:
            return False
        return not hmac.compare_digest(self.seal, _seal(topic, f"{self.key}.{self.stamp:08x}"))


def _seal(topic: TopicInfo, place: str) -> str:
    text = f"{topic.token}\0{topic.random_id.hex()}\0{place}"
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def id_at(topic: TopicInfo, log: int, offset: int, timestamp_ms: int, *, is_sealed: bool) -> str:
    place = f"{log}.{offset}.{timestamp_ms % _STAMPS:08x}"
    return f"{topic.name}:{place}.{_seal(topic, place)}" if is_sealed else f"{topic.name}:{place}"


def id_of(topic: TopicInfo, log: int, record: Record, header: TaskHeader | None = None) -> str:
    """Return the ID of a task's message, whose header the caller may know."""
    terms = (header or header_in(record.headers) or TaskHeader()).terms
    if terms.name:
        return id_named(topic.name, terms.name)
    return id_at(topic, log, record.offset, record.timestamp_ms, is_sealed=terms.is_sealed)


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
    if place is None:
        return TaskId(topic, key_named(name))
    return TaskId(topic, place[1], int(place[2], 16), place[3])
