"""Builds the ASGI application of an HTTP listener: all routes, and the form of errors.

Each feature is a module or package that returns its routes, with their permissions; add a new one
in `routes`. A `GatewayListener` holds a listener's access control, and the `SchemaJobRunner` parses
and compares schemas for the registry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from aegis_cluster.errors import AegisError, Forbidden, Refused, RequestTimeout, invariant
from aegis_cluster.http.access import DeclaredRoute
from aegis_cluster.http.authentication import headers_for
from aegis_cluster.http.guards import Guards
from aegis_cluster.http.health import HealthRoutes
from aegis_cluster.http.metrics.routes import MetricRoutes
from aegis_cluster.http.responses import Refusal, json_response
from aegis_cluster.http.schemas.routes import SchemaRoutes
from aegis_cluster.schemas.model import RegistryError

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import ASGIApp

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.access import GatewayListener
    from aegis_cluster.http.own_node import OwnNode
    from aegis_cluster.schemas.examiner import SchemaJobRunner

MONITORED: Final = ("/metrics", "/metrics/node", "/health", "/ready")
"""The only routes at the address for metrics."""

log = logging.getLogger(__name__)


def routes(
    session: Session,
    node: OwnNode,
    examiner: SchemaJobRunner,
    table_sizes: Callable[[], dict[str, int]] = dict,
) -> list[DeclaredRoute]:
    """The routes of all features.

    table_sizes: counts the entries of the gateway's in-memory tables, for the metrics.
    """
    schemas = SchemaRoutes(session, examiner)
    features = (
        schemas,
        MetricRoutes(session, node, lambda: schemas.table_sizes() | table_sizes()),
        HealthRoutes(session, node),
    )
    return [route for feature in features for route in feature.routes()]


def application(table: Sequence[DeclaredRoute], entrance: GatewayListener, *, host: str) -> ASGIApp:
    """The application for one listener (`entrance`) of the HTTP gateway, at this host."""
    for route in table:
        invariant(
            isinstance(route, DeclaredRoute), "a route does not say what it needs", route=route
        )
    if entrance.is_monitor:
        table = [route for route in table if route.path in MONITORED]
    handlers: Any = {
        RegistryError: _refused,
        Refusal: _rejected,
        Forbidden: _forbidden,
        HTTPException: _not_routed,
        ClientDisconnect: _left,
        AegisError: _failed,
        Exception: _broken,
    }
    middleware = [] if entrance.sessions is None else [entrance.sessions.middleware]
    app = Starlette(routes=table, middleware=middleware, exception_handlers=handlers)
    app.router.redirect_slashes = False
    app.state.entrance = entrance
    proxy = entrance.proxy
    prefix = entrance.proxy.public.prefix
    if any(f"{route.path}/".startswith(f"{prefix}/") for route in table):
        prefix = ""  # a path with it would be ambiguous, so the proxy has to take it off
    guards = Guards(app, host=host, has_users=entrance.has_users, proxy=proxy, prefix=prefix)
    return proxy.with_cors(guards)


def _error(status: int, code: int, message: str) -> Response:
    return json_response({"error_code": code, "message": message}, status)


async def _refused(_: Request, error: RegistryError) -> Response:
    return _error(error.status, error.code, str(error))


async def _rejected(request: Request, error: Refusal) -> Response:
    answer = _error(error.status, error.status, str(error))
    answer.headers.update(headers_for(request, error))
    return answer


async def _forbidden(_: Request, error: Forbidden) -> Response:
    """Tools look for the code and the first words, which are those of Confluent's registry."""
    operation, kind = (
        str(error.details.get(key, "")).title().replace("_", "") for key in ("operation", "kind")
    )
    name = f": {error.details['name']}" if error.details.get("name") else ""
    return _error(403, 40301, f"User is denied operation {operation} on {kind}{name}. {error}")


async def _not_routed(request: Request, error: HTTPException) -> Response:
    message = f"{request.method} {request.url.path[:200]}: {error.detail}."
    return _error(error.status_code, error.status_code, message)


async def _left(_: Request, __: ClientDisconnect) -> Response:
    return _error(400, 400, "The connection ended before the body did.")


async def _failed(_: Request, error: AegisError) -> Response:
    """The cluster did not do it. 50002 is a timeout, 50001 everything else."""
    if not isinstance(error, Refused):
        log.warning("A request failed: %s", error)
    return _error(500, 50002 if isinstance(error, RequestTimeout) else 50001, str(error))


async def _broken(_: Request, error: Exception) -> Response:
    return _error(
        500, 500, f"The server had an error, which its log describes: {type(error).__name__}."
    )
