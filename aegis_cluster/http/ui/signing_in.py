"""The route that begins and ends a session of the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.http.access import AccessLevel, DeclaredRoute
from aegis_cluster.http.authentication import Login, unauthorized
from aegis_cluster.http.responses import Refusal, json_body, json_response

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from aegis_cluster.http.access import GatewayListener


def session_route() -> DeclaredRoute:
    methods = {"POST": (AccessLevel.TO_ALL, _sign_in), "DELETE": (AccessLevel.TO_ALL, _sign_out)}
    return DeclaredRoute("/ui/session", methods)


async def _sign_in(request: Request) -> Response:
    entrance: GatewayListener = request.app.state.entrance
    if entrance.sessions is None or not entrance.has_logins:
        raise unauthorized("This node has no users.")
    form = await json_body(request, lambda why: Refusal(400, why))
    name, password = form.get("name", ""), form.get("password")
    if not (isinstance(name, str) and isinstance(password, str)):
        raise Refusal(400, "Give `name` and `password`, or a token as `password`.")
    login = Login(name or None, password.encode(errors="replace"))
    proved = await entrance.gate.logins.verify(login, entrance.host_of(request))
    return json_response({"proof": await entrance.sessions.begin(request, proved)})


async def _sign_out(request: Request) -> Response:
    await request.app.state.entrance.sessions.end(request)
    return json_response({})
