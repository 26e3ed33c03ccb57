"""The permissions that each route needs, and the gate that every request passes before its handler.

The rule it protects: a gateway has only routes that say what they need. The gateway reads with its
own key and keeps what it has read for all users, so a handler shows only what its `RequestAccess`
permits.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.routing import Route

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.admin.acls import AclCache
from aegis_cluster.client.audit import Auditor
from aegis_cluster.errors import AegisError
from aegis_cluster.http.authentication import Logins, read_login, unauthorized
from aegis_cluster.http.notes import Notes
from aegis_cluster.http.proxy import NO_PROXY, Proxy
from aegis_cluster.http.responses import path_parameter
from aegis_cluster.http.sessions import SESSION_HEADER, Sessions
from aegis_cluster.security.acl.model import ANONYMOUS, Caller, Kind, Operation, Permission
from aegis_cluster.wire.messages import audit

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from aegis_cluster.client.session import Session
    from aegis_cluster.security.acl.authorizer import Authorizer

LISTENER: Final = "http"
"""The name of this listener in the audit log."""
RULES_S: Final = 10.0
NODE_RULES_S: Final = 1.0
NEWEST_S: Final = 0.25
"""How long a request waits for the newest ACLs. So a script can add one, and use it at once."""
SEE_NODES: Final = Permission(Operation.DESCRIBE, Kind.CLUSTER)

log = logging.getLogger(__name__)


class AccessLevel(Enum):
    """The access level of a route that has no permission of its own."""

    TO_ALL = auto()
    """The route needs no authentication."""
    TO_USERS = auto()
    """A login. The answer has only what that user may see."""
    TO_MONITORS = auto()
    """`SEE_NODES`, but not at the address for metrics, nor while the node waits for the others."""


class RoutePermission(NamedTuple):
    """An operation on the resource that this part of the path names; "": on the cluster."""

    operation: Operation
    kind: Kind = Kind.CLUSTER
    part: str = ""

    def need(self, request: Request) -> Permission:
        need = Permission(self.operation, self.kind)
        return need._replace(name=path_parameter(request, self.part)) if self.part else need


type RouteRequirement = AccessLevel | RoutePermission
type Handler = Callable[[Request], Awaitable[Response]]


class DeclaredRoute(Route):
    """A route.

    methods: for each, what it needs and its handler.
    """

    def __init__(self, path: str, methods: Mapping[str, tuple[RouteRequirement, Handler]]) -> None:
        super().__init__(path, self._respond, methods=list(methods))
        self.needs = {method: needs for method, (needs, _) in methods.items()}
        self.handlers = {method: handler for method, (_, handler) in methods.items()}

    async def _respond(self, request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        listener: GatewayListener = request.app.state.entrance
        await listener.admit(request, f"{method} {self.path}", self.needs[method])
        return await self.handlers[method](request)


class RequestAccess(NamedTuple):
    """One request, by its method and route, and who has sent it.

    need: the permission that the route requires.
    """

    authorizer: Authorizer
    caller: Caller
    request: str
    need: Permission
    is_monitor: bool

    def permits(self, operation: Operation, kind: Kind, name: str) -> bool:
        """Whether this would be served. Nothing is reported."""
        return self.authorizer.permits(self.caller, Permission(operation, kind, name))

    def allows(self, need: Permission, *instead: Permission) -> bool:
        return self.authorizer.allows(self.caller, self.request, need, *instead)

    def require(self, need: Permission, *instead: Permission) -> None:
        """Check a permission. Raises `Forbidden`."""
        self.authorizer.require(self.caller, self.request, need, *instead)

    def done(self, detail: str) -> None:
        """Report that the request has changed something."""
        self.authorizer.done(self.caller, self.request, self.need, detail)


def request_access(request: Request) -> RequestAccess:
    access: RequestAccess = request.state.visit
    return access


async def reauthorize(request: Request) -> None:
    """Check the login and permission of a stream again. Raises `Refusal`, `Forbidden`."""
    access = request_access(request)
    listener = request.app.state.entrance
    if await listener.caller_of(request) != access.caller:
        raise unauthorized("The session has ended.")
    if not access.authorizer.permits(access.caller, access.need):
        access.require(access.need)


class AccessControl:
    """The logins and the ACLs (rules), as one gateway knows them."""

    is_local = False
    """Whether it is that of `aegis ui`."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._tasks = Tasks()
        self._warning = RepeatedWarning(log)
        self.acls = AclCache(session.cluster)
        self.logins = Logins(session, self._login_failed)
        self.notes = Notes(None if self.is_local else session)
        self._auditor = Auditor(session.cluster, self._tasks)
        self._auditor.listen(self.acls.authorizer, LISTENER)

    async def load_acls(self, seconds: float) -> None:
        """Learn the newest changes, unless the node is slow. Raises `Unavailable` if no node has
        given the rules at all."""
        if self.acls.is_known:
            await asyncio.wait([self._tasks.once("refresh", self._refresh)], timeout=NEWEST_S)
        await self.acls.ready(self.session.cluster.deadline_in(seconds))
        self._tasks.once("follow", self.acls.follow)

    async def offers(self, access: RequestAccess, need: Permission) -> bool:
        """Whether the dashboard should offer an action that needs this permission."""
        return access.authorizer.permits(access.caller, need)

    async def _refresh(self) -> None:
        with suppress(AegisError):
            await self.acls.refresh(self.session.cluster.deadline_in(RULES_S))

    def _login_failed(self, name: str, host: str) -> None:
        who = f"as {name!r}" if name else "with a token"
        self._warning.warn("login", f"Authentication {who} from {host} has failed.")
        self._auditor.record(audit.Event(audit.AuditKind.REFUSED, name, LISTENER, host, "login"))

    async def close(self) -> None:
        await self._tasks.close()
        await self.notes.close()
        await self.logins.close()


