"""The keys that follow from a cluster's secret, and the credentials of applications.

The idea: whoever has the secret computes the same key pairs: that of the nodes, of their gateways,
of the administrator, and the one by which clients recognise a node. Nothing has to be handed out.

During a rotation there are two secrets. A node accepts both, tries both when it connects, and
listens with the first. A socket listens with one key only, so the new secret comes first only once
all nodes know it. A rotated secret carries the seed of the key that clients recognise, so that
credentials stay valid.

A link is an encrypted connection. `LinkKeys` has one end's key pairs and the other's public keys.

The rule it protects: no secret and no credential appears in an error, a log or a command line.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq
from zmq.utils import z85

from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import KEY_FILE_BYTES_MAX
from aegis_cluster.security.keys import (
    KeyList,
    KeyPair,
    LinkKeys,
    NodeKeys,
    PublicKey,
    configured_keys,
    is_key_name,
    load_client_keys,
    to_z85,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import StreamingConfig

SECRET_CHARS_MIN: Final = 16
SECRETS_MAX: Final = 2
_KEY_BYTES: Final = 32
_ROTATED: Final = re.compile(r".+~(?P<seed>[0-9a-f]{64})")
_CREDENTIAL_PREFIX: Final = "aegis1"
_OTHER_SECRET: Final = (
    "Give both sides the same secret. To rotate it, restart all nodes with OLD,NEW, then with"
    " NEW,OLD, and then with NEW."
)
_NOT_ISSUED: Final = (
    "The credential is of another cluster, or of a secret that was replaced. Get a new one with"
    " `aegis keys issue`."
)


class Derived(NamedTuple):
    """The key pairs of one secret.

    server: that of the listeners for clients.
    """

    node: KeyPair
    gateway: KeyPair
    admin: KeyPair
    server: KeyPair


def _pair(name: str, seed: bytes) -> KeyPair:
    secret = z85.encode(seed)
    return KeyPair(name, PublicKey(zmq.curve_public(secret).decode()), secret.decode())


def _seed(secret: str, use: str) -> bytes:
    return hashlib.blake2b(
        secret.encode(errors="surrogateescape"), digest_size=_KEY_BYTES, person=use.encode()
    ).digest()


def _server_seed(secret: str) -> bytes:
    rotated = _ROTATED.fullmatch(secret)
    return bytes.fromhex(rotated["seed"]) if rotated else _seed(secret, "server")


def derive(secret: str) -> Derived:
    """Return the key pairs of one secret."""
    node, gateway, admin = (_pair(use, _seed(secret, use)) for use in ("node", "gateway", "admin"))
    return Derived(node, gateway, admin, _pair("node", _server_seed(secret)))


def new_secret(after: str | None = None) -> str:
    """Draw a secret.

    after: the one that it follows, whose credentials are to stay valid.
    """
    secret = os.urandom(24).hex()
    return secret if after is None else f"{secret}~{_server_seed(after).hex()}"


def _text_of(text: str | None, file: Path | None, what: str) -> str | None:
    if text is not None or file is None:
        return text
    try:
        with file.open(encoding="utf-8-sig", errors="surrogateescape") as opened:
            return opened.read(KEY_FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"The file of the {what}, {file}, cannot be read: {error.strerror}.", file=str(file)
        ) from error


def read_secrets(text: str | None, file: Path | None) -> list[str]:
    """Return the secrets in a setting, or else in a file; none if neither is given. Raises
    `ConfigError`."""
    given = _text_of(text, file, "secret")
    if given is None:
        return []
    secrets = list(dict.fromkeys(given.replace(",", " ").split()))
    what = "The secret" if text is not None else f"The secret in {file}"
    if any(secret.startswith(f"{_CREDENTIAL_PREFIX}:") for secret in secrets):
        raise ConfigError(f"{what} is an application's credential. Give it as AEGIS_CREDENTIAL.")
    if not 1 <= len(secrets) <= SECRETS_MAX or min(map(len, secrets)) < SECRET_CHARS_MIN:
        raise ConfigError(
            f"{what} must have {SECRET_CHARS_MIN} or more characters, without commas and spaces."
            " During a rotation, a comma and a second one follow. `aegis keys secret` makes one."
        )
    return secrets


class SecretKeys(NodeKeys):
    """The keys of a node with a secret. Its clients are those that the cluster has issued."""

    def __init__(self, secrets: Sequence[str], operator: PublicKey | None = None) -> None:
        self._derived = derived = [derive(secret) for secret in secrets]
        super().__init__(
            derived[0].node, peers=KeyList(None), clients=KeyList(None), operator=operator
        )
        self.for_clients = derived[0].server
        self.links = _links([each.node for each in derived], [each.node for each in derived])

    def peer(self, key: PublicKey) -> str | None:
        return next((each.node.name for each in self._derived if each.node.public == key), None)

    def client(self, key: PublicKey) -> str | None:
        pairs = (pair for each in self._derived for pair in (each.admin, each.gateway))
        return next((pair.name for pair in pairs if pair.public == key), super().client(key))

    def is_operator(self, key: PublicKey) -> bool:
        """The administrator could compute the nodes' own keys, so ACLs would not hold it back."""
        return super().is_operator(key) or any(each.admin.public == key for each in self._derived)


