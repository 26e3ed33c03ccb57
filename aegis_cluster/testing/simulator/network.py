"""A network in memory that can lose, delay, repeat and reorder messages, and cut hosts off.

The idea: to shards and clients it looks like ZeroMQ. A client has one connection for each dial,
learns when it is up and when it breaks, and drops it then; a server knows the origin of each
request and can reply to it. Below that, everything may go wrong. A cut loses the messages of one
direction silently, and breaks connections only after a while. A process that ends resets its
connections at once; a machine that dies resets none.

The rule it protects: all random decisions come from the generator that it was given.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.testing.simulator.scheduler import MS, SECOND, Runaway
from aegis_cluster.wire.protocol import decode_request

if TYPE_CHECKING:
    import random

    from aegis_cluster.testing.simulator.scheduler import Scheduler
    from aegis_cluster.wire.protocol import WireBuffer

CLIENTS_FROM: Final = 2_000
"""Clients' machines have numbers from here on; nodes count from 1."""
FIRST_HOST: Final = "127.0.0.1"
RESEND_US: Final = 200 * MS
"""The time after which TCP sends lost data again; later data waits for it."""
LOSSY_SHARE: Final = 0.25
SENT_AT_US: Final = (0, 200 * MS, 600 * MS, 1_400 * MS)
"""When TCP sends a packet, after none, one, two and three losses."""
RECONNECT_US: Final = 50 * MS
RECONNECT_US_MAX: Final = 500 * MS
SILENT_US: Final = LINK_TIMEOUT_MS_DEFAULT * MS
MESSAGES_PER_SECOND_MAX: Final = 20_000
"""The limit for messages sent in a second of virtual time; healthy runs stay below a tenth of
it."""
UNDER_WAY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for bytes that are sent and have not arrived; healthy runs have less than 1 MiB."""


class Port(NamedTuple):
    """The address of a process: its machine, and the number of its shard (0 for clients)."""

    machine: int
    shard: int = 0


class Sink(Protocol):
    """The side that dialled; it gets the events of a connection."""

    def connected(self) -> None: ...

    def lost(self) -> None: ...

    def received(self, message: Sequence[WireBuffer]) -> None: ...


class Host(Protocol):
    """The side that is dialled: one shard process of a node."""

    @property
    def accepts(self) -> bool:
        """Whether the process takes connections; a paused one does not."""

    @property
    def boot(self) -> int:
        """The number of the process's start; connections end with it."""

    def requested(
        self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]
    ) -> None: ...


@dataclass(slots=True)
class NetworkFaults:
    """The faults of messages. Shares are between 0 and 1, times in microseconds."""

    latency_us: int = 200
    jitter_us: int = 300
    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0
    """The share of messages that others may overtake; they arrive up to `late_us` later."""
    late_us: int = 200 * MS
    slow: float = 0.0
    """The share of messages that take up to `slow_us` longer."""
    slow_us: int = 300 * MS


@dataclass(slots=True)
class RequestDuplicator:
    """Repeats some requests of some clients later, over another connection.

    It has its own random generator, so that runs without it do not change.
    """

    rng: random.Random
    share: float
    shortest_us: int = 1 * SECOND
    longest_us: int = 60 * SECOND
    machines: set[int] = field(default_factory=set)
    """The machines whose requests are repeated; only for lookups, since the order of a set is
    random."""
    until_us: int = 0
    """The time at which the last repeated request arrives."""
    count: int = 0


@dataclass(slots=True, eq=False)
class SimulatedConnection:
    """Dials until it is connected, then lives until it breaks."""

    network: Network
    source: Port
    target: Port
    listener: Listener
    sink: Sink
    origin: bytes
    repeats: bool = True
    """Whether messages may arrive twice or never. False for clients: a refusal means that *this*
    request was not carried out, so a request that TCP delivers once must not be repeated."""
    host: str = FIRST_HOST
    boot: int = 0
    up: bool = False
    closed: bool = False
    arrivals: list[int] = field(default_factory=lambda: [0, 0])
    """The latest planned arrival at the target, and at the source."""
    greeted: list[bool] = field(default_factory=lambda: [False, False])
    """Whether the first message was sent, in each direction. It is never lost, since TCP would have
    broken the connection."""
    greeting: list[bytes] = field(default_factory=list)
    """The first message to the target."""

    def send(self, message: Sequence[WireBuffer]) -> bool:
        """Send a message; return False if it was not sent and never will be."""
        if not self.up or self.closed:
            return False
        self.network.carry(self, message, to_target=True)
        return True

    def close(self) -> None:
        """Close the connection, and drop all messages that are on their way back."""
        self.closed = True
        self.up = False
        self.network.forget(self)


