"""Decides which public keys may connect, as the handler of ZeroMQ's requests (ZAP, RFC 27).

The idea: a process that opens a connection proves that it has the secret key of a public key.
ZeroMQ then asks this handler whether the key may connect to that listener. Each listener has a
*domain*: one is for peers, the other for clients, and no key is valid for both.

The rule it protects: without a valid answer, no connection is accepted. The handler refuses
requests that it does not understand. If the handler does not answer, because its process has ended
or failed, ZeroMQ refuses every connection (`ZAP_ENFORCE_DOMAIN`).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import zmq

from aegis_cluster.limits import REFUSED_KEYS_LOGGED_MAX
from aegis_cluster.security.handshakes import UNDECIDED_STATUS
from aegis_cluster.security.key_owner import CLIENTS_DOMAIN as CLIENTS_DOMAIN
from aegis_cluster.security.key_owner import KeyOwner
from aegis_cluster.security.keys import PublicKey, to_z85

if TYPE_CHECKING:
    from aegis_cluster.security.keys import NodeKeys

ENDPOINT: Final = "inproc://zeromq.zap.01"
PEERS_DOMAIN: Final = "peers"
_VERSION: Final = b"1.0"
_KEY_BYTES: Final = 32
_HANDSHAKES_PER_TURN: Final = 64

log = logging.getLogger(__name__)


class Authenticator:
    """Accepts or refuses connections by their keys. It logs each refused key once."""

    def __init__(self, keys: NodeKeys) -> None:
        self._keys = keys
        self._logged: set[tuple[str, str]] = set()

    def answer(self, request: Sequence[bytes]) -> list[bytes]:
        """The reply to a ZAP request: version, request id, status, text, user, metadata."""
        number = request[1] if len(request) > 1 else b""
        owner = self._admitted(request)
        if owner is None and self._may_be_issued(request):
            return [_VERSION, number, b"%d" % UNDECIDED_STATUS, b"Not known yet.", b"", b""]
        if owner is None:
            return [_VERSION, number, b"400", b"This key may not enter here.", b"", b""]
        return [_VERSION, number, b"200", b"OK", str(owner).encode(), b""]

    def lists_changed(self) -> None:
        """Log refused keys again, because the lists of keys have changed."""
        self._logged.clear()

    def _may_be_issued(self, request: Sequence[bytes]) -> bool:
        """Whether a refused key may be a credential of which this node has not heard yet."""
        return CLIENTS_DOMAIN.encode() in request[2:3] and not self._keys.knows_all_issued()

    def _admitted(self, request: Sequence[bytes]) -> KeyOwner | None:
        """The key's owner; None: refuse the connection."""
        if len(request) != 7 or request[0] != _VERSION or request[5] != b"CURVE":
            return None
        domain, address = (part.decode(errors="replace") for part in request[2:4])
        key = request[6]
        if len(key) != _KEY_BYTES:
            return None
        public = to_z85(key)
        name = self._name(domain, public)
        if name is None:
            self._log_refusal(domain, public, address)
            return None
        return KeyOwner(name, "" if self._keys.is_operator(public) else public, address)

    def _name(self, domain: str, public: PublicKey) -> str | None:
        if domain == PEERS_DOMAIN:
            return self._keys.peer(public)
        if domain == CLIENTS_DOMAIN:
            return self._keys.client(public)
        return None

    def _log_refusal(self, domain: str, public: PublicKey, address: str) -> None:
        if (domain, public) in self._logged:
            return
        if len(self._logged) >= REFUSED_KEYS_LOGGED_MAX:
            self._logged.clear()
        self._logged.add((domain, public))
        elsewhere = self._keys.peer(public) or self._keys.client(public)
        whose = f", which is {elsewhere}'s and good elsewhere," if elsewhere else ""
        log.warning(
            "Rejected the public key %s%s from %s: it is not among the %s this node accepts.",
            public, whose, address, domain,
        )  # fmt: skip


class ZapHandler(Authenticator):
    """Receives ZeroMQ's requests for all listeners of one context. Create it before any of these
    listeners is bound."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], keys: NodeKeys) -> None:
        super().__init__(keys)
        self.socket = context.socket(zmq.REP)
        """Readable when a connection waits for a decision."""
        self.socket.set(zmq.LINGER, 0)
        self.socket.bind(ENDPOINT)

    def answer_waiting(self) -> None:
        """Answer waiting requests, up to a limit for each iteration of the event loop."""
        for _ in range(_HANDSHAKES_PER_TURN):
            try:
                request = self.socket.recv_multipart(zmq.DONTWAIT)
            except zmq.Again:
                return
            self.socket.send_multipart(self.answer(request), zmq.DONTWAIT)

    def close(self) -> None:
        """Stop answering. ZeroMQ then refuses every new connection."""
        self.socket.close(0)