def _links(client_pairs: Sequence[KeyPair], servers: Sequence[KeyPair]) -> LinkKeys:
    publics = tuple(server.public for server in servers)
    return LinkKeys(
        client_pairs[0], None, publics, spares=tuple(client_pairs[1:]), advice=_OTHER_SECRET
    )


def admin_links(secrets: Sequence[str]) -> LinkKeys:
    """Return the keys with which an administrator reaches the nodes."""
    derived = [derive(secret) for secret in secrets]
    return _links([each.admin for each in derived], [each.server for each in derived])


def gateway_links(secrets: Sequence[str]) -> LinkKeys:
    """Return the keys with which gateways reach the nodes."""
    derived = [derive(secret) for secret in secrets]
    return _links([each.gateway for each in derived], [each.server for each in derived])


# ---- applications


def credential_of(pair: KeyPair, servers: Sequence[PublicKey]) -> str:
    """Return one line with all that an application needs: its key, and those of the nodes."""
    keys = b"".join(z85.decode(key.encode()) for key in (pair.secret, *servers))
    return f"{_CREDENTIAL_PREFIX}:{pair.name}:{base64.b32encode(keys).decode().rstrip('=')}"


def credential_links(credential: str) -> LinkKeys:
    """Return the keys in a credential. Raises `ConfigError`."""
    try:
        prefix, name, encoded = credential.strip().split(":")
        data = base64.b32decode(encoded + "=" * (-len(encoded) % 8))
        client_key, *servers = (
            data[at : at + _KEY_BYTES] for at in range(0, len(data), _KEY_BYTES)
        )
        is_whole = bool(servers) and len(data) % _KEY_BYTES == 0
        if prefix != _CREDENTIAL_PREFIX or not is_key_name(name) or not is_whole:
            raise ValueError
    except ValueError:
        raise ConfigError(
            "The credential is not one line as `aegis keys issue` prints it, which begins with"
            f" `{_CREDENTIAL_PREFIX}:`."
        ) from None
    publics = tuple(map(to_z85, servers))
    return LinkKeys(_pair(name, client_key), None, publics, advice=_NOT_ISSUED, is_credential=True)


def configured_links(config: StreamingConfig) -> LinkKeys | None:
    """Return a client's keys from its key files, its credential or the secret, in this order; None
    if it has none of them. Raises `ConfigError`."""
    given = config.security
    if (files := configured_keys(config)) is not None:
        return load_client_keys(files)
    if (credential := _text_of(given.credential, given.credential_file, "credential")) is not None:
        return credential_links(credential)
    secrets = read_secrets(given.secret, given.secret_file)
    return admin_links(secrets) if secrets else None
