"""Says in a few words what an administrative request has changed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict

from aegis_cluster.wire.messages.rights import ChangeRules
from aegis_cluster.wire.messages.tokens import AddToken
from aegis_cluster.wire.messages.users import SetUser

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.base import Request

DETAIL_CHARS_MAX: Final = 500


def detail_of(request: Request[Any]) -> str:
    """Only plain names and numbers are told, because other fields may hold secrets."""
    if isinstance(request, ChangeRules):
        parts = [f"added {rule}" for rule in request.added]
        parts += [f"removed {rule}" for rule in request.removed]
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
    return ", ".join(parts)[:DETAIL_CHARS_MAX]
