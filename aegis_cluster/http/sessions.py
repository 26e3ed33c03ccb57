"""The sessions of the dashboard.

A session is a note that all gateways share, so it holds and ends on all of them. It names the user
and the password or token that was shown, so it also ends when that is changed or removed.

Its key is the hash of two secrets. One is in a cookie of Starlette's `SessionMiddleware`, which no
script can read. A browser sends a cookie to every port of a host, so the page keeps the other one,
the proof, for its own origin, and sends it in a header.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.middleware import Middleware
from starlette.middleware.sessions import SessionMiddleware

from aegis_cluster.errors import AegisError
from aegis_cluster.http.authentication import unchecked
from aegis_cluster.http.notes import now_ms
from aegis_cluster.wire.messages.notes import Note

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.http.authentication import Logins, Proved
    from aegis_cluster.http.notes import Notes

SESSION_HEADER: Final = "aegis-session"
SESSION_S: Final = 12 * 3_600


class Sessions:
    """The sessions as one gateway sees them.

    owner: tells the cookie from those of other clusters on the same host.
    """

    def __init__(self, logins: Logins, notes: Notes, owner: str, *, is_https: bool = False) -> None:
        self._logins = logins
        self._notes = notes
        self.middleware = Middleware(
            SessionMiddleware,
            secret_key=owner,  # a forged cookie has no note
            session_cookie=f"aegis-{_digest(owner)[:8]}",
            max_age=SESSION_S,
            same_site="strict",
            https_only=is_https,
        )

    async def user_of(self, request: Request) -> str | None:
        """Return None if the request has no session that still holds. Raises `Refusal`."""
        if (login := await self._login_of(request)) is None:
            return None
        user, credential_id = msgspec.msgpack.decode(login, type=tuple[str, str])
        return user if await self._logins.has(user, credential_id) else None

    async def _login_of(self, request: Request) -> bytes | None:
        if "secret" not in request.session:
            return None
        try:
            return await self._notes.get(_key_of(request, request.headers.get(SESSION_HEADER, "")))
        except AegisError as error:
            raise unchecked(error) from None

    async def begin(self, request: Request, proved: Proved) -> str:
        """Give the response a session's cookie, and return its proof."""
        proof = secrets.token_urlsafe()
        request.session.update(secret=secrets.token_urlsafe())
        login = msgspec.msgpack.encode((proved.user, proved.credential_id))
        owner = f"sessions of {proved.user}"
        await self._notes.add(Note(_key_of(request, proof), owner, login, _end_ms()))
        return proof

    async def end(self, request: Request) -> None:
        if await self._login_of(request) is not None:
            key = _key_of(request, request.headers.get(SESSION_HEADER, ""))
            await self._notes.replace(Note(key, "", b"", _end_ms()))
        request.session.clear()


def _end_ms() -> int:
    return now_ms() + 1_000 * SESSION_S


def _key_of(request: Request, proof: str) -> str:
    return _digest(ascii(("session", request.session.get("secret"), proof)))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
