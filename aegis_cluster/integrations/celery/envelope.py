"""A message of kombu, as it is stored: its body is the payload, and all else one header."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kombu.utils import json

if TYPE_CHECKING:
    from aegis_cluster.client.message import Message
    from aegis_cluster.client.tasks.options import Priority

HEADER: Final = "kombu"
IN_LINE_HEADER: Final = "kombu-in-line"
"""Marks a task with an `eta` that first waits behind the tasks before it; see `queues`."""
SENT_HEADER: Final = "kombu-sent"
"""When a task with an `eta` was sent, in milliseconds since 1970; see `revocations`."""
REVOKED: Final = "aegis_revoked"
"""A property of a fetched task that was revoked while it waited."""
REFERENCE_MARK: Final = b"\0aegis-chunks:"
"""Begins a body or result that is stored elsewhere; see `large_values`. No serializer writes it."""
TRANSIENT: Final = 1
"""The delivery mode of messages that may be lost."""
REDIS_STEP: Final = 3
"""On Redis, the priorities below this one are alike."""


class Envelope(NamedTuple):
    """A message of Celery, with its properties.

    properties: those of AMQP, with the `delivery_info` that names exchange and routing key.
    """

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]

    @classmethod
    def of(cls, message: Message) -> Envelope:
        """A message that kombu has not sent becomes plain data, which Celery logs and rejects."""
        body = message.payload
        with suppress(KeyError, TypeError, ValueError, RecursionError):
            fields = json.loads(message.headers[HEADER])
            envelope = cls(body, *(fields[name] for name in cls._fields[1:]))
            dicts = (
                envelope.headers,
                envelope.properties,
                dict(envelope.properties)["delivery_info"],
            )
            if isinstance(body, bytes) and all(isinstance(part, dict) for part in dicts):
                return envelope
        return cls(repr(body).encode(), "application/data", "binary", {}, {"delivery_info": {}})

    def stored(self) -> tuple[bytes, dict[str, str]]:
        """Return the payload and the headers."""
        fields = dict(zip(self._fields[1:], self[1:], strict=True))
        return self.body, {HEADER: json.dumps(fields)}

    @property
    def is_task(self) -> bool:
        return "task" in self.headers

    @property
    def is_notice(self) -> bool:
        """Whether it is an event or a reply, for which no sender has to wait."""
        return self.properties.get("delivery_mode") == TRANSIENT and not self.is_task

    @property
    def priority_number(self) -> int:
        try:
            return int(self.properties.get("priority") or 0)
        except TypeError, ValueError:
            return 0

    def priority(self, highest: int | None) -> Priority:
        """Return the name for its number. No two tasks swap their order by that.

        highest: the queue's `x-max-priority`, with which numbers count as on RabbitMQ. Otherwise
            they count as on Redis, where 0 is the first and also the default.
        """
        number = self.priority_number
        if not highest:
            return "normal" if number < REDIS_STEP else "low"
        return "low" if number <= 0 else "normal" if number <= highest / 2 else "high"

    @property
    def eta(self) -> datetime | None:
        """Like a worker, it takes a time without a zone for UTC. A worker reports a wrong one."""
        try:
            eta = datetime.fromisoformat(self.headers.get("eta") or "")
        except TypeError, ValueError:
            return None
        return eta if eta.tzinfo else eta.replace(tzinfo=UTC)
