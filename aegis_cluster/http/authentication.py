"""Who sends a request: Basic logins (RFC 7617) and bearer tokens (RFC 6750) of the cluster's users.

Each request brings its login, and a password takes milliseconds to check. So a login that
was right is remembered, and the gateway only asks now and then whether its credential still exists.

A login lasts as long as the credential that it has proved. An unknown user
looks like a wrong password. New logins wait in one queue (line) for each address, and a wrong one
holds up only its own line. One that cannot be checked is not called wrong, because clients would
give up.
"""

from __future__ import annotations

import asyncio
import binascii
import hmac
import secrets
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.admin.tokens import tokens_of
from aegis_cluster.errors import AegisError
from aegis_cluster.http.responses import Refusal, is_of_dashboard
from aegis_cluster.limits import PASSWORD_BYTES_MAX, USER_NAME_CHARS_MAX
from aegis_cluster.logins import passwords, tokens

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.messages.users import Credential

RECHECK_S: Final = 1.0
ANSWER_S: Final = 5.0
REFUSAL_S: Final = 0.1
"""The delay of a refusal, so an address has ten guesses a second."""
LINE_MAX: Final = 64
"""The different new logins of one address that may wait."""
WAITING_MAX: Final = 256
"""The new logins of all addresses that may wait."""
REMEMBERED_MAX: Final = 10_000
CHALLENGE: Final = {
    "www-authenticate": 'Basic realm="aegis", charset="UTF-8", Bearer realm="aegis"'
}


class Login(NamedTuple):
    """The credentials that a client has sent.

    name: None with a bearer token.
    secret: a password or a token.
    """

    name: str | None
    secret: bytes


class Proved(NamedTuple):
    """A valid login.

    credential_id: that of the token or password, which is no secret.
    credential: None for a token.
    until: when it has to be checked again.
    """

    user: str
    credential_id: str
    credential: Credential | None
    until: float


def read_login(header: str) -> Login:
    """Read the value of `Authorization`. Raises `Refusal`."""
    scheme, _, rest = header.strip().partition(" ")
    sent = rest.strip().encode(errors="replace")
    if scheme.lower() == "bearer":
        return Login(None, sent)
    if scheme.lower() != "basic":
        raise unauthorized("Authenticate with a name and a password (Basic), or a token (Bearer).")
    try:
        name, _, secret = b64decode(sent, validate=True).partition(b":")
    except binascii.Error:
        raise unauthorized("Basic credentials are NAME:PASSWORD in base64.") from None
    return Login(name.decode(errors="replace"), secret)


def unauthorized(why: str) -> Refusal:
    return Refusal(401, f"Unauthorized. {why}", CHALLENGE)


def headers_for(request: Request, refusal: Refusal) -> Mapping[str, str]:
    """The headers of a refusal. The dashboard has its own page for signing in, and a browser would
    open a dialog at the challenge for Basic."""
    if refusal.status == 401 and is_of_dashboard(request):
        return {"www-authenticate": refusal.headers["www-authenticate"].rpartition(", ")[2]}
    return refusal.headers


def unchecked(error: AegisError) -> Refusal:
    return Refusal(503, f"The credentials cannot be checked now. {error}", {"retry-after": "1"})


def _id_of(credential: Credential) -> str:
    """Each new password has a new salt."""
    return f"password:{credential.salt.hex()}"


