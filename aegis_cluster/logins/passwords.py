"""Turns a password into SCRAM's credentials (RFC 5802), and checks logins against them.

The rule it protects: a password is never stored, and never sent to a node.

As in Kafka, a password is used as its bytes in UTF-8, without SASLprep.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Sequence
from typing import Final

from aegis_cluster.wire.messages.users import Credential, User

DIGESTS: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""The hash function of each mechanism."""
ITERATIONS: Final = 8_192
SALT_BYTES: Final = 16


def new_user(name: str, password: bytes) -> User:
    """Return a user with a credential for each mechanism, each with a new salt."""
    credentials = [derive(digest, password, secrets.token_bytes(SALT_BYTES)) for digest in DIGESTS]
    return User(name, credentials)


def derive(
    mechanism: str, password: bytes, salt: bytes, iterations: int = ITERATIONS
) -> Credential:
    """Return the credential of a password. This takes milliseconds, on purpose."""
    salted = hashlib.pbkdf2_hmac(DIGESTS[mechanism], password, salt, iterations)
    return from_salted(mechanism, salted, salt, iterations)


def from_salted(mechanism: str, salted: bytes, salt: bytes, iterations: int) -> Credential:
    """Return the credential of the RFC's SaltedPassword, which Kafka's tools send."""
    digest = DIGESTS[mechanism]
    stored_key = hashlib.new(digest, hmac.digest(salted, b"Client Key", digest)).digest()
    server_key = hmac.digest(salted, b"Server Key", digest)
    return Credential(mechanism, salt, iterations, stored_key, server_key)


def decoy(mechanism: str, name: str, secret: bytes) -> Credential:
    """Return a credential that no password matches, for a user that does not exist. Its salt stays
    the same, as a real one does, so that a login does not reveal which users exist."""
    salt = hmac.digest(secret, f"{mechanism} {name}".encode(), "sha256")[:SALT_BYTES]
    nothing = bytes(hashlib.new(DIGESTS[mechanism]).digest_size)
    return Credential(mechanism, salt, ITERATIONS, nothing, nothing)


def for_plain(credentials: Sequence[Credential], name: str, secret: bytes) -> Credential:
    """Return that of a user's credentials by which its password is checked, or else a decoy."""
    by_mechanism = {credential.mechanism: credential for credential in credentials}
    usable = (by_mechanism[mechanism] for mechanism in DIGESTS if mechanism in by_mechanism)
    return next(usable, None) or decoy(next(iter(DIGESTS)), name, secret)


def is_password(credential: Credential, password: bytes) -> bool:
    """Whether the credential was made from this password."""
    derived = derive(credential.mechanism, password, credential.salt, credential.iterations)
    return hmac.compare_digest(derived.stored_key, credential.stored_key)


def is_proof(credential: Credential, dialogue: bytes, proof: bytes) -> bool:
    """Whether a client that sends this proof knows the password.

    dialogue: the RFC's AuthMessage.
    """
    digest = DIGESTS[credential.mechanism]
    mask = hmac.digest(credential.stored_key, dialogue, digest)
    if len(proof) != len(mask):
        return False
    client_key = bytes(a ^ b for a, b in zip(proof, mask, strict=True))
    return hmac.compare_digest(hashlib.new(digest, client_key).digest(), credential.stored_key)


def signature(credential: Credential, dialogue: bytes) -> bytes:
    """Return what shows the client that the server has its credential."""
    return hmac.digest(credential.server_key, dialogue, DIGESTS[credential.mechanism])
