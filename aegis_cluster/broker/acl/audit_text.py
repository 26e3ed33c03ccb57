"""Describes for the audit log what an administrative request has changed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import asdict

from aegis_cluster.broker.acl.permissions import REQUEST_PERMISSIONS
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.event_frames import SETTINGS_PREFIX
from aegis_cluster.wire.messages.acls import ChangeRules
from aegis_cluster.wire.messages.audit import DETAIL_CHARS_MAX
from aegis_cluster.wire.messages.delayed import CancelDelayed
from aegis_cluster.wire.messages.events import AppendEvents
from aegis_cluster.wire.messages.groups import CommitOffsets
from aegis_cluster.wire.messages.quotas import ChangeQuotas
from aegis_cluster.wire.messages.subscriptions import OpenSubscription
from aegis_cluster.wire.messages.tokens import AddToken
from aegis_cluster.wire.messages.users import SetUser

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.base import Request


class AuditedChange(NamedTuple):
    """The permission that a change has used.

    resource: a name, or a partition's log id, which stands for its topic.
    """

    operation: Operation
    kind: Kind
    resource: object
    detail: str


def changes_of(request: Request[Any], reply: list[Any]) -> list[AuditedChange]:
    """Return the entries for a request that was answered with these fields."""
    if isinstance(request, AppendEvents):
        return [
            AuditedChange(
                Operation.DELETE,
                Kind.TOPIC,
                append.log,
                f"stream={stream.stream.removeprefix(SETTINGS_PREFIX)}, {stream.marks}",
            )
            for append, result in zip(request.appends, reply[0], strict=True)
            for stream in append.streams
            if result[0] == 0 and stream.hides_events
        ]
    if getattr(request, "dry_run", False) or (isinstance(request, CancelDelayed) and not reply[0]):
        return []
    permission, name = next(
        (permission, name)
        for permission in REQUEST_PERMISSIONS[type(request)].needs
        for name in permission.names(request)
    )
    operation = Operation.DELETE if isinstance(request, CancelDelayed) else permission.operation
    return [AuditedChange(operation, permission.kind, name, detail) for detail in _details(request)]


def _details(request: Request[Any]) -> list[str]:
    """Return the details of as many entries as it takes."""
    details = [""]
    for part in _parts(request):
        if details[-1] and len(details[-1]) + len(part) + 2 > DETAIL_CHARS_MAX:
            details.append("")
        details[-1] += f", {part}" if details[-1] else part
    return details


def _parts(request: Request[Any]) -> list[str]:
    """Only plain names and numbers are logged, because other fields may hold secrets."""
    if isinstance(request, ChangeRules):
        parts = [f"added {rule}" for rule in request.added]
        parts += [f"removed {rule}" for rule in request.removed]
    elif isinstance(request, ChangeQuotas):
        parts = [
            f"user={user} client_id={client_id} {direction} {rate or 'without limit'}"
            for (user, client_id), direction, rate in request.changes
        ]
    elif isinstance(request, CommitOffsets):
        parts = [f"reset {row.topic}/{row.partition} to {row.offset}" for row in request.positions]
    elif isinstance(request, CancelDelayed):
        parts = ["cancelled a delayed message"]  # without its id, so that repeats are summed
    elif isinstance(request, OpenSubscription):
        parts = [f"topic={request.topic}", f"{request.rules}"]
    elif isinstance(request, SetUser):
        parts = [f"user={request.user.name}"]
    elif isinstance(request, AddToken):
        parts = [f"user={request.token.user}", f"id={request.token.id}"]
    else:
        parts = [
            f"{name}={value}"
            for name, value in asdict(request).items()
            if isinstance(value, str | int | dict) and value and name != "token"
        ]
    return parts
