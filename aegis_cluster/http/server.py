"""Runs the door's application in uvicorn, with limits for connections."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from aegis_cluster.client.gateway_start import cluster_of
from aegis_cluster.client.session import Session
from aegis_cluster.config import StreamingConfig
from aegis_cluster.http.app import application

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.client.gateway_start import GatewayStart
    from aegis_cluster.ids import NodeId
    from aegis_cluster.network.gateway_arguments import GatewayArguments

CONNECTIONS_MAX: Final = 512
"""Requests on further connections are answered with 503."""
IDLE_S: Final = 75
"""The time after which a connection without a request is closed. It is longer than Prometheus'
interval, and than the minute for which proxies keep connections."""
CLUSTER_S: Final = 10.0
STOP_S: Final = 1


class Connection(H11Protocol):
    """Closes a connection that brings no complete request in time. uvicorn waits for ever for the
    first request, and for the rest of one that has begun."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._idle = self.loop.call_later(IDLE_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.transport.abort()
        else:  # `Guards` limits the time of a request
            self._idle = self.loop.call_later(IDLE_S, self.transport.abort)

    def on_response_complete(self) -> None:
        self._idle.cancel()
        self._idle = self.loop.call_later(IDLE_S, self._close_if_idle)
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._idle.cancel()
        super().connection_lost(exc)


def session_of(given: GatewayArguments) -> Session:
    """A door's links to the cluster. The door answers before the cluster does, so that `/ready` can
    say why it does not."""
    session = Session(StreamingConfig(), CLUSTER_S)
    session.use(cluster_of(given), partial(cluster_of, given))
    return session


def configured(session: Session, node: NodeId, host: str) -> uvicorn.Config:
    """The application and limits of the door of this node, which listens at this host."""
    config = uvicorn.Config(
        application(session, node, host=host),
        http=Connection,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level=logging.WARNING,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_keep_alive=IDLE_S,
        timeout_graceful_shutdown=STOP_S,
    )
    config.load()
    return config


async def serve(start: GatewayStart) -> None:
    """Serve until SIGTERM. Raises `ConfigError`."""
    session = session_of(start.arguments)
    config = configured(session, start.node, start.listener.getsockname()[0])
    config.ssl = start.tls_context()
    try:
        await uvicorn.Server(config).serve(sockets=[start.listener])
    finally:
        await session.close()
