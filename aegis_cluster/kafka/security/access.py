"""A client's permissions for one kind of request, by the gateway's copy of the cluster's ACLs.

    access = access_of(gateway, caller, request)
    access.require(Kind.GROUP, request.group_id)  # the operation is the one in `permissions`

The idea: the brokers trust the gateway, whose connections, caches and groups serve all its users at
once. So each handler asks here before it acts for a client, or reveals a name.

The rule it protects: a refusal is the same whether the resource exists or not.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from aegis_cluster.client.admin.acls import AclCache
from aegis_cluster.client.audit import Auditor
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.security.permissions import REQUIRED_PERMISSIONS
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX, USER_NAME_CHARS_MAX
from aegis_cluster.security.acl import model
from aegis_cluster.security.acl.model import (
    ANONYMOUS,
    CLUSTER_NAME,
    Kind,
    Mode,
    Operation,
    Permission,
)
from aegis_cluster.wire.messages import audit

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.kafka.gateway import Caller, Gateway, Peer
    from aegis_cluster.kafka.messages.base import KafkaRequest
    from aegis_cluster.security.acl.authorizer import Authorizer

LISTENER: Final = "kafka"
FIRST_S: Final = 5.0
RENEW_S: Final = 1.0
"""The longest waits for the rules: without a copy, and with one that may be a moment old."""
NAMES_KEPT: Final = 256
OPERATIONS: Final = dict(enumerate(Operation, start=2))
"""The operations by Kafka's numbers."""
_ON: Final = {
    Kind.TOPIC: (3, 4, 5, 6, 7, 8, 10, 11),
    Kind.GROUP: (3, 6, 8, 10, 11),
    Kind.CLUSTER: (5, 7, 8, 9, 10, 11, 12),
}
"""The operations that Kafka has for each kind."""
_CODES: Final = {
    Kind.TOPIC: ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    Kind.GROUP: ErrorCode.GROUP_AUTHORIZATION_FAILED,
    Kind.TRANSACTIONAL_ID: ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    Kind.CLUSTER: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
}


@dataclass(frozen=True, slots=True)
class TopicVisibility:
    """Decides whether a user may see a topic. It is unequal to the one before a change of rules."""

    authorizer: Authorizer
    caller: model.Caller
    version: int

    def __call__(self, topic: str) -> bool:
        return self.authorizer.sees(self.caller, Kind.TOPIC, topic)


class GatewayAcls:
    """The gateway's copy of the rules.

    waiting: events to set when they change.
    """

    def __init__(self, gateway: Gateway) -> None:
        self.copy = AclCache(gateway.cluster)
        self.waiting: dict[asyncio.Event, None] = {}
        self._cluster = gateway.cluster
        self._is_exempt = gateway.settings.is_exempt
        self._accesses: WeakKeyDictionary[Peer, dict[type[Any], Access]] = WeakKeyDictionary()
        self.copy.on_change.append(self._wake)
        self._auditor = Auditor(gateway.cluster, gateway.tasks)
        self._auditor.listen(self.copy.authorizer, LISTENER)
        gateway.tasks.start(self.copy.follow())

    async def ready(self) -> None:
        """Wait for the first copy. Raises `CloseConnection`, because clients take a refusal as
        final."""
        try:
            await self.copy.ready(self._cluster.deadline_in(FIRST_S))
        except AegisError as error:
            raise CloseConnection(f"The cluster's ACLs are not known: {error}") from error

    async def renew(self) -> None:
        """Take the latest changes now, if a node answers."""
        with contextlib.suppress(AegisError):
            await self.copy.refresh(self._cluster.deadline_in(RENEW_S))

    def of(self, peer: Peer, request: type[KafkaRequest[Any]]) -> Access:
        """Return the access of a client that has logged in, or does not have to."""
        accesses = self._accesses.setdefault(peer, {})
        if request not in accesses:
            assert peer.user is not None
            is_trusted = self._is_exempt and not peer.user
            caller = model.Caller(peer.user or ANONYMOUS, model.plain_host(peer.host), is_trusted)
            accesses[request] = Access(self, caller, request)
        return accesses[request]

    def forget(self, peer: Peer) -> None:
        """Drop the accesses of a client that is about to become another user."""
        self._accesses.pop(peer, None)

    def record_failed_login(self, peer: Peer, user: str) -> None:
        if self.copy.acls.mode is not Mode.OFF:
            name = user[:USER_NAME_CHARS_MAX]
            self._auditor.record(
                audit.Event(audit.AuditKind.REFUSED, name, LISTENER, peer.host, "login")
            )

    def _wake(self) -> None:
        for event in self.waiting:
            event.set()


def access_of(gateway: Gateway, caller: Caller, request: KafkaRequest[Any]) -> Access:
    return gateway.state(GatewayAcls).of(caller.connection, type(request))


