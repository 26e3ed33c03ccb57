"""The authorizer of a listener, which applies the cluster's ACL mode and reports to the audit."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.ids import is_internal_topic
from aegis_cluster.security.acl import advice
from aegis_cluster.security.acl.model import BACK_UP, Kind, Mode, Operation, Permission
from aegis_cluster.security.acl.rules import decide, decide_for_any

if TYPE_CHECKING:
    from aegis_cluster.errors import Forbidden
    from aegis_cluster.security.acl.model import Caller, Rule
    from aegis_cluster.security.acl.table import Acls


class AccessResult(StrEnum):
    REFUSED = "refused"
    WOULD_REFUSE = "would_refuse"
    """The request was served, because the mode is `AUDIT`."""
    DONE = "done"
    """An administrative change was carried out."""


class AuditEvent(NamedTuple):
    """A refusal or an administrative change.

    request: its name in its protocol.
    rule: the one that denies.
    detail: what was changed.
    """

    caller: Caller
    request: str
    need: Permission
    outcome: AccessResult
    rule: Rule | None = None
    detail: str = ""
    listener: str = ""
    """The listener of the gateway which has sent the request for its user."""


class Authorizer:
    """Decides about requests.

    acls: returns the present ones.
    listeners: each gets every `AuditEvent`, without a rate limit.
    """

    def __init__(self, acls: Callable[[], Acls]) -> None:
        self.acls = acls
        self.listeners: list[Callable[[AuditEvent], None]] = []

    def permits(self, caller: Caller, need: Permission) -> bool:
        """Whether this would be served. Nothing is reported, so it suits the filter of a list."""
        acls = self.acls()
        return acls.mode is not Mode.ENFORCE or decide(acls.rules, caller, need).is_allowed

    def sees(self, caller: Caller, kind: Kind, name: str) -> bool:
        """Whether a resource may appear in replies to the caller."""
        return self.permits(caller, Permission(Operation.DESCRIBE, kind, name))

    def sees_topic(self, caller: Caller, name: str) -> bool:
        """As `sees`, for native clients, which all have to find the coordinators' partitions. A
        backup has to find all."""
        return (
            is_internal_topic(name)
            or self.sees(caller, Kind.TOPIC, name)
            or self.permits(caller, BACK_UP)
        )

    def allows(self, caller: Caller, request: str, need: Permission, *instead: Permission) -> bool:
        """Whether to serve a request. A refusal is reported.

        instead: other permissions, any of which is also sufficient.
        """
        acls = self.acls()
        if acls.mode is Mode.OFF:
            return True
        decision = decide(acls.rules, caller, need)
        if decision.is_allowed or any(decide(acls.rules, caller, n).is_allowed for n in instead):
            return True
        return self.refuse(caller, request, need, decision.rule)

    def allows_any(
        self, caller: Caller, request: str, need: Permission, *instead: Permission
    ) -> bool:
        """As `allows`, if it is enough that `need` holds for some resource of its kind."""
        acls = self.acls()
        if acls.mode is Mode.OFF:
            return True
        if any(decide(acls.rules, caller, other).is_allowed for other in instead):
            return True
        decision = decide_for_any(acls.rules, caller, need.operation, need.kind)
        return decision.is_allowed or self.refuse(caller, request, need, decision.rule)

    def require(self, caller: Caller, request: str, need: Permission, *instead: Permission) -> None:
        """As `allows`, but raise `Forbidden`, which names the resource."""
        if not self.allows(caller, request, need, *instead):
            raise self.forbidden(caller, need)

    def done(self, caller: Caller, request: str, need: Permission, detail: str = "") -> None:
        """Report an administrative change, unless the mode is `OFF`."""
        if self.acls().mode is not Mode.OFF:
            self.report(AuditEvent(caller, request, need, AccessResult.DONE, None, detail))

    def report(self, event: AuditEvent) -> None:
        for listener in self.listeners:
            listener(event)

    def refuse(
        self, caller: Caller, request: str, need: Permission, rule: Rule | None = None
    ) -> bool:
        """Report that a need is not met. Returns whether to serve the request all the same."""
        is_served = self.acls().mode is Mode.AUDIT
        outcome = AccessResult.WOULD_REFUSE if is_served else AccessResult.REFUSED
        self.report(AuditEvent(caller, request, need, outcome, rule))
        return is_served

    def forbidden(self, caller: Caller, need: Permission, *, is_named: bool = True) -> Forbidden:
        """Return the error for a need that is not met; see `advice.forbidden`."""
        is_allowed, rule = decide(self.acls().rules, caller, need)
        denying = rule if rule and not is_allowed and rule.kind is need.kind else None
        return advice.forbidden(caller.user, need, denying, is_named=is_named)
