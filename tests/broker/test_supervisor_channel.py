"""A shard's requests to its supervisor may be answered, refused, late or impossible."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.network.supervisor_channel import ANSWER_MS_MAX, SupervisorChannel
from aegis_cluster.errors import (
    AegisError,
    LeaseHeld,
    OutcomeUnknown,
    PeerViolation,
    Throttled,
    Unavailable,
)
from aegis_cluster.limits import VIEW_REQUESTS_WAITING_MAX
from aegis_cluster.network.packet_channel import PacketChannel
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.protocol import Api, decode_request, encode_reply

if TYPE_CHECKING:
    from collections.abc import Iterator


class ChannelEnds:
    """Both ends of the line: the shard's end and the supervisor's socket."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        self.supervisor = PacketChannel(ours)
        self._questions: list[bytes] = []
        self.shard = SupervisorChannel(theirs)
        self.answers: list[list[Any] | AegisError] = []

    def ask(self, *fields: Any, now_ms: int = 0, wait_ms: int = 1_000) -> None:
        request = SimpleNamespace(api=Api.LEASE, fields=fields, ms_left=wait_ms)
        hear = self.answers.append
        self.shard.pass_on(SimpleNamespace(request=request, reply_raw=hear, refuse=hear), now_ms)  # type: ignore[arg-type]

    def asked(self) -> Any:
        self._questions += self.supervisor.receive()
        return decode_request([self._questions.pop(0)])

    def close(self) -> None:
        self.supervisor.close()
        self.shard._line.close()


def fill(line: ChannelEnds) -> None:
    for _ in range(1_000):
        line.ask("x" * 30_000)


@pytest.fixture
def line() -> Iterator[ChannelEnds]:
    line = ChannelEnds()
    yield line
    line.close()


def test_supervisor_replies_find_their_requests_in_any_order(line: ChannelEnds) -> None:
    line.ask("first")
    line.ask("second")
    first, second = line.asked(), line.asked()
    assert (first.fields, second.fields) == (["first"], ["second"])
    error = LeaseHeld("held", holder="b")
    code, fields = error_to_reply(error)
    (refusal,) = encode_reply(Api.LEASE, fields, correlation=second.correlation, code=code)
    (reply,) = encode_reply(Api.LEASE, ["granted"], correlation=first.correlation)
    line.supervisor.send(refusal)
    line.supervisor.send(reply)
    line.shard.drain()
    refused, granted = line.answers
    assert isinstance(refused, LeaseHeld)
    assert refused.details == {"holder": "b"}
    assert granted == ["granted"]


def test_requests_to_a_paused_supervisor_expire(line: ChannelEnds) -> None:
    line.ask("a", now_ms=100, wait_ms=60_000)
    request = line.asked()
    line.shard.drain()
    line.shard.expire(100 + ANSWER_MS_MAX - 1)
    assert line.answers == []
    line.shard.expire(100 + ANSWER_MS_MAX)
    (answer,) = line.answers
    assert isinstance(answer, OutcomeUnknown)
    (late,) = encode_reply(Api.LEASE, ["granted"], correlation=request.correlation)
    line.supervisor.send(late)
    line.shard.drain()
    assert len(line.answers) == 1


def test_requests_to_the_supervisor_are_limited_in_number_and_size(line: ChannelEnds) -> None:
    with pytest.raises(PeerViolation, match="too large"):
        line.ask("x" * 40_000)
    for _ in range(VIEW_REQUESTS_WAITING_MAX):
        line.ask("a")
    with pytest.raises(Throttled):
        line.ask("one more")


def test_a_full_line_refuses_requests_at_once() -> None:
    line = ChannelEnds()
    try:
        with pytest.raises((Unavailable, Throttled)):
            fill(line)
    finally:
        line.close()


def test_a_closed_line_to_the_supervisor_is_noticed(line: ChannelEnds) -> None:
    line.ask("a")
    line.supervisor.close()
    line.shard.drain()
    assert not line.shard.is_open
    with pytest.raises(Unavailable):
        line.ask("b")
    line.shard.expire(5_000)
    assert isinstance(line.answers[0], OutcomeUnknown)
