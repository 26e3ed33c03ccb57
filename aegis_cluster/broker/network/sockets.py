"""The ZeroMQ sockets of a shard: its listeners, and its links to peers.

Only the loop's thread uses them, and no call blocks. A link to a peer gets a new socket after each
failure (`Dialer`), so that nothing old is sent on the next connection. No socket is reachable from
other machines without keys, unless the node's file allows it.

An origin identifies a connection to a listener.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import zmq

from aegis_cluster.broker.network.connection_limit import ConnectionLimit
from aegis_cluster.broker.network.connections import Connections
from aegis_cluster.broker.network.readiness import Readiness, Source
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.broker.network.unsent import UnsentByteCounter
from aegis_cluster.errors import ConfigError, invariant
from aegis_cluster.limits import BATCH_BYTES_MAX, LINK_TIMEOUT_MS_DEFAULT, MIB
from aegis_cluster.network import link_limits
from aegis_cluster.network.dialer import Dialer
from aegis_cluster.network.link_limits import STALL_MS
from aegis_cluster.network.link_socket import LinkSocket
from aegis_cluster.network.zeromq import (
    bind,
    has_input,
    new_context,
    new_listener,
    parts_of,
    receive_frames,
    send_parts,
)
from aegis_cluster.security.admission import CLIENTS_DOMAIN, PEERS_DOMAIN, ZapHandler
from aegis_cluster.security.handshakes import needs_keys

if TYPE_CHECKING:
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
KEYS_READ_S: Final = 1.0
"""The interval at which the lists of accepted keys are read."""
RELIEF_S: Final = 0.005
"""The time that libzmq gets to close connections whose descriptors a file waits for."""
UNMARKED_TO_PEER_BYTES: Final = 2 * MIB
"""The bytes between two marks: zero-copy parts whose release shows what was sent. A mark wakes two
threads, and costs more than copying a batch. There are only a few peers."""
DROPPED_AT_ONCE: Final = 1_000
"""The limit for one turn of messages dropped from cut connections."""
_PEERS: Final = Listener.PEERS

log = logging.getLogger(__name__)


class _PeerSocket(LinkSocket):
    """The socket of one connection to a peer, which wakes the shard's loop."""

    def __init__(self, readiness: Readiness, *connection: Any) -> None:
        super().__init__(*connection)
        self._readiness = readiness
        readiness.register(self.socket)
        readiness.register(self.monitor)

    def close(self) -> None:
        self._readiness.unregister(self.socket)
        self._readiness.unregister(self.monitor)
        super().close()


