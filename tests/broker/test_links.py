"""Replies from the other end decide whether a link is up."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from aegis_cluster.broker.network.links import Links, PeerCall
from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.errors import NotReady
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.protocol import Api, WireBuffer, encode_reply
from tests.broker.harness import hello

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.broker.network.transport import Transport

KEY = PeerKey(NodeId(2), ShardId(0))
GREETING = encode_reply(
    Api.HELLO,
    hello(role="peer", node=2, incarnation="two").to_fields(),
    correlation=0,
)
CODE, FIELDS = error_to_reply(NotReady("not now"))


class RecordingLink:
    """A link to node 2 that records what it reports to its owner."""

    def __init__(self) -> None:
        self.reported: list[str] = []
        self.sent = 0
        self.links = Links(
            me=hello(role="peer", node=1, incarnation="one"),
            transport=cast("Transport", self),
            on_up=lambda *_: self.reported.append("up"),
            on_lost=lambda *_: self.reported.append("lost"),
            on_refused=lambda *_: self.reported.append("refused"),
        )
        self.links.ensure(KEY, "tcp://there")
        self.links.connected(KEY)

    def open_peer(self, _key: PeerKey, _endpoint: str) -> None: ...

    def send_peer(self, _key: PeerKey, _message: Sequence[WireBuffer]) -> bool:
        self.sent += 1
        return True


def test_a_second_reply_to_a_repeated_hello_changes_nothing() -> None:
    line = RecordingLink()
    line.links.received(KEY, GREETING)
    line.links.received(KEY, GREETING)
    assert line.reported == ["up"]


def test_a_late_refusal_of_an_expired_call_breaks_no_link() -> None:
    """A busy shard replies late, and the leaders behind the link must stay reachable."""
    line = RecordingLink()
    line.links.received(KEY, GREETING)
    heard: list[object] = []
    line.links.call(KEY, Api.FETCH, [], now_ms=0, call=PeerCall(100, heard.append))
    line.links.expire(101)
    assert len(heard) == 1, "the call has expired"
    line.links.received(KEY, encode_reply(Api.FETCH, FIELDS, correlation=1, code=CODE))
    assert line.reported == ["up"]
    assert line.links.is_up(KEY)


def test_a_peer_that_no_longer_knows_us_is_greeted_again() -> None:
    line = RecordingLink()
    line.links.received(KEY, GREETING)
    sent = line.sent
    line.links.received(KEY, encode_reply(Api.RAFT, FIELDS, correlation=0, code=CODE))
    assert line.reported == ["up", "lost"]
    assert line.sent == sent + 1
    line.links.received(KEY, GREETING)
    assert line.reported == ["up", "lost", "up"]
