"""The sessions of the dashboard.

A session is a cookie of Starlette's `SessionMiddleware`. It names the user and the password or
token that was shown, so it ends when that is changed or removed. Gateways with the same key accept
each other's sessions, and need no quorum to begin one.

A browser sends a cookie to every port of a host. So the cookie only counts together with a proof,
which the page keeps for its own origin, and sends in a header.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from typing import TYPE_CHECKING, Final

from starlette.middleware import Middleware
from starlette.middleware.sessions import SessionMiddleware

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.http.authentication import Logins, Proved

SESSION_HEADER: Final = "aegis-session"
SESSION_S: Final = 12 * 3_600
ENDED_MAX: Final = 100_000


class Sessions:
    """The sessions of one gateway.

    secret: signs the cookies.
    owner: tells its cookie from those of other gateways on the same host.
    """

    def __init__(self, logins: Logins, secret: str, owner: str, *, is_https: bool = False) -> None:
        self._logins = logins
        self._ended: dict[str, float] = {}
        """Sessions that were signed out, until they would have expired."""
        self.middleware = Middleware(
            SessionMiddleware,
            secret_key=secret,
            session_cookie=f"aegis-{_digest(owner)[:8]}",
            max_age=SESSION_S,
            same_site="strict",
            https_only=is_https,
        )

    async def user_of(self, request: Request) -> str | None:
        """Return None if the request has no session that still holds. Raises `Refusal`."""
        if not self._is_open(request):
            return None
        user: str = request.session["user"]
        return user if await self._logins.has(user, request.session["credential"]) else None

    def _is_open(self, request: Request) -> bool:
        session_id = _digest(request.headers.get(SESSION_HEADER, ""))
        return (
            request.session.get("id") == session_id
            and session_id not in self._ended
            and time.time() < request.session["until"]
        )

    def begin(self, request: Request, proved: Proved) -> str:
        """Give the response a session's cookie, and return its proof."""
        proof = secrets.token_urlsafe()
        request.session.update(
            id=_digest(proof),
            user=proved.user,
            credential=proved.credential_id,
            until=time.time() + SESSION_S,
        )
        return proof

    def end(self, request: Request) -> None:
        if self._is_open(request):
            now = time.time()
            kept = list(self._ended.items())[-ENDED_MAX:]
            self._ended = {session_id: until for session_id, until in kept if until > now}
            self._ended[request.session["id"]] = request.session["until"]
        request.session.clear()


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()
