"""Helpers for the handlers of the dashboard: permissions, and pages of lists."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.http.access import AccessControl, request_access
from aegis_cluster.http.data.shapes import ITEMS_MAX
from aegis_cluster.http.responses import Refusal
from aegis_cluster.security.acl.model import CLUSTER_NAME, Kind, Operation, Permission

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall


PAGE: Final = 50


def visibility(call: HttpCall, kind: Kind = Kind.TOPIC) -> Callable[[str], bool]:
    """A function that returns whether the user may see the resource with a name."""
    visit = request_access(call.request)
    known = dict[str, bool]()

    def sees(name: str) -> bool:
        if name not in known:
            known[name] = visit.permits(Operation.DESCRIBE, kind, name)
        return known[name]

    return sees


async def may(call: HttpCall, operation: Operation, kind: Kind, name: str = CLUSTER_NAME) -> bool:
    """Whether to offer the user an action that needs this permission."""
    gate: AccessControl = call.request.app.state.entrance.gate
    return await gate.offers(request_access(call.request), Permission(operation, kind, name))


def filter_text(call: HttpCall) -> str:
    """The text that a list is filtered by, to compare with `casefold`."""
    return call.request.query_params.get("q", "").casefold()


def count(call: HttpCall, name: str = "limit", default: int = PAGE) -> int:
    """Return a parameter as a number. Raises `Refusal`."""
    number = call.number(name)
    if number is not None and not 1 <= number <= ITEMS_MAX:
        raise Refusal(400, f"`{name}` is {number}; allowed: 1 to {ITEMS_MAX}.")
    return number or default


def page[T](call: HttpCall, rows: Sequence[T]) -> list[T]:
    skip = call.number("skip") or 0
    return list(rows[skip : skip + count(call)])
