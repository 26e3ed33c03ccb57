"""Links from this shard to the shards of other nodes, for Raft messages and calls.

The idea: every link has one direction. We send requests on the links that we opened, and receive
them on those that others opened to us, so both ends always know who speaks first. A link is *up*
once the other side has answered our hello (handshake) with its identity. A message for a Raft
member is only sent on a link to that same incarnation of its node. All Raft messages of one turn of
the event loop go to a shard in one ZeroMQ message, for any number of logs.

While a link carries data, it has a second connection for heartbeats and votes, so that they never
wait behind that data. Raft accepts messages in any order.

The rule it protects: nothing old is repeated on a new connection. When a link is lost, its queue is
dropped and its calls fail. Callers that still need an answer ask again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.errors import AegisError, PeerViolation, Unavailable, WrongCluster
from aegis_cluster.ids import LogId, Member, NodeId
from aegis_cluster.limits import (
    KIB,
    LINK_QUEUE_BYTES_MAX,
    MIB,
    RAFT_APPEND_BYTES_MAX,
    REQUEST_PARTS_MAX,
)
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.hello import Hello, agree, disk_marks_in
from aegis_cluster.wire.protocol import Api, Reply, WireBuffer, decode_reply, encode_request

if TYPE_CHECKING:
    from aegis_cluster.broker.network.transport import Transport

RAFT_MS_LEFT: Final = 5_000
GREET_AGAIN_MS: Final = 1_000
RAFT_MESSAGES_MAX: Final = 8_192
"""The limit for one ZeroMQ message; further ones go into the next."""
LARGE_BYTES: Final = 1 * MIB
"""A message of this size may keep the loops at both ends busy for a while."""
DATA_BYTES: Final = 64 * KIB
DATA_MS: Final = 1_000
"""A link that carries `DATA_BYTES` within this time gets a connection for heartbeats."""
KEPT_MS: Final = 30_000
"""A link's extra connection is closed after this time without so much data, since its pings cost
CPU time."""
ALONE_MS: Final = 5_000
"""A link that was lost has no such connection for this time. If only its data does not pass, the
heartbeats would otherwise keep a leader in office that cannot replicate."""


class LinkState(Enum):
    DOWN = "down"
    GREETING = "greeting"
    UP = "up"


_UP: Final = LinkState.UP


@dataclass(slots=True)
class PeerCall:
    """A pending request. `done` gets the reply or the error."""

    deadline_ms: int
    done: Callable[[Reply | AegisError], None]


@dataclass(slots=True)
class PeerLink:
    key: PeerKey
    endpoint: str
    state: LinkState = LinkState.DOWN
    member: Member | None = None
    hello: Hello | None = None
    """The last hello from the other end. While the link is down, it may be out of date."""
    raft: list[list[Any]] = field(default_factory=list)
    parts: list[WireBuffer] = field(default_factory=list)
    parts_bytes: int = 0
    calls: dict[int, PeerCall] = field(default_factory=dict)
    greet_again_ms: int = 0
    beats: PeerLink | None = None
    """The connection for heartbeats, while there is one."""
    data_bytes: int = 0
    """The bytes of frames that it has carried since they were last counted."""
    data_ms: int = 0
    """When it has last carried `DATA_BYTES`."""
    alone_until_ms: int = 0


class Links:
    """All outgoing links of one shard. It does all input and output through its transport.

    on_large: called before a message of `LARGE_BYTES` is sent.
    marks_of, on_marks: get and check the counters in a hello that reveal a disk rollback.
    """

    def __init__(
        self,
        *,
        me: Hello,
        transport: Transport,
        on_up: Callable[[PeerKey, Member], None],
        on_lost: Callable[[PeerKey, Member], None],
        on_refused: Callable[[PeerKey, AegisError], None],
        on_large: Callable[[], None] = lambda: None,
        memory_share: float = 1.0,
        marks_of: Callable[[PeerKey], Sequence[Any]] = lambda _: (),
        on_marks: Callable[[PeerKey, Any], None] = lambda _key, _marks: None,
    ) -> None:
        self._marks_of = marks_of
        self._on_marks = on_marks
        self._me = me
        self._transport = transport
        self._on_up = on_up
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._on_large = on_large
        self._queue_bytes_max = max(
            2 * RAFT_APPEND_BYTES_MAX, int(LINK_QUEUE_BYTES_MAX * memory_share)
        )
        self._now_ms = self._counted_ms = 0
        self._links: dict[PeerKey, PeerLink] = {}
        self._unexpected: dict[PeerKey, NodeId] = {}
        self._correlation = 0
        self.has_queued = False
        """Whether `flush` may have something to send."""
        self.finalized = 0
        """The release that the cluster has upgraded to. Links to older nodes do not come up."""

    def ensure(self, key: PeerKey, endpoint: str) -> None:
        """Open a link unless there is one. A link to a different address is replaced."""
        link = self._links.get(key)
        if link is not None and link.endpoint == endpoint:
            return
        self.close(key)
        self._links[key] = PeerLink(key, endpoint)
        self._transport.open_peer(key, endpoint)

    def close(self, key: PeerKey) -> None:
        if key in self._links:
            self.disconnected(key)
            self._transport.close_peer(key)
            del self._links[key]
            self._unexpected.pop(key, None)

    def take_unexpected(self) -> list[tuple[PeerKey, NodeId]]:
        """Return the links at which another node of our cluster has answered, with that node."""
        unexpected = self._unexpected
        self._unexpected = {}
        return list(unexpected.items())

    def __contains__(self, key: PeerKey) -> bool:
        """Whether there is a link to this shard, up or not."""
        return key in self._links

    def open(self) -> list[PeerKey]:
        return sorted(key for key in self._links if not key.for_heartbeats)

    def is_up(self, key: PeerKey) -> bool:
        link = self._links.get(key)
        return link is not None and link.state is _UP

    def greeting(self, key: PeerKey) -> Hello | None:
        """Return the hello of the process at the other end, or None while the link is not up."""
        link = self._links.get(key)
        return link.hello if link is not None and link.state is _UP else None

    def incarnations(self, node: NodeId) -> set[str]:
        """Return the incarnations with which the shards of a node answer us now."""
        return {
            link.member.incarnation
            for key, link in self._links.items()
            if key.node == node and link.state is _UP and link.member is not None
        }

    def connected_peers(self) -> list[PeerKey]:
        """Return the links that can carry a call now."""
        return [key for key in self.open() if self.is_up(key)]

    # ---- inputs

    def connected(self, key: PeerKey) -> None:
        """Say hello on a new connection."""
        link = self._links.get(key)
        if link is None:
            return
        self._greet(link)

    def _greet(self, link: PeerLink) -> None:
        link.state = LinkState.GREETING
        link.greet_again_ms = 0
        fields = [*self._me.to_fields(), None, self._marks_of(link.key)]
        hello = encode_request(Api.HELLO, fields, correlation=0, ms_left=RAFT_MS_LEFT)
        self._transport.send_peer(link.key, hello)

    def disconnected(self, key: PeerKey) -> None:
        """Drop the queue of a lost connection, and fail its calls."""
        link = self._links.get(key)
        if link is None:
            return
        was_up = link.state is _UP
        link.state = LinkState.DOWN
        self._drop_queue(link)
        if link.beats is not None:
            link.alone_until_ms = self._now_ms + ALONE_MS
            self._close_beats(link)
        calls = link.calls
        link.calls = {}
        for call in calls.values():
            call.done(Unavailable(f"The link to node {key.node} was lost."))
        if was_up and link.member is not None and not key.for_heartbeats:
            self._on_lost(key, link.member)

    def suspend(self, key: PeerKey) -> None:
        """Treat a link as lost until the other side answers a new hello on the same connection."""
        self.disconnected(key)
        self.connected(key)

    def received(self, key: PeerKey, message: Sequence[WireBuffer]) -> None:
        """Handle a reply on one of our links. Raises `PeerViolation` for anything else."""
        link = self._links.get(key)
        if link is None:
            return
        reply = decode_reply(message)
        if reply.api == Api.HELLO:
            self._greeted(link, reply)
            return
        if reply.parts:
            self._count(link, sum(map(len, reply.parts)))
        call = link.calls.pop(reply.correlation, None)
        is_call = reply.correlation != 0  # if it is not in `calls`, it has timed out
        if not is_call and reply.code != 0 and link.state is _UP:
            # The other side has forgotten our hello, as it does after a malformed message.
            self.suspend(key)
        elif call is not None:
            call.done(reply if reply.code == 0 else error_from_reply(reply.code, reply.fields))

    def expire(self, now_ms: int) -> None:
        """Fail the calls whose deadline has passed, and repeat unanswered hellos."""
        self._now_ms = now_ms
        if now_ms >= self._counted_ms + DATA_MS:
            self._count_anew()
        for link in list(self._links.values()):  # a call that fails may open a link
            if link.state is LinkState.GREETING and link.greet_again_ms <= now_ms:
                if link.greet_again_ms:
                    self._greet(link)
                link.greet_again_ms = now_ms + GREET_AGAIN_MS
            late = [number for number, call in link.calls.items() if call.deadline_ms <= now_ms]
            for number in late:
                error = Unavailable(f"Node {link.key.node} did not answer in time.")
                link.calls.pop(number).done(error)

    # ---- connections for heartbeats

    def _count(self, link: PeerLink, size: int) -> None:
        """Note data on a link, and open its connection for heartbeats if that is much."""
        link.data_bytes += size
        if link.data_bytes < DATA_BYTES:
            return
        link.data_ms = self._now_ms
        if link.beats is None and self._now_ms >= link.alone_until_ms:
            key = PeerKey(link.key.node, link.key.shard, for_heartbeats=True)
            self.ensure(key, link.endpoint)
            link.beats = self._links[key]

    def _count_anew(self) -> None:
        self._counted_ms = self._now_ms
        for link in list(self._links.values()):
            link.data_bytes = 0
            if self._now_ms >= link.data_ms + KEPT_MS:
                self._close_beats(link)

    def _close_beats(self, link: PeerLink) -> None:
        beats = link.beats
        link.beats = None
        if beats is not None:
            self.close(beats.key)

    # ---- sending

    def call(
        self,
        key: PeerKey,
        api: Api,
        fields: Sequence[Any],
        *,
        now_ms: int,
        call: PeerCall,
        parts: Sequence[WireBuffer] = (),
    ) -> None:
        """Send a request. `call.done` gets the reply or the error."""
        link = self._links.get(key)
        if link is None or link.state is not _UP:
            call.done(Unavailable(f"There is no link to node {key.node} now."))
            return
        if api is Api.DISK_STATE:
            link = _clear_way(link)
        self._correlation += 1
        link.calls[self._correlation] = call
        ms_left = max(0, call.deadline_ms - now_ms)
        message = encode_request(api, fields, parts, correlation=self._correlation, ms_left=ms_left)
        if not self._transport.send_peer(link.key, message):
            del link.calls[self._correlation]
            call.done(Unavailable(f"The link to node {key.node} is full or gone."))

    def queue_raft(
        self,
        key: PeerKey,
        recipient: Member,
        *,
        log_id: LogId,
        fields: list[Any],
        frames: bytes | None,
        is_urgent: bool = False,
    ) -> None:
        """Queue one Raft message for the end of the turn, or drop it if the link is not up.

        is_urgent: it may overtake earlier messages.
        """
        link = self._links.get(key)
        if link is None or link.state is not _UP or link.member != recipient:
            return
        self.has_queued = True
        if frames is None:
            link = _clear_way(link) if is_urgent else link
            link.raft.append([log_id, -1, fields])
        else:
            queued = link.parts_bytes + self._transport.unsent_to(key)
            if queued and queued + len(frames) > self._queue_bytes_max:
                return
            link.raft.append([log_id, len(link.parts), fields])
            link.parts.append(frames)
            link.parts_bytes += len(frames)
        if len(link.parts) >= REQUEST_PARTS_MAX or len(link.raft) >= RAFT_MESSAGES_MAX:
            self._flush(link)

    def flush(self) -> None:
        """Send what was queued in this turn, in one message for each link."""
        self.has_queued = False
        for link in list(self._links.values()):  # much data opens a connection for heartbeats
            if link.raft:
                self._flush(link)

    def _flush(self, link: PeerLink) -> None:
        self._count(link, link.parts_bytes)
        if link.parts_bytes >= LARGE_BYTES:
            self._on_large()
        message = encode_request(
            Api.RAFT, [link.raft], link.parts, correlation=0, ms_left=RAFT_MS_LEFT
        )
        self._transport.send_peer(link.key, message)
        self._drop_queue(link)

    def _drop_queue(self, link: PeerLink) -> None:
        link.raft = []
        link.parts = []
        link.parts_bytes = 0

    def _greeted(self, link: PeerLink, reply: Reply) -> None:
        """Handle the answer to our hello: the other side's identity or its refusal."""
        try:
            if reply.code != 0:
                raise error_from_reply(reply.code, reply.fields)
            hello = Hello.from_fields(reply.fields)
            agree(hello, self.finalized)
            if hello.cluster_id != self._me.cluster_id:
                raise WrongCluster(f"Node at {link.endpoint} belongs to another cluster.")
            is_another = hello.node != link.key.node and hello.shard == link.key.shard
            if is_another and not link.key.for_heartbeats:
                self._unexpected[link.key] = NodeId(hello.node)
                if link.key.node < 0:
                    return  # this link was opened to find that out
            if hello.node != link.key.node or hello.shard != link.key.shard:
                raise PeerViolation(
                    f"At {link.endpoint}, where node {link.key.node} should be, node {hello.node}"
                    " answers."
                )
            self._on_marks(link.key, disk_marks_in(reply.fields))
        except AegisError as error:
            self._on_refused(link.key, error)
            return
        member = Member(NodeId(hello.node), hello.incarnation)
        if link.state is _UP and link.member == member:
            return  # the answer to a repeated hello
        link.member = member
        link.hello = hello
        link.state = _UP
        if not link.key.for_heartbeats:
            self._on_up(link.key, member)


def _clear_way(link: PeerLink) -> PeerLink:
    """Return the connection for heartbeats if it is up, or else the link itself."""
    beats = link.beats
    is_up = beats is not None and beats.state is _UP and beats.member == link.member
    return beats if beats is not None and is_up else link
