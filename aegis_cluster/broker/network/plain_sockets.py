"""The unencrypted sockets of a shard: TCP connections that the shard's loop reads and writes.

The idea: connections wait in a queue. One is read only when all its earlier messages are handled,
and then others come first. What a client sends faster than that waits in the kernel, which stops
the client. So the shard holds at most the last read of each connection, and one message that is not
whole.

The rules it protects:
- Memory is limited in bytes, whatever others send: the connection that holds the most is cut
  (closed).
- Unidentified clients take no capacity from others: a handshake has a deadline, and if too many are
  under way, the oldest is cut.
- The other ends hear from a busy shard, too.
"""

from __future__ import annotations

import itertools
import math
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.network.sockets import ACCEPTS_NOTHING_MS_MAX, PART_BYTES_MAX, Sockets
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.host.node_thread import NodeThread
from aegis_cluster.limits import READ_AHEAD_BYTES_TOTAL_MAX
from aegis_cluster.network.dialer import CONNECTED
from aegis_cluster.network.link_limits import HEARTBEAT_MS
from aegis_cluster.network.plain_link import PlainConnection, PlainLink, tcp_address
from aegis_cluster.network.zeromq import cannot_bind

if TYPE_CHECKING:
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.wire.protocol import WireBuffer

HANDSHAKES_MAX: Final = 1_000
"""Connections whose handshake is under way."""
SURPLUS_S: Final = 2.0
"""The time in which a client that is turned away has to greet, if it wants to hear why."""
ACCEPTED_PER_TURN: Final = 64
BACKLOG: Final = 1_024
BEAT_S: Final = HEARTBEAT_MS / 1_000
READ: Final = system.READABLE
WRITE: Final = system.WRITABLE
_UNSENT: Final = attrgetter("link.unsent")


class _SocketState:
    """One connection ("line"), with its messages that are not handled yet.

    key: (listener, origin) of a client, or the `PeerKey` of our own link. The origin is the
        number of the connection.
    queue: the order in which its listener's connections are read.
    who: the address of a client.
    """

    __slots__ = (
        "fd",
        "held",
        "is_blocked",
        "is_queued",
        "key",
        "link",
        "messages",
        "queue",
        "side",
        "who",
    )  # fmt: skip

    def __init__(
        self, link: PlainConnection, side: _Side, key: Any, queue: deque[_SocketState], who: str
    ) -> None:
        self.link = link
        self.side = side
        self.key = key
        self.queue = queue
        self.who = who
        self.fd = link.fileno()
        self.messages: deque[list[WireBuffer]] = deque()
        self.is_queued = False
        self.is_blocked = False
        """Whether the kernel reports when more can be sent."""
        self.held = 0
        """The memory of the message that is not whole."""


class _Side:
    """All connections of clients, or all links to peers, and the bytes that wait for them."""

    def __init__(self) -> None:
        # The connections by their keys.
        self.lines: dict[Any, _SocketState] = {}
        self.blocked: set[_SocketState] = set()
        """The connections for which something waits."""

    def of(self, key: Any) -> int:
        line = self.lines.get(key)
        return 0 if line is None else line.link.unsent

    @property
    def total(self) -> int:
        return sum(map(_UNSENT, self.blocked))


class _PeerLink(PlainLink):
    """A link to a peer, which the shard's loop watches until it is closed."""

    def __init__(self, sockets: PlainSockets, key: PeerKey, address: str) -> None:
        super().__init__(address, time.monotonic())
        self._sockets = sockets
        self._line = sockets.watch(self, sockets.links, key, sockets.peer_queue)

    def close(self) -> None:
        if not self.closed:
            self._sockets.forget(self._line)
        super().close()


