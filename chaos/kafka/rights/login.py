"""Logs a `Wire` in by SCRAM-SHA-256. All users have one password, which is hashed only once."""

from __future__ import annotations

import base64
import hashlib
import hmac
from functools import cache
from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka.messages.security import (
    SaslAuthenticateRequest,
    SaslHandshakeRequest,
    ScramCredentialUpsertion,
)

if TYPE_CHECKING:
    from chaos.kafka.wire import Wire

PASSWORD: Final = "the-password"
_SALT: Final = b"the same for all"
_ITERATIONS: Final = 4_096


@cache
def _salted(salt: bytes, iterations: int) -> bytes:
    return hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, iterations)


def upsertion(user: str) -> ScramCredentialUpsertion:
    """The part of a request that creates a user."""
    return ScramCredentialUpsertion(user, 1, _ITERATIONS, _SALT, _salted(_SALT, _ITERATIONS))


def logged_in(wire: Wire, user: str) -> Wire:
    """Raises `PermissionError`, and closes the connection then."""

    def step(message: bytes) -> bytes:
        answer = wire.ask(SaslAuthenticateRequest(message))
        if answer.error_code:
            wire.close()
            raise PermissionError(f"{user} cannot log in: {answer.error_message}")
        return bytes(answer.auth_bytes)

    wire.ask(SaslHandshakeRequest("SCRAM-SHA-256"))
    opening = f"n={user},r=nonce".encode()
    challenge = step(b"n,," + opening)
    nonce, salt, iterations = (field[2:] for field in challenge.split(b","))
    key = hmac.digest(_salted(base64.b64decode(salt), int(iterations)), b"Client Key", "sha256")
    last = b"c=biws,r=" + nonce
    mask = hmac.digest(
        hashlib.sha256(key).digest(), b",".join((opening, challenge, last)), "sha256"
    )
    step(last + b",p=" + base64.b64encode(bytes(a ^ b for a, b in zip(key, mask, strict=True))))
    return wire
