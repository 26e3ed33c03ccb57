"""The application of a door: all routes, and what errors look like.

A subject is a module or package that returns its routes, each with its own handlers. Add it in
`routes`.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from aegis_cluster.errors import AegisError, Refused, RequestTimeout
from aegis_cluster.http.answers import json_answer
from aegis_cluster.http.guards import Guards
from aegis_cluster.http.health import HealthRoutes
from aegis_cluster.http.metrics.routes import MetricRoutes
from aegis_cluster.http.schemas.model import RegistryError
from aegis_cluster.http.schemas.routes import SchemaRoutes

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import Route
    from starlette.types import ASGIApp

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.own_node import OwnNode
    from aegis_cluster.http.schemas.examiner import Examiner

log = logging.getLogger(__name__)


def routes(session: Session, node: OwnNode, examiner: Examiner) -> list[Route]:
    """The routes of all subjects."""
    subjects = (
        SchemaRoutes(session, examiner),
        MetricRoutes(session, node),
        HealthRoutes(session, node),
    )
    return [route for subject in subjects for route in subject.routes()]


def application(session: Session, node: OwnNode, examiner: Examiner, *, host: str) -> ASGIApp:
    """The application of the door of this node, which listens at this host."""
    handlers: Any = {
        RegistryError: _refused,
        HTTPException: _not_routed,
        ClientDisconnect: _left,
        AegisError: _failed,
        Exception: _broken,
    }
    app = Starlette(routes=routes(session, node, examiner), exception_handlers=handlers)
    app.router.redirect_slashes = False
    return Guards(app, host=host)


def _error(status: int, code: int, message: str) -> Response:
    return json_answer({"error_code": code, "message": message}, status)


async def _refused(_: Request, error: RegistryError) -> Response:
    return _error(error.status, error.code, str(error))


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
        500, 500, f"The door has a fault, which its log describes: {type(error).__name__}."
    )
