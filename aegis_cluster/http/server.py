"""Runs the HTTP gateway's application in uvicorn, with limits for connections.

The `AccessControl` checks logins and ACLs, for each listening address (`GatewayListener`). The
`SchemaJobRunner` parses schemas in worker processes, the `ClusterMonitor` collects the dashboard's
figures, and the `ShardHeartbeats` shows which of the node's processes have stalled.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.gateway_start import cluster_of
from aegis_cluster.client.session import Session
from aegis_cluster.config import StreamingConfig
from aegis_cluster.host import system
from aegis_cluster.http.access import AccessControl, GatewayListener
from aegis_cluster.http.app import application, routes
from aegis_cluster.http.guards import HAS_LEFT, REQUESTS_MAX
from aegis_cluster.http.own_node import OwnNode
from aegis_cluster.http.proxy import NO_PROXY, Proxy
from aegis_cluster.http.sessions import Sessions
from aegis_cluster.network.shard_board import ShardHeartbeats
from aegis_cluster.schemas.examiner import SchemaJobRunner
from aegis_cluster.schemas.workers import Workers

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from aegis_cluster.client.gateway_start import GatewayStart
    from aegis_cluster.http.data.openapi import RouteDescription
    from aegis_cluster.network.gateway_arguments import GatewayArguments

CONNECTIONS_MAX: Final = REQUESTS_MAX + 256
"""A further connection takes the place of the one that has had no request for the longest time."""
IDLE_S: Final = 75
"""The time after which a connection without a request is closed. It is longer than Prometheus'
interval, and than the minute for which proxies keep connections."""
CLUSTER_S: Final = 10.0
STOP_S: Final = 1
UNSENT_BYTES_MAX: Final = 128 * 1_024
"""The system would take megabytes, which the gateway then prepares for each slow reader."""


class HttpConnection(H11Protocol):
    """Closes a connection that brings no complete request in time. uvicorn waits for ever for the
    first request, and for the rest of one that has begun."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if (handle := transport.get_extra_info("socket")) is not None:
            system.limit_unsent(handle, UNSENT_BYTES_MAX)
        # Lets a handler check whether its client has disconnected.
        self.app_state = {HAS_LEFT: partial(system.has_ended, transport, handle)}
        self.idle_timer = self.loop.call_later(IDLE_S, self._close_if_idle)
        if len(self.connections) > CONNECTIONS_MAX:
            idle = (c for c in self.connections if isinstance(c, HttpConnection) and c.is_idle)
            oldest = min(idle, key=lambda connection: connection.idle_timer.when())
            self.connections.discard(oldest)
            oldest.transport.abort()

    @property
    def is_idle(self) -> bool:
        return self.cycle is None or self.cycle.response_complete

    def _close_if_idle(self) -> None:
        if self.is_idle or self.transport.is_closing():
            self.transport.abort()
        else:  # `Guards` or the handler limits the time of a request
            self.idle_timer = self.loop.call_later(IDLE_S, self._close_if_idle)

    def shutdown(self) -> None:
        """Abort a streaming response, which would never end by itself."""
        super().shutdown()
        if not self.is_idle and self.cycle.response_started:
            self.transport.abort()

    def on_response_complete(self) -> None:
        self.idle_timer.cancel()
        self.idle_timer = self.loop.call_later(IDLE_S, self._close_if_idle)
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self.idle_timer.cancel()
        super().connection_lost(exc)


def session_of(given: GatewayArguments) -> Session:
    """A gateway's links to the cluster. The gateway answers before the cluster does, so that
    `/ready` can say why it does not."""
    session = Session(StreamingConfig(), CLUSTER_S)
    session.use(cluster_of(given), partial(cluster_of, given))
    return session


