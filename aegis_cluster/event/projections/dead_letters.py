"""The dead letters of a projection.

The target stores which events have failed in the transaction that skips them. The runner that has
committed it then publishes them and clears the note, so only a crash in between repeats one.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.message import Message
from aegis_cluster.errors import MessageTooLarge, UnsupportedPayload

if TYPE_CHECKING:
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.store import EventStore

ERROR_CHARS_MAX: Final = 1_000


class Failed(NamedTuple):
    """An event that a projection has skipped, and why."""

    stream: str
    version: int
    event_type: str
    event_id: str
    partition: int
    offset: int
    error: str

    @classmethod
    def of(cls, event: Event, error: Exception) -> Failed:
        """The text of an error may quote data, which must stay erasable if it is a subject's."""
        text = type(error).__name__ + ("" if event.subject else f": {str(error).strip()}")
        text = text[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()
        return cls(
            event.aggregate_id or "", event.version or 0, event.event_type, str(event.event_id),
            event.partition or 0, event.offset or 0, text,
        )  # fmt: skip

    def __str__(self) -> str:
        return f"version {self.version} of stream {self.stream!r} ({self.event_type})"


def failed_in(note: str | None) -> list[Failed]:
    return [Failed(*fields) for fields in json.loads(note or "[]")]


async def publish(store: EventStore, topic: str, projection: str, failed: list[Failed]) -> None:
    """Send each event's data, or nothing if that is a subject's, too large, or gone."""
    for event in failed:
        headers = {name: str(value) for name, value in event._asdict().items()}
        headers |= {"projection": projection, "topic": store.topic}
        loaded = await store.load(event.stream, from_version=event.version, limit=1)
        data = [
            candidate.data
            for candidate in loaded
            if candidate.version == event.version and candidate.subject is None
        ]
        try:
            await store.engine.publish_many(
                topic, [Message(event.stream, data[0] if data else None, headers)]
            )
        except (MessageTooLarge, UnsupportedPayload):
            await store.engine.publish_many(topic, [Message(event.stream, None, headers)])