class PlainSockets(Sockets):
    """The sockets of one shard, without encryption."""

    def __init__(self, endpoints: dict[Listener, str], *, insecure: bool = False) -> None:
        """Bind the listeners. Raises `ConfigError` if an address is in use, or is reachable from
        other machines without `insecure`."""
        super().__init__(keys=None, insecure=insecure)
        self._poller, self._ms_per_unit = system.new_large_poll()
        self._ready: set[int] = set()
        """The registered descriptors that are readable."""
        self._listeners: dict[Listener, socket.socket] = {}
        self._listener_of: dict[int, Listener] = {}
        self._paused_listeners: list[int] = []
        """The descriptors of listeners that accept nothing now."""
        self._lines: dict[int, _SocketState] = {}
        """All connections, by descriptor."""
        self.unsent_answers = self._clients = _Side()
        self.unsent_to_peers = self.links = _Side()
        self._queues: dict[Listener, deque[_SocketState]] = {
            listener: deque() for listener in endpoints
        }
        """The connections of each listener with messages, or with something to read."""
        self.peer_queue: deque[_SocketState] = deque()
        """The order in which this shard's links to peers are read."""
        self.unread = self._queues
        self._all_queues = [*self._queues.values(), self.peer_queue]
        self._numbers = itertools.count(1)
        self._in_handshake: dict[_SocketState, None] = {}
        """The connections whose handshake is under way, the oldest first."""
        self._surplus: dict[_SocketState, float] = {}
        """The connections that are turned away, with the time at which they are closed."""
        self._named: dict[tuple[Listener, bytes], _SocketState] = {}
        """The connections that have given themselves a name."""
        self._held = 0
        """The memory of all messages of clients that are not whole."""
        self._has_link_news = False
        """Whether one of our own links has changed since the last `poll`."""
        self._gone: list[tuple[Listener, bytes, bool]] = []
        self._cut: list[str] = []
        self._beat_at = 0.0
        self._busy_since = math.inf
        """The time since when the loop does other things; infinite: it waits here."""
        self._is_closing = threading.Event()
        self._pacemaker = NodeThread(target=self._send_keepalives, name="pacemaker", daemon=True)
        self._pacemaker.start()
        try:
            for listener, endpoint in endpoints.items():
                self._listen(listener, endpoint)
        except ConfigError:
            self.close()
            raise

    def _listen(self, listener: Listener, endpoint: str) -> None:
        self._check_address(listener, endpoint)
        family, address = tcp_address(endpoint)
        handle = self._listeners[listener] = socket.socket(family, socket.SOCK_STREAM)
        handle.setblocking(False)
        handle.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            handle.bind(address)
            handle.listen(BACKLOG)
        except OSError as error:
            raise cannot_bind(endpoint, str(error.strerror)) from error
        self._listener_of[handle.fileno()] = listener
        self._poller.register(handle.fileno(), READ)

    def address(self, listener: Listener) -> str:
        host, port = self._listeners[listener].getsockname()[:2]
        return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"

    def close(self) -> None:
        self._is_closing.set()
        self._pacemaker.join()
        super().close()
        for line in list(self._lines.values()):
            self._drop(line)
        for handle in self._listeners.values():
            handle.close()
        if hasattr(self._poller, "close"):
            self._poller.close()

    # ---- connections

    def _dial(self, key: PeerKey, address: str, _: Handshakes) -> PlainLink:
        return _PeerLink(self, key, address)

    def _has_news(self, link: PlainLink) -> bool:
        return link.has_news

    def _accept(self, listener: Listener) -> None:
        handle = self._listeners[listener]
        now = time.monotonic()
        for _ in range(ACCEPTED_PER_TURN):
            if not self._connection_limit.accepts(is_peer=listener is Listener.PEERS):
                self._rest(listener)
                return
            try:
                connection, address = handle.accept()
            except BlockingIOError:
                return
            except ConnectionError:
                continue  # it has ended already
            except OSError:  # this machine has no more descriptors
                self._rest(listener)
                return
            try:
                link = PlainConnection(
                    connection,
                    now,
                    part_bytes_max=PART_BYTES_MAX[listener],
                    stall_ms=ACCEPTS_NOTHING_MS_MAX[listener],
                )
            except OSError:
                connection.close()  # it has ended already
                continue
            key = (listener, b"%d" % next(self._numbers))
            who = f"{address[0]}:{address[1]}"
            served = len(self._clients.lines) - len(self._surplus)
            line = self.watch(link, self._clients, key, self._queues[listener], who)
            self._connection_limit.note(len(self._clients.lines))
            if listener is not Listener.PEERS and not self._connection_limit.serves(served):
                self._surplus[line] = now + SURPLUS_S
            self._in_handshake[line] = None
            if len(self._in_handshake) > HANDSHAKES_MAX:
                self._drop(next(iter(self._in_handshake)))

    def _rest(self, listener: Listener) -> None:
        """Accept no connection of a listener until the next heartbeat interval. They wait in the
        kernel."""
        self._paused_listeners.append(self._listeners[listener].fileno())
        self._poller.modify(self._paused_listeners[-1], 0)

    def watch(
        self,
        link: PlainConnection,
        side: _Side,
        key: Any,
        queue: deque[_SocketState],
        who: str = "",
    ) -> _SocketState:
        """Read a new connection from now on."""
        line = side.lines[key] = _SocketState(link, side, key, queue, who)
        self._lines[line.fd] = line
        self._poller.register(line.fd, READ)
        self._watch_writing(line)
        return line

    def _watch_writing(self, line: _SocketState) -> None:
        """Have the kernel report when more can be sent, as long as something waits."""
        if line.is_blocked is line.link.wants_to_write:
            return
        line.is_blocked = not line.is_blocked
        if line.is_blocked:
            self._poller.modify(line.fd, READ | WRITE)
            line.side.blocked.add(line)
        else:
            self._poller.modify(line.fd, READ)
            line.side.blocked.discard(line)

    def forget(self, line: _SocketState) -> None:
        """Stop to read a connection that will be closed."""
        self._poller.unregister(line.fd)
        del self._lines[line.fd], line.side.lines[line.key]
        line.side.blocked.discard(line)
        line.is_blocked = False
        line.messages.clear()
        if line.side is self._clients:
            self._held -= line.held
            line.held = 0

    def _drop(self, line: _SocketState) -> None:
        """Close a client's connection, or one that is not known yet."""
        self.forget(line)
        line.link.close()
        self._surplus.pop(line, None)
        self._connection_limit.note(len(self._clients.lines))
        listener, origin = line.key
        if line in self._in_handshake:
            del self._in_handshake[line]
        elif listener is Listener.CONTROL:
            self._gone.append((listener, origin, line.link.was_silent))
        if self._named.get((listener, line.link.name)) is line:
            del self._named[listener, line.link.name]
        if line.link.failure is not None:
            self._report_closed(line, f"it sent {line.link.failure}")

    def _report_closed(self, line: _SocketState, why: str) -> None:
        self._cut.append(f"The connection from {line.who} was cut: {why}.")

    def _follow(self, line: _SocketState, now: float) -> None:
        """Handle what has happened to a client's connection."""
        # An idle client's connection may pause its pings.
        line.link.may_rest = line.key[0] is not Listener.PEERS and not line.is_queued
        for event in line.link.events(now):
            if event != CONNECTED:
                self._drop(line)
                return
            del self._in_handshake[line]
            name = (line.key[0], line.link.name)
            if line.link.name:
                if name in self._named:
                    self._drop(self._named[name])
                self._named[name] = line
        self._watch_writing(line)

    # ---- messages

    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool:
        return self._send(self.links.lines.get(key), message)

    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool:
        return self._send(self._clients.lines.get((listener, origin)), message)

    def _send(self, line: _SocketState | None, message: Sequence[WireBuffer]) -> bool:
        if line is None:
            return False
        is_sent = line.link.send(message)
        if line.is_blocked is not line.link.wants_to_write:
            self._watch_writing(line)
        return is_sent

    def poll(self, timeout_ms: int) -> None:
        """Wait until a connection or a registered descriptor has something for the loop. Pings and
        handshakes are handled here."""
        self._ready.clear()
        self._has_link_news = False
        self._busy_since = math.inf
        left_s = (
            0.0 if timeout_ms < 0 or any(self._all_queues) or self._gone else timeout_ms / 1_000
        )
        until = time.monotonic() + left_s
        while True:
            self._wait(left_s)
            has_input = self._ready or self._has_messages() or self._gone or self._has_link_news
            if has_input or (left_s := until - time.monotonic()) <= 0:
                break
        self._busy_since = time.monotonic()
        self.has_other_input = bool(
            self._ready or self.peer_queue or self._gone or self._has_link_news or self._peers_due
        )

    def _has_messages(self) -> bool:
        for queue in self._all_queues:  # noqa: SIM110 - a generator costs twice as much
            if queue and self._first(queue):
                return True
        return False

    def _wait(self, seconds: float) -> None:
        """Wait once, and note what is readable."""
        timeout = seconds * 1_000 / self._ms_per_unit
        polled: list[tuple[int, int]] = self._poller.poll(timeout)
        for fd, events in polled:
            line = self._lines.get(fd)
            if line is None:
                if fd in self._listener_of:
                    self._accept(self._listener_of[fd])
                else:
                    self._ready.add(fd)
                continue
            if events & WRITE:
                line.link.flush()
                self._watch_writing(line)
                self._has_link_news |= line.link.has_news
            if events != WRITE and not line.is_queued:
                line.is_queued = True
                line.queue.append(line)

    def _first(self, queue: deque[_SocketState]) -> _SocketState | None:
        """Return the next connection with a message, and read from it if necessary."""
        while queue:
            line = queue[0]
            if not line.messages:
                line.messages.extend(self._read(line))
            if line.messages:
                return line
            queue.popleft()
            line.is_queued = False
        return None

    def _read(self, line: _SocketState) -> list[list[WireBuffer]]:
        link = line.link
        messages = link.read()
        if line.is_blocked is not link.wants_to_write:
            self._watch_writing(line)
        if line.side is self.links:
            self._has_link_news |= link.has_news
            return messages
        if link.has_news and (link.is_up or not messages):  # messages come before the end
            self._follow(line, time.monotonic())
        if messages and line in self._surplus:
            self._send(line, self._connection_limit.refusal())
            self._surplus[line] = 0.0
            return []
        if line.held != link.held and not link.closed:
            self._hold(line, link.held)
        return [] if link.closed else messages

    def _hold(self, line: _SocketState, size: int) -> None:
        """Count the memory of a client's message that is not whole, and cut the largest above the
        limit."""
        self._held += size - line.held
        line.held = size
        if self._held > READ_AHEAD_BYTES_TOTAL_MAX:
            largest = max(self._clients.lines.values(), key=lambda client: client.held)
            self._report_closed(
                largest, f"{largest.held >> 20} MB of its message are here, the most"
            )
            self._drop(largest)

    def receive(self, listener: Listener) -> tuple[bytes, list[WireBuffer]] | None:
        queue = self._queues[listener]
        line = queue[0] if queue and queue[0].messages else self._first(queue)
        return None if line is None else (line.key[1], self._take(line))

    def peer_messages(self, limit: int) -> Iterator[tuple[PeerKey, list[WireBuffer]]]:
        for _ in range(limit * len(self._peers)):
            line = self._first(self.peer_queue)
            if line is None:
                return
            yield line.key, self._take(line)

    def _take(self, line: _SocketState) -> list[WireBuffer]:
        """Remove the next message of the first connection, and let the others come next."""
        message = line.messages.popleft()
        line.queue.popleft()
        if line.messages:
            line.queue.append(line)
        else:
            line.is_queued = False
        return message

    def disconnected_clients(self) -> list[tuple[Listener, bytes, bool]]:
        gone = self._gone
        self._gone = []
        return gone

    # ---- upkeep

    def register(self, fd: int) -> None:
        self._poller.register(fd, READ)

    def unregister(self, fd: int) -> None:
        self._poller.unregister(fd)

    def is_ready(self, fd: int) -> bool:
        return fd in self._ready

    def check_connections(self, now_ms: int) -> None:
        super().check_connections(now_ms)
        now = time.monotonic()
        if now < self._beat_at:
            return
        self._beat_at = now + BEAT_S
        for line in [line for line, until in self._surplus.items() if now >= until]:
            self._drop(line)
        while self._paused_listeners:
            self._poller.modify(self._paused_listeners.pop(), READ)
        for line in list(self._lines.values()):
            if line.side is self._clients and now >= line.link.due:
                self._follow(line, now)
            else:
                self._watch_writing(line)

    def cut_off(self) -> list[str]:
        cut = self._cut
        self._cut = []
        return cut

    def _send_keepalives(self) -> None:
        """Send pings from the pacemaker thread while the loop is busy."""
        while not self._is_closing.wait(BEAT_S):
            if time.monotonic() - self._busy_since > BEAT_S:
                for line in list(self._lines.values()):
                    line.link.ping_aside()
