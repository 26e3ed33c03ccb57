"""Encryption of ZeroMQ sockets with CURVE, and the results of its handshakes.

The idea: a process that opens a connection (a link) has to know the public key of the other end.
But people copy keys by name and not by address. So the process tries the keys that it trusts, one
after the other, until one fits, and then keeps using that one. It finds a replaced key in the same
way.

The rule it protects: links to other machines are encrypted, unless the configuration has `insecure
= true`. And a failed handshake is reported with its reason, instead of a silent wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import zmq

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.config import host_of, is_loopback

if TYPE_CHECKING:
    from aegis_cluster.security.keys import KeyPair, LinkKeys, PublicKey

FAILED_NO_DETAIL: Final = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
FAILED_PROTOCOL: Final = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
FAILED_AUTH: Final = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
FAILED_EVENTS: Final = FAILED_NO_DETAIL | FAILED_PROTOCOL | FAILED_AUTH
UNREACHABLE: Final = -3
"""No socket could be opened."""
UNANSWERED: Final = -1
"""Something accepts connections at the address, and does not finish the handshake: a process that
is stopped or stuck. That says nothing about keys."""
UNDECIDED: Final = -2
"""The node refuses our key for now, because it does not know all credentials yet."""
UNDECIDED_STATUS: Final = 500
"""The status for `UNDECIDED` in ZeroMQ's authentication protocol (ZAP). With 300, "temporary
error", ZeroMQ would not answer the client.
"""
BACKOFF: Final = Backoff(0.05, 0.5)
"""The pauses between attempts to open a socket."""
NEXT_KEY_S: Final = 0.01
REST_S: Final = 0.5
"""Seconds before the next attempt at an address where no trusted key fits, or that refuses our
key."""
ROUNDS_BEFORE_REPORT: Final = 2
"""The number of failed passes through all trusted keys before an error is reported. A process that
dies during a handshake looks like a wrong key once.
"""


def needs_keys(endpoint: str) -> bool:
    """Whether a link to or at this address can leave this machine, so that it needs encryption."""
    host = host_of(endpoint)
    return host is not None and not is_loopback(host)


def connect_with(socket: zmq.Socket[bytes], key_pair: KeyPair, server: PublicKey) -> None:
    """Connect only to a process that has the secret key of `server`. Call this before `connect`."""
    socket.set(zmq.CURVE_PUBLICKEY, key_pair.public.encode())
    socket.set(zmq.CURVE_SECRETKEY, key_pair.secret.encode())
    socket.set(zmq.CURVE_SERVERKEY, server.encode())


class Handshakes:
    """The state of the handshakes with one address: the key to try next, the pause before it, and
    the last error.

    who: the name of this side in error messages ("this client", "this node").
    """

    def __init__(self, endpoint: str, keys: LinkKeys | None, *, who: str) -> None:
        self.problem: str | None = None
        """The reason why handshakes fail; None: none is known."""
        self.rest_s = 0.0
        """Seconds to wait before the next attempt."""
        self._endpoint = endpoint
        self._keys = keys
        self._who = who
        self._pauses = RetryDelays(BACKOFF)
        self._next = 0
        self._refusals = 0
        """How often the other end has refused a pair since the last success; it selects the
        next."""
        self._failures = 0
        self._only_one_has_keys = False
        """Not every failed handshake shows this, so it is remembered."""

    def apply(self, socket: zmq.Socket[bytes]) -> None:
        """Set up a socket for the next attempt."""
        if self._keys is None:
            return
        from aegis_cluster.security.keys import new_pair

        # Without a trusted key, no connection may succeed. No node has the secret of a new key.
        servers = self._keys.servers or [new_pair("nobody").public]
        key_pair = self._keys.pairs[self._refusals % len(self._keys.pairs)]
        connect_with(socket, key_pair, servers[self._next % len(servers)])

    def succeeded(self) -> None:
        """Note that a handshake has succeeded."""
        self.problem = None
        self.rest_s = 0.0
        self._pauses.reset()
        self._failures = self._refusals = 0
        self._only_one_has_keys = False

    def compare(self, *, other_has_keys: bool) -> None:
        """Note whether the other end has keys, as found in another way than by a handshake."""
        if other_has_keys == (self._keys is None):
            self._only_one_has_keys = True
            self.problem = self._mismatch(0)

    def failed(self, event: int) -> None:
        """Note that an attempt has failed: set the reason, and choose the next key.

        event: `UNREACHABLE`, `UNANSWERED`, `UNDECIDED`, or the event of ZeroMQ's monitor.
        """
        if event == UNANSWERED:
            self.problem = None
            self.rest_s = NEXT_KEY_S
            self._failures = 0
            return
        if event == UNDECIDED and self._keys is not None and self._keys.is_credential:
            self.problem = None
            self.rest_s = REST_S
            return
        if event == UNREACHABLE:
            self.rest_s = self._pauses.next_s()
            return
        self._failures += 1
        if event in (FAILED_AUTH, UNDECIDED) and self._keys is not None:
            self._refused(self._keys)
            return
        self._only_one_has_keys |= event == FAILED_PROTOCOL
        if self._keys is None and not self._only_one_has_keys:
            # The other end has closed the connection: a process that ends, or a proxy.
            self.rest_s = NEXT_KEY_S
            return
        if self._keys is not None:
            self._keys.refresh()
        count = 1 if self._keys is None else max(1, len(self._keys.servers))
        self._next += 1
        self.rest_s = REST_S if self._failures % count == 0 else NEXT_KEY_S
        if self._failures >= ROUNDS_BEFORE_REPORT * count:
            self.problem = self._mismatch(count)

    def _refused(self, keys: LinkKeys) -> None:
        self._refusals += 1
        if self._refusals % len(keys.pairs):
            self.rest_s = NEXT_KEY_S
            return
        self.rest_s = REST_S
        listed = "clients" if "client" in self._who else "peers"
        advice = keys.advice or f"Copy {keys.own.name}.pub into its public keys of {listed}."
        self.problem = (
            f"The node at {self._endpoint} does not accept {self._who}'s key {keys.own.public}"
            f" ({keys.own.name}). {advice}"
        )

    def _mismatch(self, count: int) -> str:
        if self._keys is None:
            return (
                f"The node at {self._endpoint} does not take links without keys, and"
                f" {self._who} has none: give it a key pair and the node's public key."
            )
        if self._only_one_has_keys:
            return (
                f"The node at {self._endpoint} speaks without keys, and {self._who}, which has"
                " keys, does not: give keys to the node, or take them away here."
            )
        if self._keys.advice:
            return (
                f"The node at {self._endpoint} has other keys than {self._who}. {self._keys.advice}"
            )
        return (
            f"The node at {self._endpoint} holds none of the {count} keys that {self._who} trusts:"
            " its key was changed, or it is another node than expected. Copy its .pub file again."
        )
