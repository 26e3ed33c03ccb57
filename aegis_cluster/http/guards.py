"""The checks that every request has to pass, before any route sees it.

- A web page in a browser on this machine can send requests to 127.0.0.1. Browsers name the page's
  origin in requests that change something, and another origin is refused. Without other headers
  from us, the page cannot read answers either.
- A page can also give its own name the address 127.0.0.1 (DNS rebinding), and then counts as the
  same origin. So a gateway on the loopback address only answers to names that always mean this
  machine. On the network, a login keeps such a page out; without one, it can change nothing
  under a name that a stranger could own.
- `http_public_url` adds one name and one origin to these, and `http_allowed_origins` origins.
- Bodies, the time of a request and the number of requests are limited. Probes are always answered.
- A client that has left may have repeated its request at another node, and gone on. The copy that
  has waited here would then undo later changes, so it is not begun.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from starlette.exceptions import HTTPException

from aegis_cluster.config import is_loopback
from aegis_cluster.http.proxy import NO_PROXY, Proxy
from aegis_cluster.http.responses import json_response

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
REQUEST_S: Final = 30.0
"""The longest time of a request, from its headers to its answer."""
REQUESTS_MAX: Final = 512
"""The requests that are handled at a time, not counting `PROBES`."""
PROBES: Final = ("/health", "/ready")
_LIMIT: Final = "aegis.limit"
HAS_LEFT: Final = "aegis.has_left"
"""In a request's state: the function that returns whether its connection has ended."""
READING: Final = frozenset({"GET", "HEAD", "OPTIONS"})
OTHER_SITES: Final = ("cross-site", "same-site")
BEHIND_A_PROXY: Final = "Behind a proxy, set `http_public_url` to the URL that browsers open."
OTHER_ORIGINS: Final = f"List trusted ones in `http_allowed_origins`. {BEHIND_A_PROXY}"
CONTAINER_NAMES: Final = frozenset({"host.docker.internal", "host.containers.internal"})
"""Names by which containers reach the loopback address of their machine."""


class Guards:
    """Refuses requests that no route should see.

    host: the host at which the gateway listens.
    prefix: is taken off the paths that have it.
    """

    def __init__(
        self, app: ASGIApp, *, host: str, has_users: bool, proxy: Proxy, prefix: str
    ) -> None:
        self._proxy = proxy
        self._prefix = prefix
        self._has_users = has_users
        self._app = app
        self._is_local = is_loopback(host)
        self._requests = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]
        }
        refusal = refused(
            scope["method"],
            headers,
            is_local=self._is_local,
            has_users=self._has_users,
            proxy=self._proxy,
        )
        if refusal is not None:
            await _error(403, refusal)(scope, receive, send)
            return
        started = False

        async def sent(message: Message) -> None:
            nonlocal started
            started = True
            if message["type"] == "http.response.start":
                extra = [(b"x-content-type-options", b"nosniff"), (b"cache-control", b"no-store")]
                message["headers"] = [*message["headers"], *extra]
            await send(message)

        # Routes get the path as it was sent, because a part of it may contain an encoded slash.
        path = scope["raw_path"].decode("latin-1")
        if f"{path}/".startswith(f"{self._prefix}/"):
            path = path.removeprefix(self._prefix)
        scope = {**scope, "path": path.rstrip("/") or "/"}
        if self._requests >= REQUESTS_MAX and scope["path"] not in PROBES:
            await _error(503, "Too many requests are under way; try again.")(scope, receive, send)
            return
        if _is_abandoned(scope):
            why = "The connection was closed before the request began, so nothing was changed."
            await _error(400, why)(scope, receive, send)
            return
        self._requests += 1
        try:
            async with asyncio.timeout(REQUEST_S) as scope[_LIMIT]:
                await self._app(scope, _limited(receive), sent)
        except TimeoutError:
            if started:
                raise
            await _error(503, "The request took too long.")(scope, receive, send)
        finally:
            self._requests -= 1


def _is_abandoned(scope: Scope) -> bool:
    """Publishers need not wait for an answer, and have keys and versions against repeats."""
    is_publishing = scope["method"] == "POST" and scope["path"].startswith("/topics/")
    if is_publishing or scope["method"] in READING:
        return False
    has_left = scope.get("state", {}).get(HAS_LEFT)
    return has_left is not None and bool(has_left())


def lift_time_limit(scope: Scope) -> None:
    """End the request's time limit, for a handler that has its own from here on."""
    scope[_LIMIT].reschedule(None)


def refused(
    method: str,
    headers: dict[str, str],
    *,
    is_local: bool,
    has_users: bool = False,
    proxy: Proxy = NO_PROXY,
) -> str | None:
    """The reason to refuse a request with these headers; None: accept it.

    is_local: whether the gateway only listens on the loopback address.
    """
    host = headers.get("host", "")
    name = name_in(host)
    if is_local and not (is_loopback(name) or name in CONTAINER_NAMES or proxy.sends_host(name)):
        return f"This address only answers to 127.0.0.1, [::1] and localhost. {BEHIND_A_PROXY}"
    origin = headers.get("origin")
    if method in READING or origin in proxy.origins:
        return None
    is_public = bool(origin) and origin == proxy.public.origin
    # Under the public name, another scheme is somebody else's page.
    is_direct = name != proxy.public.host or name != host.strip("[]").lower()
    is_own = origin is None or (is_direct and origin.partition("://")[2].lower() == host.lower())
    if not (is_public or is_own) or headers.get("sec-fetch-site") in OTHER_SITES:
        return f"A web page of another origin must not change anything here. {OTHER_ORIGINS}"
    if origin is not None and not is_public and not has_users and may_be_rebound(name):
        why = "Without authentication, a web page under this name must not change anything here."
        return f"{why} {BEHIND_A_PROXY}"
    return None


def refused_data(headers: Mapping[str, str], *, has_users: bool, proxy: Proxy) -> str | None:
    """The reason to refuse even a GET of data, which would reveal to a page which topics exist, and
    keep a reader busy."""
    is_link = headers.get("sec-fetch-dest") == "document"
    name = name_in(headers.get("host", ""))
    is_allowed = is_link or headers.get("origin") in proxy.origins
    if headers.get("sec-fetch-site") in OTHER_SITES and not is_allowed:
        return f"A web page of another origin must not read anything here. {OTHER_ORIGINS}"
    if not has_users and may_be_rebound(name) and not proxy.sends_host(name):
        why = "Without a login, data is only served at an IP address or a name without dots."
        return f"{why} {BEHIND_A_PROXY}"
    return None


def name_in(host: str) -> str:
    """The header `Host` without its port."""
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() else host
    return name.strip("[]").lower()


def may_be_rebound(name: str) -> bool:
    """Whether somebody could have given this name to the gateway's address, in the public DNS."""
    with suppress(ValueError):
        ipaddress.ip_address(name)
        return False
    return "." in name and name not in CONTAINER_NAMES


def _limited(receive: Receive) -> Receive:
    """Receive a body up to the limit. Raises `HTTPException`."""
    size = 0

    async def limited() -> Message:
        nonlocal size
        message = await receive()
        size += len(message.get("body", b""))
        if size > BODY_BYTES_MAX:
            raise HTTPException(413, f"The body is too large; at most {BODY_BYTES_MAX} bytes")
        return message

    return limited


def _error(status: int, message: str) -> ASGIApp:
    return json_response({"error_code": status, "message": message}, status)
