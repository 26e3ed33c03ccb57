"""Serves the static files. Any other path under /ui is a deep link, and gets the first page."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from starlette.datastructures import Headers
from starlette.responses import RedirectResponse, Response
from starlette.routing import Match

from aegis_cluster.http.access import AccessLevel, DeclaredRoute
from aegis_cluster.http.responses import Refusal
from aegis_cluster.http.ui.signing_in import session_route

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import Scope

STATIC: Final = Path(__file__).with_name("static")
INDEX: Final = "index.html"
TYPES: Final = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
    ".png": "image/png",
}
HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self' data:; font-src 'self'; connect-src 'self'; base-uri 'none';"
    " form-action 'none'; frame-ancestors 'none'",
    "x-frame-options": "DENY",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


class _ForBrowsers(DeclaredRoute):
    """A route that leaves other clients to the registry, which has the same path."""

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        is_browser = "text/html" in Headers(scope=scope).get("accept", "")
        return super().matches(scope) if is_browser else (Match.NONE, {})


def page_routes() -> list[DeclaredRoute]:
    """The files are public, since they hold no data, and have the page for signing in."""
    return [
        _ForBrowsers("/", {"GET": (AccessLevel.TO_ALL, _to_dashboard)}),
        session_route(),
        DeclaredRoute("/ui", {"GET": (AccessLevel.TO_ALL, _file)}),
        DeclaredRoute("/ui/{file:path}", {"GET": (AccessLevel.TO_ALL, _file)}),
    ]


@cache
def _files() -> dict[str, Path]:
    """A request only chooses among these, so no path of it reaches the file system."""
    paths = (path for path in STATIC.rglob("*") if path.suffix in TYPES)
    return {path.relative_to(STATIC).as_posix(): path for path in paths}


async def _to_dashboard(request: Request) -> Response:
    return RedirectResponse(_root(request))


def _root(request: Request) -> str:
    """The path of the dashboard in a browser."""
    return f"{request.app.state.entrance.proxy.public.prefix}/ui/"


async def _file(request: Request) -> Response:
    name = request.path_params.get("file", "")
    path = _files().get(name) or _files().get(INDEX)
    if path is None or name.partition("/")[0] == "api":
        raise Refusal(
            404, f"There is no GET {request.url.path[:200]}; /openapi.json has all routes."
        )
    content = path.read_bytes()
    if path.name == INDEX:  # the scripts learn the prefix from their own address
        content = content.replace(b"/ui/", _root(request).encode())
    return Response(content, headers=HEADERS, media_type=TYPES[path.suffix])