class Sockets:
    """All sockets of one shard. `poll` finds those with something to read."""

    def __init__(
        self,
        endpoints: dict[Listener, str],
        *,
        keys: NodeKeys | None = None,
        insecure: bool = False,
        context: zmq.Context[zmq.Socket[bytes]] | None = None,
        memory_share: float = 1.0,
    ) -> None:
        """Bind the listeners.

        Raises `ConfigError` if an address is in use, or is reachable from other machines without
        keys.

        keys: encrypt every listener and link; None: no encryption.
        insecure: allow connections with other machines without keys.
        context: a shared context, which its owner closes; None: create one.
        """
        self._keys = keys
        self._insecure = insecure
        self.proof = ""
        """The authenticated sender (`KeyOwner`) of the client's message that `receive` has returned
        last, as text. Empty without keys."""
        self.unread = dict.fromkeys(Listener, False)
        """False for a listener at which `receive` would find nothing."""
        self.has_other_input = True
        """False if the last `poll` has found nothing but messages at listeners."""
        self.link_timeout_ms = LINK_TIMEOUT_MS_DEFAULT
        """A new link to a peer counts as lost after this time without a byte."""
        self._connection_limit = ConnectionLimit()
        self._peers: dict[PeerKey, Dialer[_PeerSocket]] = {}
        self._problems: dict[PeerKey, str | None] = {}
        """The last logged reasons why peers can't be reached."""
        self._peers_due = False
        """Whether `link_events` checks all peers next time, not only those with events."""
        self._memory_share = memory_share
        self._own_context = context is None
        self._context = new_context() if context is None else context
        self._readiness = Readiness(is_large=self._own_context)
        self._ready: set[Source] = set()
        self._endpoints = endpoints
        self._thread = threading.get_ident()
        self._zap: ZapHandler | None = None
        self._keys_due = time.monotonic() + KEYS_READ_S
        if keys is not None:
            # This comes before the listeners, because every connection is checked against the keys.
            self._zap = ZapHandler(self._context, keys)
            self._readiness.register(self._zap.socket)
        self._listeners: dict[Listener, zmq.Socket[bytes]] = {}
        self._listener_of: dict[Source, Listener] = {}
        self._closed_listeners: set[Listener] = set()
        self._watched: dict[Listener, Connections] = {}
        self.unsent_answers = UnsentByteCounter()
        """The unsent answers, by (listener, origin)."""
        self.unsent_to_peers = UnsentByteCounter(UNMARKED_TO_PEER_BYTES)
        """The unsent messages, by `PeerKey`."""
        try:
            for listener in endpoints:
                self._open_listener(listener)
        except ConfigError:
            self.close()
            raise

    def _open_listener(self, listener: Listener) -> None:
        endpoint = self._endpoints[listener]
        if needs_keys(endpoint) and self._keys is None and not self._insecure:
            raise ConfigError(
                f"The address {endpoint} ({listener.value}) can be reached from other machines, and"
                " this node has no keys: give it some, or say `insecure = true` in its file.",
                endpoint=endpoint,
            )
        domain = PEERS_DOMAIN if listener is Listener.PEERS else CLIENTS_DOMAIN
        stall_ms = ACCEPTS_NOTHING_MS_MAX[listener]
        size_max = PART_BYTES_MAX[listener]
        socket = self._listeners[listener] = new_listener(
            self._context, endpoint, size_max, self._keys, domain, stall_ms=stall_ms
        )
        self._readiness.register(socket)
        self._listener_of[socket] = listener
        self._closed_listeners.discard(listener)
        if endpoint.startswith("tcp://"):
            watched = self._watched[listener] = Connections(
                socket,
                self._readiness,
                encrypted=self._keys is not None,
                watch_ends=listener is Listener.CONTROL,
            )
            watched.read_ahead.memory_share = self._memory_share
            if listener is not Listener.PEERS:
                watched.read_ahead.serves = self._serves
        try:
            bind(socket, endpoint)
        except ConfigError:
            self._close_listener(listener)
            raise

    # ---- descriptors: libzmq accepts every connection, so those above the limit are closed again

    def count_in(self, descriptors: Descriptors) -> None:
        """Count connections with the shard's other descriptors from now on, and limit them."""
        self._connection_limit.descriptors = descriptors
        if self._watched:
            descriptors.wait_for_closed_connections = self._wait_for_closed_connections

    def _serves(self) -> bool:
        guards = [watched.read_ahead for watched in self._watched.values()]
        return self._connection_limit.serves(
            sum(guard.count - len(guard.surplus) for guard in guards)
        )

    def _wait_for_closed_connections(self) -> bool:
        if threading.get_ident() == self._thread:
            for watched in self._watched.values():
                watched.read_ahead.shed(math.inf)
        time.sleep(RELIEF_S)
        return True

    def listen_also(self, listener: Listener, endpoint: str) -> None:
        """Accept connections at another address within this machine, too. Raises `OSError`."""
        try:
            self._listeners[listener].bind(endpoint)
        except zmq.ZMQError as error:
            raise OSError(error.errno, error.strerror) from error

    def address(self, listener: Listener) -> str:
        """Return the address that a listener is bound to, with its actual port."""
        return self._listeners[listener].get_string(zmq.LAST_ENDPOINT).rstrip("\0")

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
        self._peers[key] = Dialer(endpoint, keys, self._connect, who="this node")
        self.renew_peer(key)

    def _connect(self, address: str, handshakes: Handshakes) -> _PeerSocket:
        link = _PeerSocket(self._readiness, self._context, address, handshakes)
        link.silent_ms = self.link_timeout_ms
        return link

    def close_peer(self, key: PeerKey) -> None:
        peer = self._peers.pop(key, None)
        if peer is not None:
            peer.close()
            self._problems.pop(key, None)
        self.unsent_to_peers.forget(key)

    def renew_peer(self, key: PeerKey) -> None:
        """Replace the socket of a broken link, and drop everything that is queued in it."""
        if key in self._peers:  # the loss of one link may have closed another
            self._peers[key].dial(time.monotonic())
        self.unsent_to_peers.forget(key)

    def link_events(self) -> list[tuple[PeerKey, bool]]:
        """Return (link, whether it is connected) for every change since the last call. A lost link
        needs a call of `renew_peer`."""
        events = []
        are_due = self._peers_due
        self._peers_due = False
        for key, peer in self._peers.items():
            if are_due or (peer.socket is not None and peer.socket.monitor in self._ready):
                now = time.monotonic()
                events += [(key, is_up) for is_up in peer.changes(now)]
                peer.follow(now)
                self._log_problem(key, peer.problem)
        return events

    def _log_problem(self, key: PeerKey, problem: str | None) -> None:
        """Log why a peer can't be reached, once for each reason."""
        if problem != self._problems.get(key):
            self._problems[key] = problem
            if problem is not None:
                log.warning("%s", problem)

    # ---- messages

    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool:
        """Send a message to a peer. Returns False if it never will be."""
        peer = self._peers.get(key)
        if peer is None or peer.socket is None:
            return False
        socket = peer.socket.socket
        self._readiness.used(socket)
        return _send(socket, message, key, self.unsent_to_peers)

    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool:
        """Send a message to a client. Returns False if it never will be."""
        socket = self._listeners[listener]
        if socket.closed:
            return False
        self._readiness.used(socket)
        return _send(socket, [origin, *message], (listener, origin), self.unsent_answers)

    def check_connections(self, now_ms: int) -> None:
        """Have `link_events` check all links. Call this regularly."""
        self._peers_due = True
        self.unsent_answers.sweep(now_ms)

    # ---- keys

    def client_keys(self) -> tuple[KeyFile, ...]:
        """Return the public keys of clients that may connect."""
        return () if self._keys is None else self._keys.clients.files

    def keys_to_read(
        self,
    ) -> Callable[[], tuple[KeyListContents | None, KeyListContents | None]] | None:
        """Return a function that reads the lists of accepted keys, or None if they are not due yet.

        The function can run in any thread. Its result is for `take_keys`.
        """
        keys = self._keys
        now = time.monotonic()
        if keys is None or now < self._keys_due:
            return None
        self._keys_due = now + KEYS_READ_S
        return lambda: (keys.peers.read(), keys.clients.read())

    def take_keys(
        self, readings: tuple[KeyListContents | None, KeyListContents | None]
    ) -> list[PeerKey]:
        """Use new lists of keys, and return the links that were cut because of them.

        ZeroMQ can't close a single connection of a listener. So when a key is withdrawn, the
        listener is closed and opened again, and all clients with accepted keys reconnect.
        """
        keys = self._keys
        zap = self._zap
        if keys is None or zap is None or readings == (None, None):
            return []
        cut: list[PeerKey] = []
        for reading, known, listeners in (
            (readings[0], keys.peers, [Listener.PEERS]),
            (readings[1], keys.clients, [Listener.CONTROL, Listener.DATA]),
        ):
            if reading is None:
                continue
            withdrawn = known.take(reading)
            log.info("%s now holds %d keys.", known.path, len(reading.names))
            if withdrawn:
                log.warning("A key was withdrawn: all connections to %s are renewed.", known.path)
                for listener in listeners:
                    self._close_listener(listener)
                cut = list(self._peers) if known is keys.peers else cut
        for key in cut:
            self.renew_peer(key)
        zap.lists_changed()
        return cut

    def _close_listener(self, listener: Listener) -> None:
        socket = self._listeners[listener]
        watched = self._watched.pop(listener, None)
        if not socket.closed:
            self._readiness.unregister(socket)
            self._ready.discard(socket)
            del self._listener_of[socket]
            self._closed_listeners.add(listener)
            if watched is not None:
                watched.close()
            socket.close(0)

    def _open_again(self, listener: Listener) -> None:
        """Open a closed listener again. Its port only becomes free a moment after the socket
        closed."""
        try:
            self._open_listener(listener)
        except ConfigError as error:
            log.warning("%s It is tried again.", error)

    # ---- inputs

    def poll(self, timeout_ms: int) -> None:
        """Wait until a socket or a registered descriptor has something to read."""
        for listener in list(self._closed_listeners):
            self._open_again(listener)
        ready = self._ready = self._readiness.wait(timeout_ms)
        self.has_other_input = self._peers_due
        for source in ready:
            listener_ready = self._listener_of.get(source)
            if listener_ready is None:
                self.has_other_input = True
            else:
                self.unread[listener_ready] = True
        if self.has_other_input and self._zap is not None and self._zap.socket in ready:
            self._zap.answer_waiting()

    def register(self, fd: int) -> None:
        """Make `poll` wake up for a file descriptor too."""
        self._readiness.register(fd)

    def unregister(self, fd: int) -> None:
        """Stop watching a file descriptor."""
        self._readiness.unregister(fd)

    def is_ready(self, fd: int) -> bool:
        """Whether the last `poll` found something to read on this descriptor."""
        return fd in self._ready

    def receive(self, listener: Listener) -> tuple[bytes, list[WireBuffer]] | None:
        """Return (origin, message), or None if there is none now."""
        socket = self._listeners[listener]
        watched = self._watched.get(listener)
        for _ in range(DROPPED_AT_ONCE):
            frames = self._receive(socket) if socket in self._ready else []
            self.unread[listener] = socket in self._ready
            if not frames:
                return None
            if watched is not None:
                if not watched.heard(frames):
                    continue
                if watched.read_ahead.surplus and watched.read_ahead.refuses(frames):
                    self.reply(listener, frames[0].bytes, self._connection_limit.refusal())
                    continue
            if self._keys is not None and listener is not _PEERS:
                self.proof = _proof_in(frames[-1])
                if not self.proof:
                    continue
            return frames[0].bytes, parts_of(frames[1:])
        return None

    def _receive(self, socket: zmq.Socket[bytes]) -> list[zmq.Frame]:
        """Return the frames of the next message, or [] if there is none."""
        frames = receive_frames(socket)
        if not frames:
            self._ready.discard(socket)
        elif not has_input(socket):
            self._ready.discard(socket)
            self._readiness.emptied(socket)
        return frames

    def disconnected_clients(self) -> Iterator[tuple[Listener, bytes, bool]]:
        """Return the clients of the control listener that have disconnected since the last call.

        The last value is whether the client had sent nothing for a while before.
        """
        watched = self._watched.get(Listener.CONTROL)
        if watched is not None and (watched.monitor in self._ready or watched.has_news):
            for origin in watched.gone():
                yield Listener.CONTROL, origin, watched.was_silent(origin)

    def cut_off(self) -> Iterator[str]:
        """Close connections that take too much memory, and return a log message about each."""
        for watched in self._watched.values():
            yield from watched.cut()
        self._connection_limit.note(
            sum(watched.read_ahead.count for watched in self._watched.values())
        )

    def peer_messages(self, limit: int) -> Iterator[tuple[PeerKey, list[WireBuffer]]]:
        """Yield the replies on our own links, at most `limit` for each link."""
        for key, peer in list(self._peers.items()):
            socket = None if peer.socket is None else peer.socket.socket
            for _ in range(limit):
                if socket is None or socket.closed or socket not in self._ready:
                    break
                frames = self._receive(socket)
                if frames:
                    yield key, parts_of(frames)

    def close(self) -> None:
        for key in list(self._peers):
            self.close_peer(key)
        for listener in self._listeners:
            self._close_listener(listener)
        if self._zap is not None:
            self._zap.close()
        self._readiness.close()
        if self._own_context:
            self._context.destroy(linger=0)


def _send(
    socket: zmq.Socket[bytes],
    message: Sequence[WireBuffer],
    key: Hashable,
    unsent: UnsentByteCounter,
) -> bool:
    """Send a message without waiting. Returns false if the peer is gone or its queue is full."""
    size = sum(map(len, message))
    parts: Sequence[WireBuffer | zmq.Frame] = message
    mark = None
    if unsent.wants_mark(key, size):
        # Track the last part that is not empty. When it is released, all earlier parts are sent.
        last = max(number for number, part in enumerate(message) if len(part))
        lent = zmq.Frame(message[last], track=True, copy=False, copy_threshold=0)
        parts = [*message[:last], lent, *message[last + 1 :]]
        mark = lent.tracker
    try:
        send_parts(socket, parts, copy=mark is None)
    except zmq.Again:
        return False
    except zmq.ZMQError as error:
        if error.errno != zmq.EHOSTUNREACH:
            raise
        return False
    unsent.sent(key, size, mark)
    return True


def _proof_in(frame: zmq.Frame) -> str:
    try:
        return str(frame.get(b"User-Id"))
    except zmq.ZMQError:
        return ""
