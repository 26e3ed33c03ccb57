"""The messages of PLAIN (RFC 4616) and SCRAM (RFC 5802), without channel binding.

These functions only read and write bytes. All raise `Unauthorized`, whose text is for the client.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import Unauthorized
from aegis_cluster.logins import passwords

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.users import Credential

WRONG: Final = "Authentication failed: the user's name or the password is wrong."

_FIRST: Final = re.compile(
    rb"(?P<header>[ny],(?:a=(?P<acts_as>[^,]*))?,)"
    rb"(?P<bare>n=(?P<name>[^,]+),r=(?P<nonce>[!-+\--~]+)(?:,.*)?)"
)
_FINAL: Final = re.compile(
    rb"(?P<unproven>c=(?P<header>[^,]*),r=(?P<nonce>[^,]*)(?:,.*)?),p=(?P<proof>[^,]*)"
)


def read_plain(message: bytes) -> tuple[str, bytes]:
    """Return the name and the password."""
    parts = message.split(b"\0")
    if len(parts) != 3:
        raise _malformed("PLAIN")
    acts_as, name, password = parts
    return _name(name, acts_as), password


class Opening(NamedTuple):
    """The client's first message of SCRAM.

    header: what comes before the name.
    bare: the rest.
    """

    name: str
    header: bytes
    bare: bytes
    nonce: bytes


def read_opening(message: bytes) -> Opening:
    match = _FIRST.fullmatch(message)
    if match is None:
        raise _malformed("SCRAM")
    name = _name(match["name"], match["acts_as"]).replace("=2C", ",").replace("=3D", "=")
    return Opening(name, match["header"], match["bare"], match["nonce"])


class Challenge:
    """The rest of a dialogue of SCRAM: send `message`, and `check` the client's answer.

    own_nonce: printable, without a comma, and never used before.
    """

    def __init__(self, opening: Opening, credential: Credential, own_nonce: bytes) -> None:
        self.name = opening.name
        self.credential = credential
        self._opening = opening
        self._nonce = opening.nonce + own_nonce
        salt = b64encode(credential.salt)
        self.message = b"r=%b,s=%b,i=%d" % (self._nonce, salt, credential.iterations)

    def check(self, answer: bytes) -> bytes:
        """Return the server's last message if the client knows the password."""
        match = _FINAL.fullmatch(answer)
        # librdkafka before 2.6.1 repeats its own nonce in front.
        nonces = (self._nonce, self._opening.nonce + self._nonce)
        if match is None or match["nonce"] not in nonces:
            raise _malformed("SCRAM")
        try:
            header, proof = (b64decode(match[part], validate=True) for part in ("header", "proof"))
        except binascii.Error:
            raise _malformed("SCRAM") from None
        if header != self._opening.header:
            raise _malformed("SCRAM")
        dialogue = b",".join((self._opening.bare, self.message, match["unproven"]))
        if not passwords.is_proof(self.credential, dialogue, proof):
            raise Unauthorized(WRONG, user=self.name)
        return b"v=" + b64encode(passwords.signature(self.credential, dialogue))


def _name(name: bytes, acts_as: bytes | None) -> str:
    if acts_as and acts_as != name:
        raise Unauthorized("Authentication failed: a user cannot act as another one.")
    return name.decode(errors="replace")


def _malformed(mechanism: str) -> Unauthorized:
    return Unauthorized(f"Authentication failed: this is not the expected message of {mechanism}.")