class HttpGateway:
    """The routes of one node, which all its addresses share."""

    def __init__(
        self, session: Session, given: GatewayArguments, examiner: SchemaJobRunner
    ) -> None:
        self.gate = AccessControl(session)
        self._given = given
        self._proxy = Proxy(given.public_url, given.allowed_origins, given.trusted_proxies)
        board = ShardHeartbeats(given.board) if given.board else None
        node = OwnNode(given.node, given.shards, board, given.certificate)
        self._routes = routes(session, node, examiner, self.gate.logins.table_sizes)
        self._close: list[Callable[[], Awaitable[None]]] = [self.gate.close]
        self._sessions: Sessions | None = None
        if given.serves_data:  # only then is the engine imported
            from aegis_cluster.http.data.engines import Engines
            from aegis_cluster.http.data.routes import DataRoutes

            engines = Engines(lambda who: cluster_of(given, None if who.is_trusted else who))
            self._close.append(engines.close)
            more = self._dashboard(session) if given.serves_ui else []
            self._routes = DataRoutes(engines, more, given.memory_share).routes() + self._routes

    def _dashboard(self, session: Session) -> list[RouteDescription]:
        """Add the pages, and return the routes that they use."""
        from aegis_cluster.http.ui.pages import page_routes
        from aegis_cluster.http.ui.routes import dashboard_routes
        from aegis_cluster.http.ui.watch import ClusterMonitor

        watch = ClusterMonitor(session)
        watch.start_recording()
        self._close.append(watch.close)
        given = self._given
        is_https = bool(given.certificate) or given.public_url.startswith("https:")
        self._sessions = Sessions(
            self.gate.logins, self.gate.notes, given.cluster_id, is_https=is_https
        )
        self._routes[:0] = page_routes()
        return dashboard_routes(watch)

    async def close(self) -> None:
        for close in self._close:
            await close()

    def configured(self, host: str, *, is_monitor: bool = False) -> uvicorn.Config:
        """The application and limits of an address at this host."""
        given = self._given
        entrance = GatewayListener(
            self.gate,
            given.users,
            is_monitor,
            NO_PROXY if is_monitor else self._proxy,
            has_keys=given.has_keys,
            is_closed=given.is_closed,
            is_exempt=("http_metrics" if is_monitor else "http") in given.without_login,
            sessions=None if is_monitor else self._sessions,
        )
        return config_of(application(self._routes, entrance, host=host))


def config_of(app: ASGIApp) -> uvicorn.Config:
    """The limits for the connections of an application."""
    config = uvicorn.Config(
        app,
        http=HttpConnection,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level=logging.WARNING,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_keep_alive=IDLE_S,
        timeout_graceful_shutdown=STOP_S,
    )
    config.load()
    return config


async def serve(start: GatewayStart) -> None:
    """Serve until SIGTERM. Raises `ConfigError`."""
    given = start.arguments
    tasks = Tasks()
    session = session_of(given)
    workers = Workers()
    gateway = HttpGateway(session, given, SchemaJobRunner(workers.answer))
    gc.freeze()  # or probes wait while a collection looks through all modules

    def configured(listener: socket.socket, *, is_monitor: bool) -> uvicorn.Config:
        config = gateway.configured(listener.getsockname()[0], is_monitor=is_monitor)
        config.ssl = tls = start.tls_context(asks_clients=not is_monitor)  # probes have none
        if tls is not None:
            tasks.start(tls.keep_renewed())
        return config

    try:
        server = uvicorn.Server(configured(start.listener, is_monitor=given.only_metrics))
        for other in given.others:
            # It has limits of its own, so the network cannot use up those of the first address.
            listener = socket.socket(fileno=other.descriptor)
            config = configured(listener, is_monitor=True)
            accept = partial(HttpConnection, config, ServerState(), {})
            await asyncio.get_running_loop().create_server(accept, sock=listener, ssl=config.ssl)
        await server.serve(sockets=[start.listener])
    finally:
        await tasks.close()
        await gateway.close()
        await workers.close()
        await session.close()
