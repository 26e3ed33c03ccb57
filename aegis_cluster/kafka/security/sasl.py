"""Lets clients log in as users of the cluster, by SASL.

The idea: the gateway asks a node for the user's credential at each login, so there is nothing to
keep up to date. It asks again now and then for those who are logged in.

The rules it protects: a login lasts as long as the credential that it has proved. A connection has
one attempt. A client cannot distinguish an unknown user from a wrong password. A login that could
not be checked is not refused, because clients take a refusal as final; its connection is closed,
and they try again.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from aegis_cluster.errors import AegisError, Unauthorized
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.messages.security import (
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
    SaslHandshakeResponse,
)
from aegis_cluster.kafka.security.access import GatewayAcls
from aegis_cluster.kafka.security.sasl_mechanisms import WRONG, Challenge, read_opening, read_plain
from aegis_cluster.limits import USER_NAME_CHARS_MAX
from aegis_cluster.logins import passwords

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers, Peer
    from aegis_cluster.wire.messages.users import Credential

PLAIN: Final = "PLAIN"
MECHANISMS: Final = (PLAIN, *passwords.DIGESTS)
USERS_ANSWER_S: Final = 5.0
REFUSAL_S: Final = 0.1
"""The delay of a refusal, as in Kafka: a client with a wrong password tries again at once."""
RECHECK_S: Final = 2.0


class Logins:
    """The logins of one gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._cluster = gateway.cluster
        self._secret = secrets.token_bytes()
        self.begun: WeakKeyDictionary[Peer, str | Challenge] = WeakKeyDictionary()
        """The mechanism that a client has chosen, or the challenge that it has to answer."""
        self._admitted: WeakKeyDictionary[Peer, tuple[str, Credential]] = WeakKeyDictionary()
        gateway.tasks.start(self._keep_checking())
        gateway.brokers.watch()  # to know whether a refusal can be trusted

    async def step(self, peer: Peer, message: bytes) -> bytes:
        """Answer the next message of a login that has begun. Raises `Unauthorized`."""
        state = self.begun.pop(peer)
        if isinstance(state, Challenge):
            last = state.check(message)
            credential = await self._credential(state.name, state.credential.mechanism)
            if credential != state.credential:  # it was changed during the dialogue
                raise Unauthorized(WRONG, user=state.name)
            self._admit(peer, state.name, credential)
            return last
        if state == PLAIN:
            name, password = read_plain(message)
            credential = await self._credential(name, PLAIN)
            if not await asyncio.to_thread(passwords.is_password, credential, password):
                raise Unauthorized(WRONG, user=name)
            self._admit(peer, name, credential)
            return b""
        opening = read_opening(message)
        credential = await self._credential(opening.name, state)
        self.begun[peer] = challenge = Challenge(opening, credential, secrets.token_hex().encode())
        return challenge.message

    async def _credential(self, name: str, mechanism: str) -> Credential:
        names = [name] if len(name) <= USER_NAME_CHARS_MAX else []
        try:
            users = await self._cluster.users(names, self._cluster.deadline_in(USERS_ANSWER_S))
        except AegisError as error:
            raise CloseConnection(f"Its credentials cannot be checked now. {error}") from error
        credentials = [kept for user in users for kept in user.credentials]
        if mechanism == PLAIN:
            return passwords.for_plain(credentials, name, self._secret)
        known = (kept for kept in credentials if kept.mechanism == mechanism)
        return next(known, None) or passwords.decoy(mechanism, name, self._secret)

    def _admit(self, peer: Peer, name: str, credential: Credential) -> None:
        peer.user = name
        self._admitted[peer] = (name, credential)
        # Bare tokens, without request headers, follow SaslHandshake version 0 until the login ends.
        peer.sends_bare_tokens = False

    async def _keep_checking(self) -> None:
        """Close the connections of users that were removed, or have another password."""
        while True:
            await asyncio.sleep(RECHECK_S)
            with contextlib.suppress(AegisError):  # the next round asks again
                await self._check()

    async def _check(self) -> None:
        admitted = dict(self._admitted)
        if not admitted:
            return
        users = await self._cluster.users(None, self._cluster.deadline_in(USERS_ANSWER_S))
        credentials = {user.name: user.credentials for user in users}
        for peer, (name, credential) in admitted.items():
            if credential not in credentials.get(name, ()):
                peer.refusal = f"User {name!r} was removed, or has another password."
                if peer.hang_up is not None:  # a fetch that waits would still get records
                    peer.hang_up(peer.refusal)
                del self._admitted[peer]


async def handshake(
    gateway: Gateway, caller: Caller, request: SaslHandshakeRequest
) -> SaslHandshakeResponse:
    peer = caller.connection
    if peer.user == "" and gateway.settings.has_keys:  # it gives up being anonymous
        gateway.state(GatewayAcls).forget(peer)
        peer.user = None
    if peer.user is not None:  # it has logged in, or nobody has to
        return SaslHandshakeResponse(ErrorCode.ILLEGAL_SASL_STATE)
    begun = gateway.state(Logins).begun
    if peer in begun:
        peer.refusal = "It has begun a second authentication."
        return SaslHandshakeResponse(ErrorCode.ILLEGAL_SASL_STATE, MECHANISMS)
    if request.mechanism not in MECHANISMS:
        peer.refusal = (
            f"It wants to authenticate by {request.mechanism[:40]!r}, which is not offered."
        )
        return SaslHandshakeResponse(ErrorCode.UNSUPPORTED_SASL_MECHANISM, MECHANISMS)
    begun[peer] = request.mechanism
    peer.sends_bare_tokens = caller.version == 0
    return SaslHandshakeResponse(mechanisms=MECHANISMS)


async def authenticate(
    gateway: Gateway, caller: Caller, request: SaslAuthenticateRequest
) -> SaslAuthenticateResponse:
    peer = caller.connection
    if peer.user is not None:
        return SaslAuthenticateResponse(
            ErrorCode.ILLEGAL_SASL_STATE, "No authentication is needed now."
        )
    logins = gateway.state(Logins)
    if peer not in logins.begun:
        peer.refusal = "Authentication must begin with SaslHandshake."
        return SaslAuthenticateResponse(ErrorCode.ILLEGAL_SASL_STATE, peer.refusal)
    try:
        answer = await logins.step(peer, request.auth_bytes)
    except Unauthorized as error:
        await asyncio.sleep(REFUSAL_S)
        peer.refusal = str(error)
        if name := error.details.get("user"):
            peer.refusal += f" The name was {name[:USER_NAME_CHARS_MAX]!r}."
        gateway.state(GatewayAcls).record_failed_login(peer, name or "")
        if gateway.brokers.stays_cut_off:  # the others may have a newer password
            raise CloseConnection(
                f"{peer.refusal} But no majority answers this node in time."
            ) from error
        return SaslAuthenticateResponse(ErrorCode.SASL_AUTHENTICATION_FAILED, str(error))
    if peer.user is not None:  # a program that starts after `aegis acl add` has its ACLs
        await gateway.state(GatewayAcls).renew()
    return SaslAuthenticateResponse(auth_bytes=answer)


HANDLERS: Final[Handlers] = {
    SaslHandshakeRequest: handshake,
    SaslAuthenticateRequest: authenticate,
}