class Network:
    """Hosts by port, and the connections between them."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self.faults = NetworkFaults()
        self.repeats: RequestDuplicator | None = None
        self.cuts: set[tuple[int, int]] = set()
        """The (from, to) pairs of machines between which no message passes; only for lookups."""
        self.blocked: set[tuple[int, int]] = set()
        """The (from, to) pairs of machines for which nothing passes on the connections that the
        first opens to the second; only for lookups."""
        self.lossy: set[int] = set()
        """The machines that lose `LOSSY_SHARE` of their packets, in and out; only for lookups."""
        self.bytes_per_s = 0
        """The speed of each connection between nodes; 0: without a limit."""
        self.hidden: set[int] = set()
        """The nodes that other nodes reach, but no client; only for lookups."""
        self.late: set[int] = set()
        """The machines whose data arrives although their program has ended; only for lookups."""
        self.at_next_data: dict[int, Callable[[], None]] = {}
        """By machine, what happens while its next request with data is under way."""
        self.streams: dict[object, Callable[[], None]] = {}
        """By connection to a gateway, the function that resets it."""
        self.moved: dict[int, str] = {}
        """The hosts of the machines that are not at `FIRST_HOST`. Their ports stay."""
        self.messages = 0
        self.bytes_under_way = 0
        self._second_ends_us = SECOND
        self._this_second = 0
        self._scheduler = scheduler
        self._rng = rng
        self._hosts: dict[Port, Host] = {}
        self._connections: dict[bytes, SimulatedConnection] = {}
        self._count = 0
        self._left: list[tuple[SimulatedConnection, list[bytes]]] = []
        """The requests with data that were under way when their program ended."""

    def add(self, port: Port, host: Host) -> None:
        """Put a host on the network, so that others can dial it."""
        self._hosts[port] = host

    # ---- connections

    def dial(
        self,
        source: Port,
        target: Port,
        listener: Listener,
        sink: Sink,
        *,
        repeats: bool = True,
        host: str = FIRST_HOST,
    ) -> SimulatedConnection:
        """Start to connect; `sink` is called when the connection is up."""
        self._count += 1
        origin = b"%d-%d" % (source.machine, self._count)
        connection = SimulatedConnection(
            self, source, target, listener, sink, origin, repeats, host
        )
        self._scheduler.after(self._latency(), self._attempt, connection, RECONNECT_US)
        return connection

    def _attempt(self, connection: SimulatedConnection, pause_us: int) -> None:
        if connection.closed:
            return
        host = self._hosts.get(connection.target)
        is_there = self.moved.get(connection.target.machine, FIRST_HOST) == connection.host
        if host is not None and is_there and host.accepts and self._open_both_ways(connection):
            connection.up = True
            connection.boot = host.boot
            self._connections[connection.origin] = connection
            connection.sink.connected()
            return
        self._scheduler.after(
            pause_us, self._attempt, connection, min(2 * pause_us, RECONNECT_US_MAX)
        )

    def _open_both_ways(self, connection: SimulatedConnection) -> bool:
        there = (connection.source.machine, connection.target.machine)
        return not (there in self.blocked or self.is_cut(*there) or self.is_cut(*there[::-1]))

    def is_cut(self, source: int, target: int) -> bool:
        """Whether no message passes from one machine to the other now."""
        if (source, target) in self.cuts:
            return True
        if not self.hidden:
            return False
        node, other = sorted((source, target))
        return node in self.hidden and other >= CLIENTS_FROM

    def answers(self, connection: SimulatedConnection) -> bool:
        """Whether a ping over this connection would be answered now."""
        host = self._hosts.get(connection.target)
        return host is not None and host.accepts and self._open_both_ways(connection)

    def machine_of(self, origin: bytes) -> int | None:
        """The machine from which a request has come, if its connection still exists."""
        connection = self._connections.get(origin)
        return None if connection is None else connection.source.machine

    def forget(self, connection: SimulatedConnection) -> None:
        self._connections.pop(connection.origin, None)

    def reply(self, origin: bytes, boot: int, message: Sequence[WireBuffer]) -> bool:
        """Reply to a request, if its connection still exists; return whether it does."""
        connection = self._connections.get(origin)
        if connection is None or connection.boot != boot:
            return False
        self.carry(connection, message, to_target=False)
        return True

    def process_ended(self, port: Port, *, silent: bool, notice_us: int) -> None:
        """End all connections of a process.

        silent: the others notice after `notice_us`, not at once.
        """
        for connection in list(self._connections.values()):
            if connection.source == port:
                connection.close()
            elif connection.target == port:
                delay_us = notice_us if silent else self._latency()
                self._scheduler.after(delay_us, self.break_up, connection)

    def break_up(self, connection: SimulatedConnection) -> None:
        """Break a connection, and notify the side that dialled."""
        if not connection.closed:
            connection.close()
            connection.sink.lost()

    def cut(self, pairs: Sequence[tuple[int, int]], *, break_after_us: int | None) -> None:
        """Stop all messages from the first to the second host of each pair, until `mend`."""
        self.cuts.update(pairs)
        if break_after_us is not None:
            self._scheduler.after(break_after_us, self._break_cut)

    def block(self, pairs: Sequence[tuple[int, int]]) -> None:
        """Drop all packets of the connections that the first host of each pair opens to the second,
        as a firewall does, until `mend`. Those in the other direction still work."""
        self.blocked.update(pairs)
        self._scheduler.after(SILENT_US, self._break_cut)

    def _break_cut(self) -> None:
        for connection in list(self._connections.values()):
            if not self._open_both_ways(connection):
                self.break_up(connection)

    def mend(self) -> None:
        """End all cuts."""
        self.cuts.clear()
        self.blocked.clear()
        self.lossy.clear()
        self.hidden.clear()

    def reset_some(self, share: float) -> None:
        """Break this share of the connections."""
        for connection in list(self._connections.values()):
            if self._rng.random() < share:
                self.break_up(connection)
        for reset in list(self.streams.values()):
            if self._rng.random() < share:
                reset()

    # ---- messages

    def carry(
        self, connection: SimulatedConnection, message: Sequence[WireBuffer], *, to_target: bool
    ) -> None:
        """Deliver a message, lose it, or deliver it twice."""
        self._watch_for_storms()
        faults = self.faults
        way = 0 if to_target else 1
        is_greeting = not connection.greeted[way]
        connection.greeted[way] = True
        if faults.loss and not is_greeting and self._rng.random() < faults.loss:
            if connection.repeats:
                return
            connection.arrivals[way] = self._scheduler.now_us + RESEND_US
        if connection.source.machine in self.lossy or connection.target.machine in self.lossy:
            self._send_until_it_passes(connection, way)
        repeats = connection.repeats and faults.duplication
        copies = 2 if repeats and self._rng.random() < faults.duplication else 1
        parts = [bytes(part) for part in message]
        if to_target and is_greeting:
            connection.greeting = parts
        elif to_target and self.repeats is not None:
            self._maybe_repeat(self.repeats, connection, parts)
        if self.bytes_per_s and connection.listener is Listener.PEERS:
            begins_us = max(self._scheduler.now_us, connection.arrivals[way])
            size = sum(map(len, parts))
            connection.arrivals[way] = begins_us + size * SECOND // self.bytes_per_s
        for _ in range(copies):
            self.bytes_under_way += sum(map(len, parts))
            delay_us = self._arrival(connection, way) - self._scheduler.now_us
            self._scheduler.after(delay_us, self._arrive, connection, parts, to_target)
        if to_target and len(parts) > 1 and self.at_next_data:
            call = self.at_next_data.pop(connection.source.machine, None)
            if call is not None:
                self._scheduler.after(0, call)

    def _send_until_it_passes(self, connection: SimulatedConnection, way: int) -> None:
        """Delay a message as TCP does, which doubles its wait after each loss."""
        losses = 0
        while self._rng.random() < LOSSY_SHARE and losses < len(SENT_AT_US) - 1:
            losses += 1
        sent_us = self._scheduler.now_us + SENT_AT_US[losses]
        connection.arrivals[way] = max(connection.arrivals[way], sent_us)

    def _maybe_repeat(
        self, repeats: RequestDuplicator, connection: SimulatedConnection, parts: list[bytes]
    ) -> None:
        """Keep a copy of a client's request, to deliver it again 1 s to 60 s later."""
        if connection.source.machine not in repeats.machines:
            return
        if repeats.rng.random() < repeats.share:
            span = repeats.longest_us - repeats.shortest_us
            delay_us = repeats.shortest_us + int(span * repeats.rng.random() ** 4)
            repeats.until_us = max(repeats.until_us, self._scheduler.now_us + delay_us)
            self._scheduler.after(delay_us, self._repeat, repeats, connection, parts)

    def _repeat(
        self, repeats: RequestDuplicator, connection: SimulatedConnection, parts: list[bytes]
    ) -> None:
        repeats.count += self._deliver_late(connection, parts)

    def _deliver_late(self, connection: SimulatedConnection, parts: list[bytes]) -> bool:
        """Deliver a request over a connection of its own; return whether the target accepts it."""
        host = self._hosts[connection.target]
        if not host.accepts:
            return False
        self._count += 1
        for message in (connection.greeting, parts):
            self._scheduler.note(message)
            host.requested(connection.listener, b"late-%d" % self._count, message)
        return True

    def _deliver_left(self, target: Port, before: list[bytes]) -> None:
        """Deliver what ended programs have left for this target, if the request before it has the
        same first field. It often names what both are about, such as a log."""
        left = self._left
        self._left = []
        for connection, parts in left:
            if connection.target == target and _first_field(parts) == _first_field(before):
                self._deliver_late(connection, parts)
            else:
                self._left.append((connection, parts))

    def repeat_requests_of(self, machine: int) -> None:
        """Let requests of this machine be repeated, if this run repeats any."""
        if self.repeats is not None:
            self.repeats.machines.add(machine)

    def _watch_for_storms(self) -> None:
        """End the run with `Runaway` if too many messages are sent."""
        now_us = self._scheduler.now_us
        if now_us >= self._second_ends_us:
            self._second_ends_us = now_us + SECOND
            self._this_second = 0
        self._this_second += 1
        if self._this_second > MESSAGES_PER_SECOND_MAX:
            raise Runaway(
                f"more than {MESSAGES_PER_SECOND_MAX} messages in a second, at {now_us} us"
            )
        if self.bytes_under_way > UNDER_WAY_BYTES_MAX:
            raise Runaway(f"more than {UNDER_WAY_BYTES_MAX} bytes are under way, at {now_us} us")

    def _arrival(self, connection: SimulatedConnection, way: int) -> int:
        """The arrival time of a message: after all earlier ones, unless it overtakes them."""
        faults = self.faults
        time_us = self._scheduler.now_us + self._latency()
        if faults.slow and self._rng.random() < faults.slow:
            time_us += self._rng.randrange(faults.slow_us)
        if faults.reordering and self._rng.random() < faults.reordering:
            return time_us + int(self._rng.random() ** 2 * faults.late_us)
        connection.arrivals[way] = time_us = max(time_us, connection.arrivals[way])
        return time_us

    def _latency(self) -> int:
        return self.faults.latency_us + int(self._rng.random() * self.faults.jitter_us)

    def _arrive(
        self, connection: SimulatedConnection, message: list[bytes], to_target: bool
    ) -> None:
        way = (connection.source.machine, connection.target.machine)
        is_cut = way in self.blocked or self.is_cut(*(way if to_target else way[::-1]))
        if is_cut and not connection.repeats and not connection.closed:
            connection.arrivals[0 if to_target else 1] = self._scheduler.now_us + RESEND_US
            self._scheduler.after(RESEND_US, self._arrive, connection, message, to_target)
            return
        self.bytes_under_way -= sum(map(len, message))
        is_data = to_target and len(message) > 1
        if connection.closed and is_data and connection.source.machine in self.late:
            self._left.append((connection, message))
        if connection.closed or is_cut:
            return
        self.messages += 1
        self._scheduler.note(message)
        if not to_target:
            connection.sink.received(message)
            return
        host = self._hosts[connection.target]
        if host.boot == connection.boot:
            host.requested(connection.listener, connection.origin, message)
        if self._left and connection.source.machine >= CLIENTS_FROM:
            self._deliver_left(connection.target, message)


def _first_field(request: list[bytes]) -> Any:
    return next(iter(decode_request(request).fields), None)
