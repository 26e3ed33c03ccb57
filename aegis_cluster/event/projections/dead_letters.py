"""The dead letters of a projection.

The projection's database stores which events have failed as a metadata row (*note*), in the
transaction that skips them. The runner that has committed it then publishes them and clears the
note, so only a crash in between repeats one.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.message import Message
from aegis_cluster.errors import MessageTooLarge, UnsupportedPayload
from aegis_cluster.event.target import BuiltinTarget, Target, note_name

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


class UnsentLetters:
    """The note in a projection's target that lists the dead letters to publish."""

    def __init__(self, target: Target, projection: str) -> None:
        self._target = target
        self._builtin = target if isinstance(target, BuiltinTarget) else None
        self._projection = projection
        self._note = note_name("dead letters", projection)

    def read(self) -> list[Failed]:
        read = self._builtin.read_row if self._builtin else self._target.progress
        row = read(self._note)
        return [Failed(*fields) for fields in json.loads(row[1])] if row and row[1] else []

    def add(self, failed: Iterable[Failed]) -> None:
        """Add events in the open transaction."""
        self._write([*self.read(), *failed])

    def remove(self, sent: list[Failed]) -> None:
        """Remove events in a new transaction."""
        with self._target.transaction():
            self._target.progress(self._projection)  # for its lock
            self._write([failed for failed in self.read() if failed not in sent])

    def _write(self, failed: list[Failed]) -> None:
        write = self._builtin.write_row if self._builtin else self._target.note_progress
        write(self._note, 0, json.dumps(failed))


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
        except MessageTooLarge, UnsupportedPayload:
            await store.engine.publish_many(topic, [Message(event.stream, None, headers)])
