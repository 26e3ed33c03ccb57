"""The events that the audit topic records, and the request that takes them there."""

from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from aegis_cluster.wire.messages.base import EmptyReply, Number, Request
from aegis_cluster.wire.protocol import Api

TEXT_CHARS_MAX: Final = 300
DETAIL_CHARS_MAX: Final = 1_000
ENTRIES_MAX: Final = 64
"""The most entries in one request."""

_Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]


class AuditKind(StrEnum):
    CHANGE = "act"
    """An administrative request that was allowed."""
    REFUSED = "refused"
    WOULD_REFUSE = "would_refuse"
    """Served in audit mode, although the rules are against it."""
    LEFT_OUT = "left_out"
    """Counts events that exceeded the rate; `detail` is their kind."""


class Event(NamedTuple):
    """An audit event.

    door: the listener: "native", "kafka" or "http".
    host: the caller's address, if it is known.
    operation, resource, name: the permission that was needed.
    detail: never a secret.
    """

    kind: AuditKind
    user: _Text
    door: _Text
    host: _Text = ""
    request: _Text = ""
    operation: _Text = ""
    resource: _Text = ""
    name: _Text = ""
    detail: Annotated[str, Meta(max_length=DETAIL_CHARS_MAX)] = ""


class AuditEntry(NamedTuple):
    """An audit entry.

    times: how often the event has happened since its last entry.
    age_ms: since the first.
    """

    event: Event
    times: Number
    age_ms: Number


class RecordAudit(Request[EmptyReply]):
    """A gateway hands entries to its node, or a broker to the leader of the audit topic."""

    api = Api.AUDIT_RECORD
    entries: Annotated[list[AuditEntry], Meta(max_length=ENTRIES_MAX)]
