"""Moves bytes between sockets and `KafkaConnection`s, and has their requests carried out.

The rule it protects: memory is limited whatever clients do. A client that sends faster than its
requests are answered, or does not read the responses, is not read from, and `pool` makes clients
wait for each other. If all connections together still hold too much, the one that holds most is
closed.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from aegis_cluster import limits
from aegis_cluster.errors import PeerViolation
from aegis_cluster.host import system
from aegis_cluster.kafka.connection import BEFORE_LOGIN, KafkaConnection
from aegis_cluster.kafka.gateway import Abandoned, CloseConnection, Peer
from aegis_cluster.kafka.memory_pool import MemoryPool
from aegis_cluster.kafka.messages import groups, share
from aegis_cluster.kafka.messages.records import FetchRequest, ProduceRequest
from aegis_cluster.kafka.records.produce import ProduceWriter
from aegis_cluster.kafka.security.access import GatewayAcls
from aegis_cluster.kafka.security.throttling import End, GatewayThrottle, ThrottledCalls
from aegis_cluster.wire.descriptions import FIRST_LISTENER

if TYPE_CHECKING:
    from aegis_cluster.kafka.connection import KafkaCall
    from aegis_cluster.kafka.gateway import Gateway, Handlers
    from aegis_cluster.kafka.messages.base import Response

_log = logging.getLogger(__name__)

GREETING_S: Final = 30.0
"""The time in which a client must finish its TLS handshake, and log in if it has to."""
IDLE_S: Final = 600.0
"""A connection without requests is closed after this time, as in Kafka; clients open another."""
READ_BYTES: Final = 1_100 * limits.KIB
"""The most that one read takes. A request that arrives in several has to be joined, and clients
send up to a megabyte by default."""
SHORT_READ_BYTES: Final = 16 * limits.KIB
"""The limit of a read while memory is short, for connections that the memory pool has not
admitted."""
_QUIET_S: Final = 1.0
"""The least time between two lines in the log about closed connections."""
_HARMLESS_WHEN_LATE: Final = (
    *BEFORE_LOGIN,
    FetchRequest,
    groups.LeaveGroupRequest,
    groups.ConsumerGroupHeartbeatRequest,
    share.ShareGroupHeartbeatRequest,
    share.ShareFetchRequest,
    share.ShareAcknowledgeRequest,
)
"""Like writes, these are carried out even if their client has left, which may not wait for them."""


class Server:
    """All connections of a gateway. `accept` is the protocol factory for `create_server`.

    users: whether clients must log in.
    """

    def __init__(self, gateway: Gateway, handlers: Handlers, *, users: bool) -> None:
        self.gateway = gateway
        self.handlers = handlers
        self.clients: set[Client] = set()
        self.pool = gateway.state(MemoryPool)
        self.pacing = gateway.state(GatewayThrottle)  # enforces quotas
        self.rules = gateway.state(GatewayAcls)  # the ACLs
        self.read_bytes = READ_BYTES
        self._has_users = users
        self._numbers = itertools.count()
        self._quiet_until = 0.0
        self._unlogged_closes = 0
        """The number of closed connections that the log does not have yet."""

    def accept(self, listener: str = FIRST_LISTENER) -> Client:
        is_closed = self.gateway.settings.is_closed and not self.rules.copy.names_anonymous
        user = None if self._has_users or is_closed else ""
        return Client(self, Peer(user=user, number=next(self._numbers), listener=listener))

    def check_memory(self) -> None:
        """Read less while memory is short, and close the connections that hold most beyond it."""
        read_bytes = SHORT_READ_BYTES if self.pool.is_short else READ_BYTES
        if read_bytes != self.read_bytes:
            self.read_bytes = read_bytes
            for client in self.clients:
                client.read_at_most(read_bytes)
        if self.pool.held > self.pool.total:
            for client in self.clients:
                client.count_held()
        while self.pool.held > self.pool.total:
            largest = max(self.clients, key=lambda client: client.held)
            largest.drop("It holds the most memory, and all connections together hold too much.")

    def log_closed(self, peer: Peer, why: str) -> None:
        """Log why a connection was closed, unless that would flood the log."""
        now = self.gateway.cluster.now()
        if now >= self._quiet_until:
            self._quiet_until = now + _QUIET_S
            self._log_skipped()
            _log.warning("The connection from %s is closed. %s", peer.host, why)
        else:
            self._unlogged_closes += 1

    def _log_skipped(self) -> None:
        if self._unlogged_closes:
            _log.warning(
                "More connections were closed since the last such line: %s.", self._unlogged_closes
            )
            self._unlogged_closes = 0

    def close(self) -> None:
        self._log_skipped()
        for client in list(self.clients):
            client.drop()


class Client(asyncio.Protocol):
    """One connection."""

    def __init__(self, server: Server, peer: Peer) -> None:
        self.held = 0
        self._unsent = 0
        self._unsent_before = 0
        """The unsent bytes at the last check for silence, unless a request has ended since."""
        self._server = server
        self._pool = server.pool
        self._peer = peer
        self._connection = KafkaConnection(server.handlers, peer)
        self._writer = ProduceWriter(server.gateway, peer)
        self._paced: ThrottledCalls | None = None
        self._loop = asyncio.get_running_loop()
        self._is_dropped = False
        self._is_advancing = False
        self._is_reading = True
        self._may_write = True
        self._active_at = self._loop.time()
        """When the last request has ended, or else the connection has begun."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.read_at_most(self._server.read_bytes)
        host: str = (transport.get_extra_info("peername") or ("",))[0]
        self._peer.host = host.removeprefix("::ffff:")  # how a socket for IPv6 shows IPv4
        self._peer.hang_up = self.drop
        handle = transport.get_extra_info("socket")
        if handle is not None and transport.get_extra_info("sslcontext") is None:
            self._transport.set_write_buffer_limits(0)  # so the pool learns when all is sent
        self._peer.has_left = partial(system.has_ended, transport, handle)
        self._timer = self._loop.call_later(GREETING_S, self._check_silence)
        self._server.clients.add(self)
        self._server.pacing.follow(self._server.clients)
        if len(self._server.clients) > limits.CONNECTIONS_MAX:
            self.drop(f"There are {limits.CONNECTIONS_MAX} connections already.")

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        self._may_write = True
        self._advance()  # a producer without acknowledgements does not wait before it closes
        self._peer.is_closed = True
        while self._peer.on_close:
            self._peer.on_close.popitem()[1]()

    def data_received(self, data: bytes) -> None:
        self._connection.receive(data)
        self._advance()

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        self._loop.call_soon(self.go_on)

    def drop(self, why: str = "") -> None:
        """Close the connection at once, and begin no more of its requests."""
        if why:
            self._server.log_closed(self._peer, why)
        self._is_dropped = True
        self._forget()
        self._transport.abort()

    def read_at_most(self, size: int) -> None:
        vars(self._transport)["max_size"] = size  # asyncio has no call for this

    def count_held(self) -> None:
        unsent = self._transport.get_write_buffer_size()
        self._hold(self._connection.unread + unsent, unsent)

    def _hold(self, held: int, unsent: int) -> None:
        if held != self.held or unsent != self._unsent:
            self._pool.count(held - self.held, unsent - self._unsent)
            self.held = held
            self._unsent = unsent

    def _forget(self) -> None:
        self._timer.cancel()
        self._peer.hang_up = None
        self._server.clients.discard(self)
        self._pool.forget(self)
        self._hold(0, 0)

    def go_on(self) -> None:
        self._advance()

    def _advance(self) -> None:
        """Send the responses that are ready, and begin the requests that may begin."""
        if self._is_advancing:
            return  # a write was answered at once, and the loop below goes on
        connection = self._connection
        self._is_advancing = True
        try:
            while not self._is_dropped:
                if connection.has_output:
                    output = connection.take_output()
                    if output and not self._transport.is_closing():
                        self._transport.write(output)
                    self._active_at = self._loop.time()
                    self._unsent_before = 0
                if self._may_write and (call := connection.next_call()) is not None:
                    self._begin(call)
                elif not connection.has_output:
                    break
        except PeerViolation as error:
            self.drop(str(error))
        except Exception:
            self.drop()
            raise
        finally:
            self._is_advancing = False
        if self not in self._server.clients:
            return
        self.count_held()
        may_read = self._may_write and not connection.is_ahead
        lacking = connection.lacking if may_read else 0
        may_read = self._pool.may_read(self, lacking) and may_read
        if self._server.read_bytes != READ_BYTES:
            self.read_at_most(max(SHORT_READ_BYTES, min(lacking, READ_BYTES)))
        if self._is_reading != may_read:
            self._is_reading = may_read
            if self._is_reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()
        self._server.check_memory()

    def _begin(self, call: KafkaCall) -> None:
        if self._server.pacing.quotas:
            self._paced = self._paced or ThrottledCalls(self._server.pacing, self._start, self._end)
            self._paced.begin(call)
        else:
            self._start(call, self._end)

    def _start(self, call: KafkaCall, end: End) -> None:
        if isinstance(call.request, ProduceRequest):
            self._writer.write(call.caller.version, call.request, partial(end, call))
        else:
            self._server.gateway.tasks.start(self._handle_call(call, end))

    async def _handle_call(self, call: KafkaCall, end: End) -> None:
        handler = self._server.handlers[type(call.request)]
        try:
            if not isinstance(call.request, BEFORE_LOGIN):
                await self._server.rules.ready()
            if not isinstance(call.request, _HARMLESS_WHEN_LATE):
                call.caller.require_waiting()
            end(call, await handler(self._server.gateway, call.caller, call.request))
        except Abandoned:
            end(call, None)  # writes without acknowledgements may follow it
        except CloseConnection as reason:
            self._end(call, reason)
        except Exception:
            self.drop()  # later responses cannot overtake this one; the client will ask again
            raise

    def _end(self, call: KafkaCall, outcome: Response | CloseConnection | None) -> None:
        if isinstance(outcome, CloseConnection):
            self.drop(str(outcome))
        else:
            self._connection.answer(call, outcome)
            self._advance()

    def _check_silence(self) -> None:
        self.count_held()
        before = self._unsent_before
        self._unsent_before = self._unsent
        if 0 < before == self._unsent and not self._pool.available_for_fetches():
            self.drop(f"The client has read nothing for {GREETING_S:.0f} s, and others wait.")
        elif self._peer.user is None:
            self.drop(f"The client has not authenticated within {GREETING_S:.0f} s.")
        elif self._connection.is_idle and self._loop.time() > self._active_at + IDLE_S:
            self.drop()
        else:
            self._timer = self._loop.call_later(GREETING_S, self._check_silence)
