"""The route table for messages and events: each route's permission, parameters and response.

A followed route streams its response. A `GatewayListener` is a listener with its access control
(`gate`), `request_access` gives a request's user, and `WorkSlicer` lets long requests yield to
others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from aegis_cluster.errors import AegisError
from aegis_cluster.http import parameters
from aegis_cluster.http.access import AccessLevel, DeclaredRoute, RoutePermission, request_access
from aegis_cluster.http.authentication import headers_for
from aegis_cluster.http.data import following, shapes, streams, topics
from aegis_cluster.http.data.calls import (
    IDEMPOTENCY_HEADERS,
    HttpCall,
    WorkSlicer,
    answer,
    problem_of,
)
from aegis_cluster.http.data.openapi import RouteDescription, description_of
from aegis_cluster.http.data.publishing import HttpPublisher
from aegis_cluster.http.guards import refused_data
from aegis_cluster.http.responses import Refusal, is_of_dashboard
from aegis_cluster.http.sql.route import FILE_TYPES, Queries
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import Receive, Scope, Send

    from aegis_cluster.http.access import GatewayListener, Handler, RouteRequirement
    from aegis_cluster.http.data.engines import Engines

RESERVE: Final = 16
"""How far the dashboard may exceed the limits on readers and clients."""
TRANSIENT_STATUSES: Final = (429, 503)
"""The statuses of transient errors."""
_SEE, _READ, _WRITE = (
    RoutePermission(operation, Kind.TOPIC, "topic")
    for operation in (Operation.DESCRIBE, Operation.READ, Operation.WRITE)
)
_RESUME: Final = ("from", "Last-Event-ID", "last_event_id")
_STREAM: Final = "/topics/{topic}/streams/{stream}"


def _table(publishing: HttpPublisher, queries: Queries) -> list[RouteDescription]:
    return [
        RouteDescription(
            "list_topics", "GET /topics", AccessLevel.TO_USERS, topics.names,
            "The names of the topics that the user may see.", list[str],
        ),
        RouteDescription(
            "describe_topic", "GET /topics/{topic}", _SEE, topics.describe,
            "The partitions of a topic, with their offsets.", shapes.Topic,
        ),
        RouteDescription(
            "publish", "POST /topics/{topic}/messages", _WRITE, publishing.publish,
            "Publish a message, or a list of them.", shapes.Published,
            IDEMPOTENCY_HEADERS, shapes.NewMessages, stores=True,
        ),
        RouteDescription(
            "follow_messages", "GET /topics/{topic}/messages", _READ, topics.follow,
            "Follow the committed messages; without `from`, the new ones.", shapes.StoredMessage,
            (*_RESUME, "partitions", "bytes"), is_followed=True,
        ),
        RouteDescription(
            "list_streams", "GET /topics/{topic}/streams", _READ, streams.names,
            "A page of the streams in an event store.", shapes.Streams, ("prefix", "position"),
        ),
        RouteDescription(
            "load", f"GET {_STREAM}", _READ, streams.load,
            "A page of a stream's events. `ETag` has the stream's version.", shapes.Loaded,
            ("from_version", "limit", "backwards", "If-Match"),
        ),
        RouteDescription(
            "append", f"POST {_STREAM}", _WRITE, streams.append,
            "Append an event, or a list of them, all or none.", shapes.Appended,
            ("If-Match", "If-None-Match", *IDEMPOTENCY_HEADERS), shapes.NewEvents, stores=True,
        ),
        RouteDescription(
            "follow_events", "GET /topics/{topic}/events", _READ, streams.follow,
            "Follow events; without `from`, the stored ones first.", shapes.StoredEvent,
            (*_RESUME, "streams", "type"), is_followed=True,
        ),
        RouteDescription(
            "sql", "POST /sql", AccessLevel.TO_USERS, queries.ask,
            "Run a query. It needs `read` on each of its topics.", shapes.QueryResult,
            ("format",), shapes.Query, file_types=tuple(FILE_TYPES.values()),
        ),
    ]  # fmt: skip


class DataRoutes:
    """The routes of one gateway.

    more: those of the dashboard.
    """

    def __init__(
        self, engines: Engines, more: Sequence[RouteDescription] = (), memory_share: float = 1.0
    ) -> None:
        self._engines = engines
        self._turns = WorkSlicer()
        self._readers = following.ReaderLimit()
        self.table = [*_table(HttpPublisher(), Queries(memory_share)), *more]

    def routes(self) -> list[DeclaredRoute]:
        paths: defaultdict[str, dict[str, tuple[RouteRequirement, Handler]]] = defaultdict(dict)
        for row in self.table:
            method, path = row.line.split()
            paths[path][method] = row.needs, partial(self._handle, row)
        paths["/openapi.json"]["GET"] = AccessLevel.TO_USERS, self._description
        return [_DataRoute(path, methods) for path, methods in paths.items()]

    async def _description(self, request: Request) -> Response:
        prefix = request.app.state.entrance.proxy.public.prefix
        return answer(description_of(self.table) | {"servers": [{"url": prefix or "/"}]})

    async def _handle(self, row: RouteDescription, request: Request) -> Response:
        lists = [name for name in row.parameters if row.glossary[name][0]["type"] == "array"]
        parameters.check(request, row.parameters, lists, stores=row.stores)
        entrance: GatewayListener = request.app.state.entrance
        # Hosts that no ACL names count as one, so that they share their connections.
        caller = entrance.gate.acls.caller_on_links(request_access(request).caller)
        reserve = _reserve(row, request)
        with ExitStack() as opened:
            if row.is_followed:
                opened.enter_context(self._readers.of(caller.user, reserve))
            call = HttpCall(
                request, opened.enter_context(self._engines.of(caller, reserve)), self._turns
            )
            result: Any = await row.handler(call)
            if isinstance(result, Response):
                return result
            if request.method == "HEAD":
                return Response(media_type=row.form.media_type)
            return row.form(call, result, opened.pop_all())


class _DataRoute(DeclaredRoute):
    """Gives errors their statuses. A handler that has begun to write does so itself."""

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        with exact_json.exact_numbers():
            await super().handle(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        try:
            at: GatewayListener = request.app.state.entrance
            if why := refused_data(request.headers, has_users=at.has_users, proxy=at.proxy):
                return answer(problem_of(Refusal(403, why)), 403)
            return await super()._respond(request)
        except (AegisError, Refusal) as error:
            problem = problem_of(error)
            headers = headers_for(request, error) if isinstance(error, Refusal) else {}
        if problem.error_code in TRANSIENT_STATUSES:
            if following.MEDIA_TYPE in request.headers.get("accept", ""):
                return following.try_again(problem)
            headers = {"retry-after": "1"}
        return answer(problem, problem.error_code, headers)


def _reserve(row: RouteDescription, request: Request) -> int:
    """Other clients must leave capacity for the dashboard, and its live tails for requests that
    end.
    """
    is_endless = row.is_followed and row.form is following.FollowResponse
    is_dashboard = row.name.startswith("ui_") or is_of_dashboard(request)
    return (RESERVE if is_endless else 2 * RESERVE) if is_dashboard else 0