class Access:
    """One client, in one kind of request. It always decides by the present rules."""

    def __init__(
        self, rules: GatewayAcls, caller: model.Caller, request: type[KafkaRequest[Any]]
    ) -> None:
        self.rules = rules
        self._copy = rules.copy
        self._authorizer = rules.copy.authorizer
        self._caller = caller
        self._request = request.__name__.removesuffix("Request")
        # For some requests, a permission on the cluster suffices.
        self._operations, on_cluster = REQUIRED_PERMISSIONS[request]
        self._instead = [] if on_cluster is None else [Permission(on_cluster, Kind.CLUSTER)]
        self._allowed: set[tuple[Kind, str]] = set()
        """Saves each write and fetch the decision, while the rules are at `_version`."""
        self._version = -1

    def like(self, request: type[KafkaRequest[Any]]) -> Access:
        """Return the access for what this request does in the place of another."""
        return Access(self.rules, self._caller, request)

    @property
    def acls_apply(self) -> bool:
        return self._copy.acls.mode is not Mode.OFF

    # ---- what the request needs; a refusal goes to the audit topic

    def may(self, kind: Kind, name: str = CLUSTER_NAME) -> bool:
        acls = self._copy.acls
        if acls.mode is Mode.OFF:
            return True
        if self._version != acls.version:
            self._version = acls.version
            self._allowed = set()
        if (kind, name) in self._allowed:
            return True
        if not self._authorizer.allows(
            self._caller, self._request, self._need(kind, name), *self._instead
        ):
            return False
        has_capacity = len(self._allowed) < NAMES_KEPT and len(name) <= TOPIC_NAME_CHARS_MAX
        if has_capacity and acls.mode is Mode.ENFORCE:
            self._allowed.add((kind, name))
        return True

    def require(self, kind: Kind, name: str = CLUSTER_NAME) -> None:
        """Raise `Refusal` unless the client `may`."""
        if not self.may(kind, name):
            raise self.refusal(kind, name)

    def refused(self, kind: Kind, names: Iterable[str]) -> set[str]:
        """Return those of the names for which the client lacks the permission."""
        if not self.acls_apply:
            return set()
        return {name for name in dict.fromkeys(names) if not self.may(kind, name)}

    def require_also(self, need: Permission, reported_as: Kind) -> None:
        """Raise `Refusal` without a permission that Kafka does not ask for."""
        if not self._authorizer.allows(self._caller, self._request, need):
            raise Refusal(_CODES[reported_as], str(self._authorizer.forbidden(self._caller, need)))

    def may_some(self, operation: Operation, kind: Kind) -> bool:
        """Whether the client may do this to any resource, or has an ACL on the cluster."""
        on_cluster = self._need(Kind.CLUSTER, CLUSTER_NAME)
        return self._authorizer.allows_any(
            self._caller, self._request, Permission(operation, kind, model.ANY), on_cluster
        )

    def refusal(self, kind: Kind, name: str = "") -> Refusal:
        """Return the error for a missing permission.

        name: "" if the client has not named the resource.
        """
        is_named = bool(name) or kind is Kind.CLUSTER
        error = self._authorizer.forbidden(
            self._caller, self._need(kind, name[:300]), is_named=is_named
        )
        return Refusal(_CODES[kind], str(error))

    def record(self, kind: Kind, name: str = CLUSTER_NAME, detail: str = "") -> None:
        """Record a finished administrative change in the audit topic."""
        self._authorizer.done(self._caller, self._request, self._need(kind, name), detail)

    def _need(self, kind: Kind, name: str) -> Permission:
        return Permission(self._operations[kind], kind, name)

    # ---- what the client may see; nothing is recorded

    def has(self, operation: Operation, kind: Kind, name: str = CLUSTER_NAME) -> bool:
        return self._authorizer.permits(self._caller, Permission(operation, kind, name))

    def sees(self, kind: Kind, name: str = CLUSTER_NAME) -> bool:
        return self._authorizer.sees(self._caller, kind, name)

    def lists(self, kind: Kind, name: str) -> bool:
        """Whether a request that lists resources may name this one."""
        needs = (self._need(kind, name), *self._instead)
        return any(self._authorizer.permits(self._caller, need) for need in needs)

    def operations(self, kind: Kind, name: str = CLUSTER_NAME) -> int:
        """Return Kafka's "authorized operations", which have one bit each."""
        return sum(1 << number for number in _ON[kind] if self.has(OPERATIONS[number], kind, name))

    @property
    def view(self) -> TopicVisibility | None:
        """Return the client's view of the topics. None: no topic is hidden."""
        acls = self._copy.acls
        if acls.mode is not Mode.ENFORCE:
            return None
        return TopicVisibility(self._authorizer, self._caller, acls.version)
