"""Tracks the clients of a shard and limits how much memory each of them can use.

The idea: four sums count what clients make this process hold: bytes of produce requests that wait
for their commit, bytes of unsent answers, partitions in waiting fetches, and bytes of other waiting
requests. For each sum, all clients share one pool. When a few clients have used up the pool, every
other client still has a small share of its own.

The rule it protects: memory is bounded whatever clients do, and one client's excess does not harm
the others. A client over its limit waits, or its request is refused (`Throttled`) without any
effect.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import Throttled
from aegis_cluster.security.acl.model import ANONYMOUS, Caller

if TYPE_CHECKING:
    from aegis_cluster.broker.network.transport import Listener, PeerKey, Transport
    from aegis_cluster.ids import Member
    from aegis_cluster.wire.hello import Hello


UNKNOWN: Final = Caller(ANONYMOUS, "", True)
"""A peer, or a client of a node without keys. Nothing distinguishes these, so no rule applies."""


@dataclass(frozen=True, slots=True)
class Share:
    """The limits on one resource, for each client and for all clients together."""

    client_max: int
    all_max: int
    client_own: int
    """The bytes that a client which holds nothing can still get when the pool is used up …"""
    all_own: int
    """… as long as all of these shares together stay within this limit."""

    def capacity(self, held: int, total: int) -> int:
        """Return how much more a client can hold if it holds `held` and all hold `total`.

        The result can be negative.
        """
        common = min(self.client_max - held, self.all_max - total)
        if common >= self.client_own:
            return common
        guaranteed = min(self.client_own - held, self.all_max + self.all_own - total)
        return max(common, guaranteed)

    def times(self, factor: float) -> Share:
        """The limits of a node with less memory. A client still gets enough to be kept busy."""
        if factor == 1:
            return self
        client_max = min(self.client_max, max(int(self.client_max * factor), 4 * limits.MIB))
        all_max = min(self.all_max, max(int(self.all_max * factor), 2 * client_max))
        return Share(client_max, all_max, self.client_own, int(self.all_own * factor))


IN_FLIGHT: Final = Share(
    limits.CLIENT_IN_FLIGHT_BYTES_MAX,
    limits.SHARD_IN_FLIGHT_BYTES_MAX,
    limits.CLIENT_IN_FLIGHT_BYTES_OWN,
    limits.SHARD_IN_FLIGHT_BYTES_OWN,
)
ANSWERS: Final = Share(
    limits.CLIENT_ANSWER_BYTES_MAX,
    limits.SHARD_ANSWER_BYTES_MAX,
    limits.CLIENT_ANSWER_BYTES_OWN,
    limits.SHARD_ANSWER_BYTES_OWN,
)
FETCH_ITEMS: Final = Share(
    limits.FETCH_ITEMS_WAITING_PER_CLIENT_MAX,
    limits.FETCH_ITEMS_WAITING_MAX,
    limits.FETCH_ITEMS_WAITING_PER_CLIENT_OWN,
    limits.FETCH_ITEMS_WAITING_OWN,
)
WAITING: Final = Share(
    limits.CLIENT_WAITING_BYTES_MAX,
    limits.SHARD_WAITING_BYTES_MAX,
    limits.CLIENT_WAITING_BYTES_OWN,
    limits.SHARD_WAITING_BYTES_OWN,
)


@dataclass(slots=True, eq=False)
class Client:
    """One connection to one listener, from its hello (the handshake request) on."""

    listener: Listener
    origin: bytes
    greeted: bool = True
    """False after a protocol violation, until the next hello. Its usage stays counted."""
    in_flight_bytes: int = 0
    reading_bytes: int = 0
    """Bytes reserved for answers that are being read from disk."""
    fetches_waiting: int = 0
    items_waiting: int = 0
    waiting_bytes: int = 0
    hello: Hello | None = None
    """A peer's description of itself."""
    member: Member | None = None
    peer: PeerKey | None = None
    """The shard that a peer is."""
    was_heard: bool = False
    """Whether a peer has shown a sign of life since its hello."""
    proof: str = ""
    """The authenticated identity of the connection's key; empty without keys."""
    named: Caller | None = None
    """The user that its hello has named."""
    is_gateway: bool = False
    is_revoked: bool = False
    key_owner: Caller | None = None
    """The owner of the connection's key; None: the node has no keys."""
    caller: Caller = UNKNOWN
    """Whose ACLs its requests have: the key's owner, or the user that a gateway has named."""

    @property
    def key(self) -> tuple[Listener, bytes]:
        """The identity of the connection."""
        return self.listener, self.origin


