"""The base class for the sockets of a shard: its listeners, and its links to peers.

The idea: a node without encryption keys speaks ZeroMQ's protocol itself (`PlainSockets`). With
keys, and within a process, libzmq does (`ZeroMQSockets`). The shard's loop sees no difference.

The rules it protects:
- Only the loop's thread uses the sockets, and no call blocks.
- Each link to a peer has a new connection after each failure (`Dialer`), so that nothing old is
  sent on the next one.
- No socket is reachable from other machines without keys, unless the node's file allows it.

An origin identifies a connection to a listener.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.broker.network.connection_limit import ConnectionLimit
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.errors import ConfigError, invariant
from aegis_cluster.limits import BATCH_BYTES_MAX, LINK_TIMEOUT_MS_DEFAULT, MIB
from aegis_cluster.network import link_limits
from aegis_cluster.network.dialer import Dialer
from aegis_cluster.network.link_limits import STALL_MS
from aegis_cluster.security.handshakes import needs_keys

if TYPE_CHECKING:
    from aegis_cluster.network.dialer import Connecting
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.security.key_owner import KeyFile
    from aegis_cluster.security.keys import KeyListContents, NodeKeys
    from aegis_cluster.storage.files.descriptors import Descriptors
    from aegis_cluster.wire.protocol import WireBuffer

PART_BYTES_MAX: Final = {
    Listener.PEERS: link_limits.PART_BYTES_MAX,
    Listener.CONTROL: MIB,
    Listener.DATA: BATCH_BYTES_MAX,
}
ACCEPTS_NOTHING_MS_MAX: Final = {
    Listener.PEERS: STALL_MS,
    Listener.CONTROL: 60_000,
    Listener.DATA: STALL_MS,
}
"""Connections whose other end accepts nothing for this time are broken. A suspended or disconnected
client keeps its control connection longer, because its session has its own timeout."""

log = logging.getLogger(__name__)


class Backlog(Protocol):
    """Bytes that are not sent yet, for each connection."""

    def of(self, key: Any) -> int: ...

    @property
    def total(self) -> int: ...


class Sockets(ABC):
    """All sockets of one shard. `poll` finds those with something to read.

    keys: encrypt every listener and link; None: no encryption.
    insecure: allow connections with other machines without keys.
    """

    unsent_answers: Backlog
    """The unsent answers, by (listener, origin)."""
    unsent_to_peers: Backlog
    """The unsent messages, by `PeerKey`."""

    def __init__(self, *, keys: NodeKeys | None, insecure: bool) -> None:
        self._keys = keys
        self._insecure = insecure
        self.proof = ""
        """The authenticated sender (`KeyOwner`) of the client's message that `receive` has returned
        last, as text. Empty without keys."""
        self.unread: Mapping[Listener, object] = dict.fromkeys(Listener, True)
        """False for a listener at which `receive` would find nothing."""
        self.has_other_input = True
        """False if the last `poll` has found nothing but messages at listeners."""
        self.link_timeout_ms = LINK_TIMEOUT_MS_DEFAULT
        """A new link to a peer counts as lost after this time without a byte."""
        self._connection_limit = ConnectionLimit()
        self._peers: dict[PeerKey, Dialer[Any]] = {}
        self._problems: dict[PeerKey, str | None] = {}
        """The last logged reasons why peers can't be reached."""
        self._peers_due = False
        """Whether `link_events` checks all peers next time, not only those with events."""

    def client_keys(self) -> tuple[KeyFile, ...]:
        """Return the public keys of clients that may connect."""
        return () if self._keys is None else self._keys.clients.files

    def count_in(self, descriptors: Descriptors) -> None:
        """Count connections with the shard's other descriptors from now on, and limit them."""
        self._connection_limit.descriptors = descriptors

    def _check_address(self, listener: Listener, endpoint: str) -> None:
        """Raise `ConfigError` if other machines could reach this address without keys."""
        if needs_keys(endpoint) and self._keys is None and not self._insecure:
            raise ConfigError(
                f"The address {endpoint} ({listener.value}) can be reached from other machines, and"
                " this node has no keys: give it some, or say `insecure = true` in its file.",
                endpoint=endpoint,
            )

    @abstractmethod
    def address(self, listener: Listener) -> str:
        """Return the address that a listener is bound to, with its actual port."""

    # ---- peers

    def open_peer(self, key: PeerKey, endpoint: str) -> None:
        """Open a link to one shard."""
        invariant(key not in self._peers, "one socket a peer", key=key)
        keys = None if self._keys is None else self._keys.links
        if needs_keys(endpoint) and keys is None and not self._insecure:
            log.error(
                "No link is made to %s: it leaves this machine, and there are no keys.", endpoint
            )
            return
        self._peers[key] = Dialer(endpoint, keys, partial(self._connect, key), who="this node")
        self.renew_peer(key)

    def _connect(self, key: PeerKey, address: str, handshakes: Handshakes) -> Connecting:
        link = self._dial(key, address, handshakes)
        link.silent_ms = self.link_timeout_ms
        return link

    @abstractmethod
    def _dial(self, key: PeerKey, address: str, handshakes: Handshakes) -> Connecting:
        """Begin to connect to a peer."""

    def close_peer(self, key: PeerKey) -> None:
        peer = self._peers.pop(key, None)
        if peer is not None:
            peer.close()
            self._problems.pop(key, None)

    def renew_peer(self, key: PeerKey) -> None:
        """Replace the socket of a broken link, and drop everything that is queued in it."""
        if key in self._peers:  # the loss of one link may have closed another
            self._peers[key].dial(time.monotonic())

    def link_events(self) -> list[tuple[PeerKey, bool]]:
        """Return (link, whether it is connected) for every change since the last call. A lost link
        needs a call of `renew_peer`."""
        events = []
        are_due = self._peers_due
        self._peers_due = False
        for key, peer in self._peers.items():
            if are_due or (peer.socket is not None and self._has_news(peer.socket)):
                now = time.monotonic()
                events += [(key, is_up) for is_up in peer.changes(now)]
                peer.follow(now)
                self._log_problem(key, peer.problem)
        return events

    @abstractmethod
    def _has_news(self, link: Any) -> bool:
        """Whether a link has something to report."""

    def _log_problem(self, key: PeerKey, problem: str | None) -> None:
        """Log why a peer can't be reached, once for each reason."""
        if problem != self._problems.get(key):
            self._problems[key] = problem
            if problem is not None:
                log.warning("%s", problem)

    # ---- messages

    @abstractmethod
    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool:
        """Send a message to a peer. Returns False if it never will be."""

    @abstractmethod
    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool:
        """Send a message to a client. Returns False if it never will be."""

    @abstractmethod
    def poll(self, timeout_ms: int) -> None:
        """Wait until a socket or a registered descriptor has something to read."""

    @abstractmethod
    def receive(self, listener: Listener) -> tuple[bytes, list[WireBuffer]] | None:
        """Return (origin, message), or None if there is none now."""

    @abstractmethod
    def peer_messages(self, limit: int) -> Iterator[tuple[PeerKey, list[WireBuffer]]]:
        """Yield the replies on our own links, at most `limit` for each link."""

    @abstractmethod
    def disconnected_clients(self) -> Iterable[tuple[Listener, bytes, bool]]:
        """Return the clients of the control listener that have disconnected since the last call.

        The last value is whether the client had sent nothing for a while before.
        """

    # ---- upkeep

    @abstractmethod
    def register(self, fd: int) -> None:
        """Make `poll` wake up for a file descriptor too."""

    @abstractmethod
    def unregister(self, fd: int) -> None:
        """Stop watching a file descriptor."""

    @abstractmethod
    def is_ready(self, fd: int) -> bool:
        """Whether the last `poll` found something to read on this descriptor."""

    def check_connections(self, now_ms: int) -> None:
        """Have `link_events` check all links. Call this regularly."""
        self._peers_due = True

    @abstractmethod
    def cut_off(self) -> Iterable[str]:
        """Close connections that take too much memory, and return a log message about each."""

    def keys_to_read(
        self,
    ) -> Callable[[], tuple[KeyListContents | None, KeyListContents | None]] | None:
        """Return a function that reads the lists of accepted keys, or None if they are not due yet.

        The function can run in any thread. Its result is for `take_keys`.
        """
        return None

    def take_keys(
        self, readings: tuple[KeyListContents | None, KeyListContents | None]
    ) -> list[PeerKey]:
        """Use new lists of keys, and return the links that were cut because of them."""
        return []

    def close(self) -> None:
        for key in list(self._peers):
            self.close_peer(key)