class Logins:
    """The logins of one gateway.

    failed: gets the name, if there is one, and the client's address.
    """

    def __init__(self, session: Session, failed: Callable[[str, str], None]) -> None:
        self._session = session
        self._failed = failed
        self._secret = secrets.token_bytes()
        self._proved: dict[bytes, Proved] = {}
        """The verified logins, by a hash of the login and its address, the one that was checked
        last at the end."""
        self._checks: dict[bytes, asyncio.Task[Proved | Refusal]] = {}
        self._existing: dict[tuple[str, str], float] = {}
        """Users with the IDs of their credentials, until they have to be checked again."""
        self._tasks = Tasks()
        self._lines: dict[str, asyncio.Lock] = {}
        self._waiting: Counter[str] = Counter()
        self._hashing = asyncio.Lock()

    def table_sizes(self) -> dict[str, int]:
        return {"credentials": len(self._proved)}

    async def verify(self, login: Login, host: str) -> Proved:
        """Check the login of a client at this address. Raises `Refusal`."""
        # With the address, so that a quick answer confirms no guess of another machine.
        key = hmac.digest(self._secret, ascii((host, login)).encode(), "sha256")
        proved = self._proved.get(key)
        if proved is not None and self._session.cluster.now() < proved.until:
            return proved
        if key not in self._checks:
            self._checks[key] = self._tasks.start_awaited(self._check(key, login, host))
        # The check goes on if this request is cancelled, so a client gains nothing by hanging up.
        verdict = await asyncio.shield(self._checks[key])
        if isinstance(verdict, Refusal):
            raise verdict
        return verdict

    def missing(self) -> Refusal:
        """The answer to a request without a login."""
        return unauthorized("Authenticate with a name and a password (Basic), or a token (Bearer).")

    async def has(self, user: str, credential_id: str) -> bool:
        """Whether a user still has a password or token that was verified. Raises `Refusal`."""
        cluster = self._session.cluster
        now = cluster.now()
        if now < self._existing.get((user, credential_id), now):
            return True
        try:
            exists = await self._look_for(user, credential_id, cluster.deadline_in(ANSWER_S))
        except AegisError as error:
            raise unchecked(error) from None
        self._existing = {key: until for key, until in self._existing.items() if until > now}
        if exists:
            self._existing[user, credential_id] = now + RECHECK_S
        return exists

    async def _look_for(self, name: str, credential_id: str, deadline: float) -> bool:
        cluster = self._session.cluster
        kind, _, value = credential_id.partition(":")
        if kind == "token":
            now_ms = time.time_ns() // 1_000_000
            found = await tokens_of(cluster, value, deadline)
            return any(token.user == name and not token.is_expired(now_ms) for token in found)
        users = await cluster.users([name], deadline)
        return any(_id_of(each) == credential_id for user in users for each in user.credentials)

    async def _check(self, key: bytes, login: Login, host: str) -> Proved | Refusal:
        try:
            if earlier := self._proved.get(key):
                proved = await self._prove(login, earlier.credential)
                self._proved.pop(key, None)
            elif self._waiting[host] < LINE_MAX and self._waiting.total() < WAITING_MAX:
                proved = await self._prove_in_line(login, host)
            else:
                return Refusal(
                    429, "Too many authentications are pending; try again.", {"retry-after": "1"}
                )
        except AegisError as error:
            return unchecked(error)
        finally:
            del self._checks[key]
        if proved is None:
            # A client that has swapped the two has sent its token as the name.
            name = login.name or ""
            self._failed("" if tokens.id_in(name.encode()) else name[:USER_NAME_CHARS_MAX], host)
            return unauthorized("The name, password or token is wrong, withdrawn or expired.")
        self._proved[key] = proved
        if len(self._proved) > REMEMBERED_MAX:
            del self._proved[next(iter(self._proved))]
        return proved

    async def _prove_in_line(self, login: Login, host: str) -> Proved | None:
        self._waiting[host] += 1
        try:
            async with self._lines.setdefault(host, asyncio.Lock()):
                proved = await self._prove(login, None)
                if proved is None:
                    await asyncio.sleep(REFUSAL_S)
                return proved
        finally:
            self._waiting[host] -= 1
            if not self._waiting[host]:
                del self._waiting[host], self._lines[host]

    async def _prove(self, login: Login, earlier: Credential | None) -> Proved | None:
        """Check a login.

        earlier: a credential that it is known to match.

        Raises `Unavailable`.
        """
        cluster = self._session.cluster
        (name, secret) = login
        until = cluster.now() + RECHECK_S
        deadline = cluster.deadline_in(ANSWER_S)
        if token_id := tokens.id_in(secret):  # also as a password, for clients that have only Basic
            now_ms = time.time_ns() // 1_000_000
            for token in await tokens_of(cluster, token_id, deadline):
                is_valid = tokens.is_token(token, secret) and not token.is_expired(now_ms)
                if is_valid and name in (None, token.user):
                    return Proved(token.user, f"token:{token.id}", None, until)
        if name is None or len(name) > USER_NAME_CHARS_MAX or len(secret) > PASSWORD_BYTES_MAX:
            return None
        kept = [each for user in await cluster.users([name], deadline) for each in user.credentials]
        if earlier is not None and earlier in kept:
            return Proved(name, _id_of(earlier), earlier, until)
        # For an unknown user, this is a credential that no password matches.
        credential = passwords.for_plain(kept, name, self._secret)
        async with self._hashing:  # one thread, so that logins leave the other cores alone
            is_right = await asyncio.to_thread(passwords.is_password, credential, secret)
        return Proved(name, _id_of(credential), credential, until) if is_right else None

    async def close(self) -> None:
        await self._tasks.close()