class Clients:
    """All connections of one shard, the least recently used first."""

    def __init__(self, transport: Transport, memory_share: float = 1.0) -> None:
        self._share = memory_share
        self.in_flight_bytes = 0
        self.reading_bytes = 0
        self.items_waiting = 0
        self.waiting_bytes = 0
        self._transport = transport
        self._clients: OrderedDict[tuple[Listener, bytes], Client] = OrderedDict()

    def count(self) -> int:
        return len(self._clients)

    def __iter__(self) -> Iterator[Client]:
        return iter(self._clients.values())

    def at(self, listener: Listener, origin: bytes, proof: str = "") -> Client:
        """Return the client of a connection. It is a new one if no hello is known of this key."""
        client = self._clients.get((listener, origin))
        if client is None or client.proof != proof:
            return Client(listener, origin, greeted=False, proof=proof)
        self._clients.move_to_end((listener, origin))
        return client

    def greet(self, client: Client) -> None:
        """Add a client after its hello, and drop the oldest idle one if there are too many."""
        client.greeted = True
        self._clients[client.key] = client
        if len(self._clients) > limits.CONNECTIONS_MAX:
            idle = next((k for k, c in self._clients.items() if not c.in_flight_bytes), None)
            if idle is not None:
                del self._clients[idle]

    def remove(self, client: Client) -> None:
        """Remove a client whose connection has ended."""
        if self._clients.get(client.key) is client:
            del self._clients[client.key]

    # ---- produce requests that wait for their commit

    def take(self, client: Client, size: int) -> None:
        """Count a produce request. A client's first one may have any size. Raises `Throttled`."""
        capacity = IN_FLIGHT.times(self._share).capacity(
            client.in_flight_bytes, self.in_flight_bytes
        )
        if capacity < (size if client.in_flight_bytes else 1):
            raise Throttled(
                f"Too many bytes wait for their commit: {client.in_flight_bytes} of this client,"
                f" {self.in_flight_bytes} of all. Wait for answers before sending more."
            )
        client.in_flight_bytes += size
        self.in_flight_bytes += size

    def give_back(self, client: Client, size: int) -> None:
        client.in_flight_bytes -= size
        self.in_flight_bytes -= size

    # ---- unsent answers

    def capacity(self, client: Client) -> int:
        """Return how many bytes of answers may be produced for a client now. It can be negative."""
        held = client.reading_bytes + self._transport.unsent(client.listener, client.origin)
        return ANSWERS.times(self._share).capacity(
            held, self.reading_bytes + self._transport.unsent_total
        )

    def check_capacity(self, client: Client) -> None:
        """Raise `Throttled` if the client does not read the answers to its earlier requests."""
        if self.capacity(client) <= 0:
            raise Throttled(
                "Too many bytes of answers wait here for their clients, this one's among them."
                " Read them before asking for more."
            )

    def set_aside(self, client: Client, size: int) -> None:
        """Reserve bytes before a disk read. A negative size releases them."""
        client.reading_bytes += size
        self.reading_bytes += size

    # ---- waiting fetches

    def take_fetch(self, client: Client, items: int) -> None:
        """Count a waiting fetch. Raises `Throttled`."""
        if (
            client.fetches_waiting >= limits.FETCHES_WAITING_PER_CLIENT_MAX
            or FETCH_ITEMS.capacity(client.items_waiting, self.items_waiting) < items
        ):
            raise Throttled(
                f"Too many fetches wait here: {client.fetches_waiting} of this client, for"
                f" {client.items_waiting} partitions; all clients wait for {self.items_waiting}."
                " Wait for answers before asking for more."
            )
        client.fetches_waiting += 1
        client.items_waiting += items
        self.items_waiting += items

    def give_back_fetch(self, client: Client, items: int) -> None:
        client.fetches_waiting -= 1
        client.items_waiting -= items
        self.items_waiting -= items

    # ---- other requests

    def take_waiting(self, client: Client, size: int) -> None:
        """Count a waiting request. A client's first one may have any size. Raises `Throttled`."""
        capacity = WAITING.times(self._share).capacity(client.waiting_bytes, self.waiting_bytes)
        if capacity < (size if client.waiting_bytes else 1):
            raise Throttled(
                "Too many requests wait here for their answers, this client's among them. Wait for"
                " answers before asking more, or ask another node."
            )
        client.waiting_bytes += size
        self.waiting_bytes += size

    def give_back_waiting(self, client: Client, size: int) -> None:
        client.waiting_bytes -= size
        self.waiting_bytes -= size
