"""The context of all request handlers: the gateway, and the caller.

A handler looks like this:

    async def heartbeat(
        gateway: Gateway, caller: Caller, request: HeartbeatRequest
    ) -> HeartbeatResponse: ...

    HANDLERS: Final[Handlers] = {HeartbeatRequest: heartbeat}

A module that keeps state between requests has a class for it, `Groups(gateway)` for example, and
gets its object from `gateway.state(Groups)`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.kafka.messages.base import KafkaRequest
from aegis_cluster.limits import KAFKA_PARTITIONS_DEFAULT
from aegis_cluster.wire.descriptions import FIRST_LISTENER

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import NodeId
    from aegis_cluster.kafka.brokers import Brokers

S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a gateway.

    create_topics: clients that ask for a topic which does not exist may create it.
    partitions: of a topic that a client creates without giving a number.
    first_join_ms: how long an empty group waits for more members before it gives out partitions.
    security: Kafka's name for how clients connect.
    memory_share: the factor that shrinks its buffers under a memory limit; see `sizing`.
    has_keys: the node has some, so clients may log in even where they need not.
    is_closed: clients must log in unless ACLs name the anonymous user.
    is_exempt: the listener is in `without_login`.
    """

    create_topics: bool = True
    partitions: int = KAFKA_PARTITIONS_DEFAULT
    first_join_ms: int = 500
    security: str = "PLAINTEXT"
    memory_share: float = 1.0
    has_remote_storage: bool = False
    has_keys: bool = False
    is_closed: bool = False
    is_exempt: bool = False


@dataclass(eq=False)
class Peer:
    """The client at the other end of a connection. There is one for each connection, and it can be
    a key in a `WeakKeyDictionary`.

    host: its address.
    user: the name with which it has logged in; "" if nobody has to; None: it has to log in first.
    number: counts the connections of a gateway.
    """

    host: str = ""
    user: str | None = ""
    number: int = 0
    sends_bare_tokens: bool = False
    """Whether the messages of its login come without headers, as after SaslHandshake 0."""
    listener: str = FIRST_LISTENER
    """The name of the listener through which it has come."""
    refusal: str = ""
    """Why the connection ends once its requests are answered; "": it does not."""
    is_librdkafka: bool = False
    is_nameless: bool = False
    """Whether it has asked for the versions without naming its software."""
    failed_searches: int = 0
    """The number of this client's requests in a row that have found no coordinator."""
    guesses: int = 0
    """How often it was sent to a broker that may know more."""
    is_closed: bool = False
    on_close: dict[object, Callable[[], None]] = field(default_factory=dict)
    """The callbacks that run when the connection closes, by their owners."""
    hang_up: Callable[[str], None] | None = None
    """Closes the connection at once, for this reason; None: it is closed."""
    has_left: Callable[[], bool] = lambda: False
    """Whether the client has closed the connection. It may know that before `is_closed` does."""


class Abandoned(Exception):
    """The client no longer waits for a request, which therefore ends without a response."""


class CloseConnection(Exception):
    """A handler raises this to close the connection without a response. Its text is for the log."""


class Caller(msgspec.Struct, frozen=True):
    """Who sends a request.

    version: of the request, and so of its response.
    client_id: chosen by the client, not checked.
    body: the bytes of a fetch of librdkafka, which its handler decodes only as far as necessary.
    """

    version: int
    client_id: str = ""
    connection: Peer = msgspec.field(default_factory=Peer)
    body: bytes | None = None

    @property
    def host(self) -> str:
        """The client's address."""
        return self.connection.host

    @property
    def user(self) -> str:
        """The name with which the client has logged in; "" if nobody has to."""
        return self.connection.user or ""

    def require_waiting(self) -> None:
        """Raise `Abandoned` if the client has left. It may have repeated its request at another
        gateway and gone on, so that this copy would end its next transaction, or undo a later
        change."""
        if self.connection.has_left():
            raise Abandoned


@dataclass(slots=True)
class Gateway:
    """One node's gateway.

    cluster: its own client of the cluster.
    node: the node that it belongs to.
    brokers: the addresses of all gateways.
    tasks: what runs beside the requests.
    """

    cluster: ClusterClient
    node: NodeId
    brokers: Brokers
    settings: Settings = Settings()
    tasks: Tasks = field(default_factory=Tasks)
    _states: dict[type[Any], Any] = field(default_factory=dict)

    def state(self, kind: Callable[[Gateway], S]) -> S:
        """Return the gateway's one object of this class, which is made on first use."""
        key = cast("type[S]", kind)
        if key not in self._states:
            self._states[key] = kind(self)
        return cast("S", self._states[key])

    async def close(self) -> None:
        await self.tasks.close()
        await self.brokers.tasks.close()


Handler = Callable[[Gateway, Caller, Any], Awaitable[Any]]
"""Answers one kind of request with its response, or with None if the client expects none."""
Handlers = Mapping[type[KafkaRequest[Any]], Handler]
