"""The dashboard of `aegis ui`: a gateway on this machine that acts with the command's client key.

Only who has the secret of its link gets the permissions of that key. The page signs in with the
secret, and other programs send it as a bearer token.

An `AccessControl` checks logins and ACLs for a listening address (`GatewayListener`). The
`ClusterMonitor` collects the dashboard's figures, and the `SchemaJobRunner` parses schemas in
worker processes.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qs

from uvicorn.server import ServerState

from aegis_cluster.errors import Forbidden
from aegis_cluster.http.access import AccessControl, GatewayListener, RequestAccess
from aegis_cluster.http.app import application
from aegis_cluster.http.authentication import Login, Logins, Proved
from aegis_cluster.http.data.engines import CLUSTER_S, Engines
from aegis_cluster.http.data.routes import DataRoutes
from aegis_cluster.http.metrics.routes import MetricRoutes
from aegis_cluster.http.responses import Refusal
from aegis_cluster.http.schemas.routes import SchemaRoutes
from aegis_cluster.http.server import STOP_S, HttpConnection, config_of
from aegis_cluster.http.sessions import Sessions
from aegis_cluster.http.ui.pages import page_routes
from aegis_cluster.http.ui.routes import dashboard_routes
from aegis_cluster.http.ui.watch import ClusterMonitor
from aegis_cluster.schemas.examiner import SchemaJobRunner
from aegis_cluster.schemas.workers import Workers
from aegis_cluster.security.acl.model import ANONYMOUS, Permission
from aegis_cluster.security.acl.table import Acls

if TYPE_CHECKING:
    import socket

    from starlette.types import ASGIApp, Receive, Scope, Send

    from aegis_cluster.client.session import Session
    from aegis_cluster.engine import StreamingEngine

VERDICT_S: Final = 300.0
"""How long the nodes' answer about a permission is used. They audit each one that is missing."""


class _Secret(Logins):
    """The only login."""

    def __init__(self, session: Session, secret: str) -> None:
        super().__init__(session, lambda _name, _host: None)
        self._expected = secret.encode()

    async def verify(self, login: Login, host: str) -> Proved:
        if not hmac.compare_digest(login.secret, self._expected):
            raise self.missing()
        return Proved(ANONYMOUS, "", None, 0)

    async def has(self, user: str, credential_id: str) -> bool:
        return True

    def missing(self) -> Refusal:
        return Refusal(
            401,
            "Open the link that `aegis ui` has printed; it has a new secret at each start.",
            {"www-authenticate": 'Bearer realm="aegis ui"'},
        )


class _KeyGate(AccessControl):
    """Access control without ACLs: the nodes judge each request by the key."""

    is_local = True

    def __init__(self, session: Session, secret: str) -> None:
        super().__init__(session)
        self.acls.acls = Acls()
        self.acls.is_known = True
        self.logins = _Secret(session, secret)
        self._verdicts: dict[Permission, tuple[float, bool]] = {}

    async def load_acls(self, seconds: float) -> None:
        return

    async def offers(self, access: RequestAccess, need: Permission) -> bool:
        cluster = self.session.cluster
        now = cluster.now()
        self._verdicts = {known: row for known, row in self._verdicts.items() if row[0] > now}
        if need in self._verdicts:
            return self._verdicts[need][1]
        is_allowed = True
        try:
            await cluster.check_acls([need], self.session.deadline(None))
        except Forbidden:
            is_allowed = False
        self._verdicts[need] = now + VERDICT_S, is_allowed
        return is_allowed


async def _with_login(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """An `EventSource` cannot send headers, so it has the secret in its query."""
    if not any(name == b"authorization" and value for name, value in scope["headers"]):
        secret = parse_qs(scope["query_string"].decode("latin-1")).get("secret", [""])[0]
        login = b"authorization", b"Bearer " + secret.encode(errors="replace")
        scope = {**scope, "headers": [login, *scope["headers"]]}
    await app(scope, receive, send)


@asynccontextmanager
async def dashboard(
    engine: StreamingEngine, listener: socket.socket, for_metrics: socket.socket | None = None
) -> AsyncIterator[str]:
    """Serve the dashboard of an open engine during the block. Yields the link to it.

    for_metrics: serves only `/metrics`, and without the secret.
    """
    session = engine.session
    secret = secrets.token_urlsafe()
    (host, port) = listener.getsockname()
    connect = session.connect
    assert connect is not None
    session.request_timeout = min(session.request_timeout, CLUSTER_S)
    gate = _KeyGate(session, secret)
    sessions = Sessions(gate.logins, gate.notes, f"aegis ui {port}")
    workers = Workers()
    watch = ClusterMonitor(session)
    engines = Engines(lambda _: connect())
    metrics = MetricRoutes(session, None)
    route_table = [
        metrics.of_cluster(),
        *DataRoutes(engines, dashboard_routes(watch)).routes(),
        *page_routes(),
        *SchemaRoutes(session, SchemaJobRunner(workers.answer)).routes(),
    ]
    entrance = GatewayListener(gate, has_users=True, sessions=sessions)
    app = application(route_table, entrance, host=host)

    async def with_login(scope: Scope, receive: Receive, send: Send) -> None:
        await _with_login(app, scope, receive, send)

    state = ServerState()
    async with AsyncExitStack() as cleanup:
        for part in (gate, workers, watch, metrics, engines):
            cleanup.push_async_callback(part.close)
        cleanup.push_async_callback(_end_requests, state)
        accept = partial(HttpConnection, config_of(with_login), state, {})
        server = await asyncio.get_running_loop().create_server(accept, sock=listener)
        cleanup.callback(server.close)
        if for_metrics is not None:
            monitor = GatewayListener(gate, has_users=False, is_monitor=True)
            only = application([metrics.of_cluster()], monitor, host=for_metrics.getsockname()[0])
            accept = partial(HttpConnection, config_of(only), state, {})
            server = await asyncio.get_running_loop().create_server(accept, sock=for_metrics)
            cleanup.callback(server.close)
        watch.start_recording()
        yield f"http://{host}:{port}/ui/#secret={secret}"


async def _end_requests(state: ServerState) -> None:
    for connection in list(state.connections):
        connection.shutdown()
    if state.tasks:
        await asyncio.wait(state.tasks, timeout=STOP_S)
    for task in state.tasks:
        task.cancel()
    await asyncio.gather(*state.tasks, return_exceptions=True)
