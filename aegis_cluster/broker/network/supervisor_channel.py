"""Passes requests about the cluster view and leases from a shard to its supervisor.

The idea: the shard does not know the view. It forwards a client's request unchanged to the
supervisor, which runs the view, over a socket that this process inherited. It then forwards the
answer to the client.

The rule it protects: a supervisor that is suspended or gone only delays the clients that asked it.
Sending never waits, and every request has a deadline.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import OutcomeUnknown, PeerViolation, Throttled, Unavailable
from aegis_cluster.limits import VIEW_OP_BYTES_MAX, VIEW_REQUESTS_WAITING_MAX
from aegis_cluster.network.packet_channel import PacketChannel
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.protocol import Api, decode_reply, encode_request

if TYPE_CHECKING:
    import socket

    from aegis_cluster.broker.network.exchange import Exchange

ANSWER_MS_MAX: Final = 3_000
"""The longest wait for an answer, which is longer than the view's own timeout."""


class SupervisorChannel:
    """The connection to the supervisor.

    The shard's loop calls `drain` when the descriptor is readable, and `expire` regularly.
    """

    def __init__(self, line: socket.socket) -> None:
        self._line = PacketChannel(line)
        self._numbers = itertools.count(1)
        self._asked: dict[int, tuple[int, Exchange]] = {}
        """The deadline and the client of every request, by its number."""
        self.send_heartbeat: Callable[[], None] = lambda: None
        """Notifies the supervisor that the event loop is running."""

    @property
    def is_open(self) -> bool:
        return self._line.is_open

    def fileno(self) -> int:
        return self._line.fileno()

    def pass_on(self, exchange: Exchange, now_ms: int) -> None:
        """Forward a client's request, which then gets the supervisor's answer. Raises `Throttled`,
        `Unavailable` or `PeerViolation` if the request was not sent."""
        if len(self._asked) >= VIEW_REQUESTS_WAITING_MAX:
            raise Throttled("Too many requests wait here for the cluster view; ask another node.")
        request = exchange.request
        number = next(self._numbers)
        wait_ms = min(request.ms_left, ANSWER_MS_MAX)
        (part,) = encode_request(
            Api(request.api), request.fields, correlation=number, ms_left=wait_ms
        )
        if len(part) > VIEW_OP_BYTES_MAX:
            raise PeerViolation("A request to the cluster view is too large.", have=len(part))
        try:
            self._line.send(part)
        except OSError as error:
            raise Unavailable(f"The supervisor of this node takes no requests: {error}.") from error
        self._asked[number] = now_ms + wait_ms, exchange

    def drain(self) -> None:
        """Pass on the answers that have arrived."""
        for packet in self._line.receive():
            self._received(packet)

    def _received(self, packet: bytes) -> None:
        reply = decode_reply([packet])
        _, exchange = self._asked.pop(reply.correlation, (0, None))
        if exchange is None:
            return
        if reply.code:
            exchange.refuse(error_from_reply(reply.code, reply.fields))
        else:
            exchange.reply_raw(reply.fields)

    def expire(self, now_ms: int) -> None:
        """Answer the requests whose deadline has passed with `OutcomeUnknown`."""
        self.send_heartbeat()
        self._line.flush()
        for number, (deadline_ms, exchange) in list(self._asked.items()):
            if deadline_ms <= now_ms:
                del self._asked[number]
                exchange.refuse(
                    OutcomeUnknown("The supervisor of this node did not answer in time.")
                )
