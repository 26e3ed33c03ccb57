"""The libzmq sockets of a shard, for encrypted (CURVE) and in-process connections.

The rules it protects:
- Only this thread uses the sockets, and no call blocks (`DONTWAIT`, `ROUTER_MANDATORY`).
- All limits are set before a socket is bound.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import zmq

from aegis_cluster.broker.network.connections import Connections
from aegis_cluster.broker.network.readiness import Readiness, Source
from aegis_cluster.broker.network.sockets import ACCEPTS_NOTHING_MS_MAX, PART_BYTES_MAX, Sockets
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.broker.network.unsent import UnsentByteCounter
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import MIB
from aegis_cluster.network.link_socket import LinkSocket
from aegis_cluster.network.zeromq import (
    has_input,
    listen,
    new_context,
    parts_of,
    receive_frames,
    send_parts,
)
from aegis_cluster.security.admission import CLIENTS_DOMAIN, PEERS_DOMAIN, ZapHandler

if TYPE_CHECKING:
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.security.keys import KeyListContents, NodeKeys
    from aegis_cluster.storage.files.descriptors import Descriptors
    from aegis_cluster.wire.protocol import WireBuffer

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


class ZeroMQSockets(Sockets):
    """The sockets of one shard, by libzmq."""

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

        keys, insecure: see `Sockets`.
        context: a shared context, which its owner closes; None: create one.
        """
        super().__init__(keys=keys, insecure=insecure)
        self._own_context = context is None
        self._context = new_context() if context is None else context
        self._readiness = Readiness(is_large=self._own_context)
        self._ready: set[Source] = set()
        self.unread = self._unread = dict.fromkeys(Listener, False)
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
        self.unsent_answers = self._answers = UnsentByteCounter()
        self.unsent_to_peers = self._requests = UnsentByteCounter(UNMARKED_TO_PEER_BYTES)
        try:
            for listener, endpoint in endpoints.items():
                self._listeners[listener] = self._bind(listener, endpoint)
        except ConfigError:
            self.close()
            raise
        for connections in self._watched.values():
            connections.read_ahead.memory_share = memory_share

    def _bind(self, listener: Listener, endpoint: str) -> zmq.Socket[bytes]:
        self._check_address(listener, endpoint)
        domain = PEERS_DOMAIN if listener is Listener.PEERS else CLIENTS_DOMAIN
        stall_ms = ACCEPTS_NOTHING_MS_MAX[listener]
        size_max = PART_BYTES_MAX[listener]
        socket = listen(self._context, endpoint, size_max, self._keys, domain, stall_ms=stall_ms)
        self._readiness.register(socket)
        self._listener_of[socket] = listener
        self._closed_listeners.discard(listener)
        if endpoint.startswith("tcp://"):
            self._watched[listener] = Connections(
                socket,
                self._readiness,
                encrypted=self._keys is not None,
                watch_ends=listener is Listener.CONTROL,
            )
            if listener is not Listener.PEERS:
                self._watched[listener].read_ahead.serves = self._serves
        return socket

    # ---- descriptors: libzmq accepts every connection, so those above the limit are closed again

    def count_in(self, descriptors: Descriptors) -> None:
        super().count_in(descriptors)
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
        return self._listeners[listener].get_string(zmq.LAST_ENDPOINT).rstrip("\0")

    # ---- peers

    def _dial(self, key: PeerKey, address: str, handshakes: Handshakes) -> LinkSocket:
        return _PeerSocket(self._readiness, self._context, address, handshakes)

    def close_peer(self, key: PeerKey) -> None:
        super().close_peer(key)
        self._requests.forget(key)

    def renew_peer(self, key: PeerKey) -> None:
        super().renew_peer(key)
        self._requests.forget(key)

    def _has_news(self, link: LinkSocket) -> bool:
        return link.monitor in self._ready

    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool:
        peer = self._peers.get(key)
        if peer is None or peer.socket is None:
            return False
        socket = peer.socket.socket
        self._readiness.used(socket)
        return _send(socket, message, key, self._requests)

    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool:
        socket = self._listeners[listener]
        if socket.closed:
            return False
        self._readiness.used(socket)
        return _send(socket, [origin, *message], (listener, origin), self._answers)

    def check_connections(self, now_ms: int) -> None:
        super().check_connections(now_ms)
        self._answers.sweep(now_ms)

    # ---- keys

    def keys_to_read(
        self,
    ) -> Callable[[], tuple[KeyListContents | None, KeyListContents | None]] | None:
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
            self._listeners[listener] = self._bind(listener, self._endpoints[listener])
        except ConfigError as error:
            log.warning("%s It is tried again.", error)

    # ---- inputs

    def poll(self, timeout_ms: int) -> None:
        for listener in list(self._closed_listeners):
            self._open_again(listener)
        ready = self._ready = self._readiness.wait(timeout_ms)
        self.has_other_input = self._peers_due
        for source in ready:
            listener_ready = self._listener_of.get(source)
            if listener_ready is None:
                self.has_other_input = True
            else:
                self._unread[listener_ready] = True
        if self.has_other_input and self._zap is not None and self._zap.socket in ready:
            self._zap.answer_waiting()

    def register(self, fd: int) -> None:
        self._readiness.register(fd)

    def unregister(self, fd: int) -> None:
        self._readiness.unregister(fd)

    def is_ready(self, fd: int) -> bool:
        return fd in self._ready

    def receive(self, listener: Listener) -> tuple[bytes, list[WireBuffer]] | None:
        socket = self._listeners[listener]
        watched = self._watched.get(listener)
        for _ in range(DROPPED_AT_ONCE):
            frames = self._receive(socket) if socket in self._ready else []
            self._unread[listener] = socket in self._ready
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
        watched = self._watched.get(Listener.CONTROL)
        if watched is not None and (watched.monitor in self._ready or watched.has_news):
            for origin in watched.gone():
                yield Listener.CONTROL, origin, watched.was_silent(origin)

    def cut_off(self) -> Iterator[str]:
        for watched in self._watched.values():
            yield from watched.cut()
        self._connection_limit.note(
            sum(watched.read_ahead.count for watched in self._watched.values())
        )

    def peer_messages(self, limit: int) -> Iterator[tuple[PeerKey, list[WireBuffer]]]:
        for key, peer in list(self._peers.items()):
            socket = None if peer.socket is None else peer.socket.socket
            for _ in range(limit):
                if socket is None or socket.closed or socket not in self._ready:
                    break
                frames = self._receive(socket)
                if frames:
                    yield key, parts_of(frames)

    def close(self) -> None:
        super().close()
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