class GatewayListener(NamedTuple):
    """One address of a gateway.

    has_users: clients must log in, whatever the ACLs say.
    is_monitor: it is the address for metrics, where a client need not log in.
    has_keys: the node has some, so logins count even where clients need none.
    is_closed: clients must log in unless ACLs name the anonymous user.
    is_exempt: the listener is in `without_login`.
    sessions: those of the dashboard, if it is served.
    """

    gate: AccessControl
    has_users: bool
    is_monitor: bool = False
    proxy: Proxy = NO_PROXY
    has_keys: bool = False
    is_closed: bool = False
    is_exempt: bool = False
    sessions: Sessions | None = None

    @property
    def has_logins(self) -> bool:
        return self.has_users or self.has_keys

    async def admit(self, request: Request, name: str, needs: RouteRequirement) -> None:
        """Give the request its `RequestAccess`. Raises `Refusal`, `Forbidden`, `Unavailable`."""
        if needs is AccessLevel.TO_ALL:
            return
        caller = await self.caller_of(request)
        acls = self.gate.acls
        need = needs.need(request) if isinstance(needs, RoutePermission) else SEE_NODES
        access = request.state.visit = RequestAccess(
            acls.authorizer, caller, name, need, self.is_monitor
        )
        if needs is not AccessLevel.TO_MONITORS:
            await self.gate.load_acls(RULES_S)
        elif self.is_monitor:
            return
        else:
            with suppress(AegisError):
                await self.gate.load_acls(NODE_RULES_S)
        if needs is not AccessLevel.TO_USERS and acls.is_known:
            access.require(need)

    def host_of(self, request: Request) -> str:
        forwarded_for = request.headers.getlist("x-forwarded-for")
        return self.proxy.client(request.client.host, forwarded_for) if request.client else ""

    async def caller_of(self, request: Request) -> Caller:
        host = self.host_of(request)
        # A session comes first, because a browser never forgets a Basic login.
        if self.sessions is not None and SESSION_HEADER in request.headers:
            if user := await self.sessions.user_of(request):
                return Caller(user, host)
        elif self.has_logins and (header := request.headers.get("authorization")):
            return Caller((await self.gate.logins.verify(read_login(header), host)).user, host)
        if await self.admits_anonymous():
            return Caller(ANONYMOUS, host, is_trusted=self.is_exempt)
        raise self.gate.logins.missing()

    async def admits_anonymous(self) -> bool:
        if self.is_monitor or self.is_exempt:
            return True
        if self.has_users or not self.is_closed:
            return not self.has_users
        with suppress(AegisError):
            await self.gate.load_acls(NODE_RULES_S)
        return self.gate.acls.names_anonymous
