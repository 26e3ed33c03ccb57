"""PySyncObj's transport over ZeroMQ: the links between nodes, and the checks on messages.

The idea: each node binds one ROUTER and sends to each voter through a DEALER, so each direction is
one ordered stream. Any other node gets replies by its routing id; it may be a voter of which this
one has not heard yet. A link is up while frames arrive, and each side sends at least pings.

With keys, every link is encrypted, and the ROUTER accepts only nodes' keys, as a shard's listener
for peers does.

The rules it protects: PySyncObj ignores whether a message was sent, so a failed send must count
as a lost link at once. A restarted node is never confused with its earlier start, because it has
lost its state (`replica`).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import zmq
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from aegis_cluster import limits
from aegis_cluster.errors import ConfigError, PeerViolation
from aegis_cluster.network.dialer import Dialer
from aegis_cluster.network.flood_guard import FloodGuard
from aegis_cluster.network.link_socket import LinkSocket
from aegis_cluster.network.zeromq import bind, has_input, new_listener
from aegis_cluster.node.view import frames
from aegis_cluster.node.view.frames import Frame
from aegis_cluster.security.admission import PEERS_DOMAIN

if TYPE_CHECKING:
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.security.keys import NodeKeys

PING_S: Final = 0.25
DEAD_S: Final = 1.0
"""A link is down if no frame arrives for this long."""
UNUSED_S: Final = 2.5
"""The ROUTER closes a connection without a frame for this long. A node's next connection has the
same routing id, and is not read if it arrives while the last one is open. That is rare, because the
node waits longer than this, and then both are closed in turn."""
_KEEP_S: Final = 0.02
"""The links are not checked again for each of the replies to an append."""
_DRAIN_FRAMES: Final = 500
_READER_ID_MAX: Final = 1_000_000


class Setup(NamedTuple):
    """A node's role in the view, and the addresses of the voters.

    voters: endpoint of every voter by its node id; they count until the view's table has others.
    listen: the endpoint to bind; empty for our own among the voters.
    keys: encrypt the links; None for links without encryption.
    """

    cluster_id: str
    me: int
    voters: Mapping[int, str]
    listen: str = ""
    keys: NodeKeys | None = None


class Receiver(Protocol):
    """The methods of the replica that the transport calls."""

    @property
    def raftCurrentTerm(self) -> int:
        """The current term, which is sent with every frame."""

    def forget(self, node: Node) -> None:
        """Note that this node has restarted and lost its state."""

    def adopt_term(self, term: int) -> None:
        """Note that a node is in this term."""

    def accepts(self, frame: Frame, *, from_voter: bool) -> bool:
        """Whether PySyncObj may get the message of a frame."""

    def pysyncobj_raised(self, error: Exception) -> None:
        """Count an exception that PySyncObj raised while it handled a message."""


class _ViewSocket(LinkSocket):
    """Our socket to a voter. It is replaced later than the link counts as down."""

    part_bytes_max = frames.FRAME_BYTES_MAX
    silent_ms = 3_000
    heartbeat_ms = 1_000
    """Rare, because the view has pings of its own."""


@dataclass(slots=True)
class _ViewLink:
    """The link to one other node.

    dialer: our link to a voter, once its address is known. None for a node that only reads, which
        gets replies through `routing_id`.
    """

    node: Node
    dialer: Dialer[LinkSocket] | None
    routing_id: bytes = b""
    incarnation: int = 0
    heard_at: float = 0.0
    sent_at: float = 0.0
    is_up: bool = False

    @property
    def is_voter(self) -> bool:
        return not self.routing_id

    @property
    def socket(self) -> zmq.Socket[bytes] | None:
        """Our socket to a voter, if there is one now."""
        opened = None if self.dialer is None else self.dialer.socket
        return None if opened is None else opened.socket


class ZmqTransport(Transport):  # type: ignore[misc]  # PySyncObj ships no types
    """The transport, which PySyncObj creates. Only one thread may use it."""

    def __init__(
        self,
        receiver: Receiver,
        me: Node | None,
        others: Iterable[Node],
        *,
        setup: Setup,
        context: zmq.Context[zmq.Socket[bytes]],
    ) -> None:
        """Open the sockets. Raises `ConfigError` if our address is taken."""
        super().__init__(receiver, me, others)
        self._receiver = receiver
        self._setup = setup
        self._context = context
        self._incarnation = time.time_ns() // 1_000
        self._links: dict[str, _ViewLink] = {}
        self._readers: dict[str, _ViewLink] = {}
        self._keep_at = 0.0
        self._endpoints = dict(setup.voters)
        self._router: zmq.Socket[bytes] | None = None
        self._ahead: FloodGuard | None = None
        if endpoint := setup.listen or setup.voters.get(setup.me):
            keys = setup.keys
            size_max = _ViewSocket.part_bytes_max
            beat_ms = _ViewSocket.heartbeat_ms
            self._router = new_listener(
                context, endpoint, size_max, keys, PEERS_DOMAIN, heartbeat_ms=beat_ms
            )
            self._ahead = FloodGuard(
                self._router, encrypted=keys is not None, now_s=time.monotonic(), unused_s=UNUSED_S
            )
            try:
                bind(self._router, endpoint)
            except ConfigError:
                self._ahead.close()
                self._router.close(0)
                raise
        self.dropped = 0
        """The number of dropped frames and closed connections."""
        for node in list(others):  # a copy, because PySyncObj changes the set
            self.addNode(node)

    # ---- sockets

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """All sockets that may have something to read."""
        routers = [] if self._router is None else [self._router]
        return routers + [link.socket for link in self._links.values() if link.socket is not None]

    # ---- methods for PySyncObj

    def addNode(self, node: Node) -> None:
        """Start to send to a voter."""
        if (reader := self._readers.get(node.id)) is not None:
            self._down(reader)
        endpoint = self._endpoints.get(int(node.id))
        if endpoint is None:
            self._links[node.id] = _ViewLink(node, None)
            return
        keys = None if self._setup.keys is None else self._setup.keys.links
        dialer = Dialer(endpoint, keys, self._open, who="this node")
        self._links[node.id] = _ViewLink(node, dialer)
        dialer.dial(time.monotonic())

    def follow(self, endpoints: Mapping[int, str], voters: Iterable[Node]) -> None:
        """Dial those of these voters again whose addresses have changed, or are known now."""
        before = self._endpoints
        self._endpoints = self._endpoints | dict(endpoints)
        for node in voters:
            if before.get(int(node.id)) != self._endpoints.get(int(node.id)):
                self.dropNode(node)
                self.addNode(node)

    def _open(self, address: str, handshakes: Handshakes) -> LinkSocket:
        sender = _routing_id(str(self._setup.me), self._incarnation)
        return _ViewSocket(self._context, address, handshakes, sender)

    def dropNode(self, node: Node) -> None:
        """Stop sending to a voter."""
        link = self._links.pop(node.id, None)
        if link is not None:
            if link.dialer is not None:
                link.dialer.close()
            self._down(link)

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        """Send a message at once. If that fails, the link counts as lost."""
        link = self._links.get(node.id) or self._readers.get(node.id)
        return link is not None and link.is_up and self._send(link, message)

    def destroy(self) -> None:
        """Close all sockets."""
        for link in self._links.values():
            if link.dialer is not None:
                link.dialer.close()
        if self._ahead is not None:
            self._ahead.close()
        if self._router is not None:
            self._router.close(0)

    # ---- inputs

    def receive(self) -> None:
        """Read all waiting frames. A malformed one does not affect the others."""
        for socket in self.sockets:
            for _ in range(_DRAIN_FRAMES):
                if not has_input(socket):
                    break
                received: list[zmq.Frame] = socket.recv_multipart(zmq.DONTWAIT, copy=False)
                if self._ahead is not None and socket is self._router:
                    self._ahead.heard(received)
                    if self._ahead.is_cut(received):
                        continue
                self._parse(socket, [frame.bytes for frame in received])
        if self._ahead is not None:
            self.dropped += len(self._ahead.enforce_limits(time.monotonic()))

    def _parse(self, socket: zmq.Socket[bytes], parts: list[bytes]) -> None:
        try:
            frame = frames.decode(parts[-1], self._setup.cluster_id)
            link = self._link_of(frame, socket, parts[:-1])
        except PeerViolation:
            self.dropped += 1
            return
        try:
            self._received(link, frame)
        except Exception as error:  # noqa: BLE001 - PySyncObj's, caused by a peer's message
            self._receiver.pysyncobj_raised(error)

    def _link_of(self, frame: Frame, socket: zmq.Socket[bytes], origin: list[bytes]) -> _ViewLink:
        """Return the sender's link. Raises `PeerViolation` if the frame came on another one."""
        link = self._links.get(frame.sender)
        if socket is not self._router:
            if link is not None and link.socket is socket and not origin:
                return link
        elif origin == [_routing_id(frame.sender, frame.incarnation)]:
            if link is not None:
                return link
            return self._reader(frame, origin[0])
        raise PeerViolation("a frame of the view from an unknown sender", sender=frame.sender)

    def _reader(self, frame: Frame, routing_id: bytes) -> _ViewLink:
        sender = frame.sender
        known = self._readers.get(sender)
        if known is not None and known.routing_id == routing_id:
            return known
        is_node = sender.isdecimal() and 0 < int(sender[:9]) < _READER_ID_MAX
        if not is_node or int(sender) == self._setup.me:
            raise PeerViolation("a frame of the view from an unknown sender", sender=sender)
        if known is not None:
            self._down(known)
        if len(self._readers) >= limits.VIEW_NODES_MAX:
            raise PeerViolation("too many nodes read the view", sender=sender)
        self._readers[sender] = _ViewLink(Node(sender), None, routing_id, frame.incarnation)
        return self._readers[sender]

    def _received(self, link: _ViewLink, frame: Frame) -> None:
        now = time.monotonic()
        if frame.incarnation < link.incarnation and now - link.heard_at < DEAD_S:
            self.dropped += 1  # from before the sender's restart
            return
        if frame.incarnation != link.incarnation:
            self._down(link)
            self._receiver.forget(link.node)
            link.incarnation = frame.incarnation
        link.heard_at = now
        if not link.is_up and self._send(link, None):
            self._up(link)
        if link.is_voter:
            self._receiver.adopt_term(frame.term)
        # A leader ends right after `timeout_now`, which needs no reply.
        if frame.message is None or not (link.is_up or frame.message.get("type") == "timeout_now"):
            return
        if self._receiver.accepts(frame, from_voter=link.is_voter):
            self._onMessageReceived(link.node, frame.message)
        else:
            self.dropped += 1

    # ---- links

    def keep_links(self) -> None:
        """Close silent links, and send pings on the others."""
        now = time.monotonic()
        if now < self._keep_at:
            return
        self._keep_at = now + _KEEP_S
        for link in list(self._links.values()):
            self._follow(link, now)
        for link in [*self._links.values(), *self._readers.values()]:
            if now - link.heard_at > DEAD_S:
                self._down(link)
            if now - link.sent_at > PING_S:
                self._send(link, None)

    def _follow(self, link: _ViewLink, now: float) -> None:
        """Connect to a voter again whenever that is due."""
        if link.dialer is not None:
            for is_connected in link.dialer.changes(now):
                if not is_connected:
                    self._down(link)
                    link.dialer.dial(now)
            link.dialer.follow(now)

    def _send(self, link: _ViewLink, message: dict[str, Any] | None) -> bool:
        link.sent_at = time.monotonic()
        term = self._receiver.raftCurrentTerm
        part = frames.encode(
            self._setup.cluster_id, Frame(str(self._setup.me), self._incarnation, term, message)
        )
        socket, route = (link.socket, []) if link.is_voter else (self._router, [link.routing_id])
        with contextlib.suppress(zmq.ZMQError):
            if socket is not None:
                socket.send_multipart([*route, part], zmq.DONTWAIT)
                return True
        self._down(link)
        return False

    def _up(self, link: _ViewLink) -> None:
        link.is_up = True
        note = self._onNodeConnected if link.is_voter else self._onReadonlyNodeConnected
        note(link.node)

    def _down(self, link: _ViewLink) -> None:
        was_up = link.is_up
        link.is_up = False
        if not link.is_voter and self._readers.get(link.node.id) is link:
            del self._readers[link.node.id]
        if was_up:
            note = self._onNodeDisconnected if link.is_voter else self._onReadonlyNodeDisconnected
            note(link.node)


def _routing_id(node: str, incarnation: int) -> bytes:
    return f"{node}#{incarnation}".encode()
