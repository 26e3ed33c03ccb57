"""Checks the sender of every request to a shard and calls the handler.

The control and data listeners accept the same client requests. They use two sockets, so that a
flood of data never delays a request about the cluster. The peers listener has its own requests.
Every request gets exactly one reply, or none if the sender has disconnected.

The rule it protects: nothing that a connection sends is trusted before its hello (the handshake
request).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.network.clients import Client
from aegis_cluster.broker.network.exchange import Exchange, OwnExchange
from aegis_cluster.broker.network.transport import Listener, PeerKey
from aegis_cluster.cluster.controller import removed_node_error
from aegis_cluster.errors import AegisError, NotReady, PeerViolation, StorageFailed, WrongCluster
from aegis_cluster.ids import Member, NodeId, ShardId
from aegis_cluster.limits import KIB
from aegis_cluster.wire.hello import Hello, agree, disk_marks_in, user_in_hello
from aegis_cluster.wire.protocol import API_VERSION, Api, Request, check_version, decode_request

if TYPE_CHECKING:
    from aegis_cluster.broker.disk_rollback import RollbackDetector
    from aegis_cluster.broker.environment import Done, Environment
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Handler
    from aegis_cluster.broker.network.violations import ViolationLog
    from aegis_cluster.broker.quotas.delays import QuotaThrottle
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.wire.protocol import WireBuffer

_HELLO: Final = Api.HELLO
WAITING_BYTES: Final = 1 * KIB
"""The least memory that a waiting request is assumed to take."""
WAITING_GROWTH: Final = 8
"""The estimated limit for how many times its encoded size a request's fields take in memory."""
HAVE_CREDITS: Final = frozenset(
    {Api.PRODUCE, Api.FETCH, Api.FEED_APPEND, Api.EVENT_APPEND, Api.RESTORE_BATCHES}
)
"""The handlers of these requests count the client's pending bytes themselves."""
PEERS_MAX: Final = 4_096
"""The limit for connections of peers. Above it, the least recently used one is dropped, which is
never that of an active peer, because those send heartbeats."""


class _Listeners(ABC):
    """The shared part of the client and peer listeners."""

    def __init__(
        self, env: Environment, handlers: Mapping[Api, Handler], violations: ViolationLog
    ) -> None:
        self._env = env
        self._handlers = handlers
        self._violations = violations

    def _take(self, client: Client, message: Sequence[WireBuffer]) -> None:
        """Pass one message to its handler, or reply with an error."""
        try:
            request = decode_request(message)
        except PeerViolation as error:
            self._violated(client, error)
            return
        exchange = Exchange(request, client, self._env.transport)
        try:
            api = check_version(request)
            if api is _HELLO:
                hello = Hello.from_fields(request.fields)
                named = user_in_hello(request.fields)
                self._greet(client, hello)
                self._name(client, named)
                context = self._env.context
                marks = self._swap_marks(hello, request.fields)
                exchange.reply_raw([*context.hello.to_fields(), context.timeouts.link_ms, *marks])
                return
            if not client.greeted:
                raise NotReady(
                    "Say hello first: this process does not know the connection.", hello=1
                )
            handler = self._handlers.get(api)
            if handler is None:
                raise PeerViolation(f"Api {api.name} is not for the {client.listener} listener.")
            self._count(api, exchange, len(message[0]))
            handler(exchange)
        except PeerViolation as error:
            self._violated(client, error)
            if client.listener is not Listener.PEERS:  # strangers get no answer there
                exchange.refuse(error)
        except StorageFailed:
            raise  # not a reply: it ends the process
        except AegisError as error:
            exchange.refuse(error)

    def _violated(self, client: Client, error: PeerViolation) -> None:
        """Handle a malformed message. Its sender has to say hello again."""
        client.greeted = False
        who = "A client" if client.hello is None else f"Node {client.hello.node}"
        self._violations.say("%s broke the protocol: %s", who, error)

    @abstractmethod
    def _greet(self, client: Client, hello: Hello) -> None:
        """Accept a hello, or raise an error that says what is wrong with it."""

    def _name(self, client: Client, named: Caller | None) -> None:  # noqa: B027 - optional
        """Note whose requests follow a hello.

        named: the user in it.
        """

    def _swap_marks(self, hello: Hello, fields: Sequence[Any]) -> list[Any]:
        """Check a hello's marks (counters that reveal a disk rollback), and return our own."""
        return []

    def _count(self, api: Api, exchange: Exchange, size: int) -> None:  # noqa: B027 - optional
        """Count a request against its client's limit until it is answered. Raises `Throttled`."""


class ClientListeners(_Listeners):
    """The control and data listeners of one shard."""

    def __init__(
        self, env: Environment, violations: ViolationLog, clients: Clients, delays: QuotaThrottle
    ) -> None:
        super().__init__(env, env.registry.handlers, violations)
        self._clients = clients
        self._delays = delays
        env.registry.register(sizes={"connections": clients.count})

    def handle(
        self, listener: Listener, origin: bytes, message: Sequence[WireBuffer], proof: str = ""
    ) -> None:
        """Handle one message of a client.

        proof: the authenticated identity of the client's key; empty without keys.
        """
        self._take(self._clients.at(listener, origin, proof), message)

    def _greet(self, client: Client, hello: Hello) -> None:
        agree(hello)
        cluster_id = self._env.context.cluster_id
        if hello.cluster_id not in ("", cluster_id):
            raise WrongCluster(
                f"This node belongs to cluster {cluster_id}, not to {hello.cluster_id}."
                " Check the addresses that the client connects to.",
            )
        self._clients.greet(client)

    def _name(self, client: Client, named: Caller | None) -> None:
        client.named = named
        if self._env.registry.authorization is not None:
            self._env.registry.authorization.identify(client)

    def _count(self, api: Api, exchange: Exchange, size: int) -> None:
        if self._env.find_table().quotas:
            self._delays.arrive(api, exchange)
        if api not in HAVE_CREDITS:
            size = WAITING_BYTES + WAITING_GROWTH * size
            self._clients.check_capacity(exchange.client)
            self._clients.take_waiting(exchange.client, size)
            exchange.on_answer(partial(self._clients.give_back_waiting, exchange.client, size))


class PeerListener(_Listeners):
    """The listener for other shards.

    release: returns the release whose formats this cluster has irreversibly upgraded to.
    """

    def __init__(
        self,
        env: Environment,
        violations: ViolationLog,
        release: Callable[[], int],
        rollback_detector: RollbackDetector,
    ) -> None:
        super().__init__(env, env.registry.peer_handlers, violations)
        self._rollback_detector = rollback_detector
        self._release = release
        self._peers: OrderedDict[bytes, Client] = OrderedDict()

    def __iter__(self) -> Iterator[Client]:
        return iter(self._peers.values())

    def remove(self, client: Client) -> None:
        """Remove a peer whose connection has ended."""
        if self._peers.get(client.origin) is client:
            del self._peers[client.origin]

    def handle(self, origin: bytes, message: Sequence[WireBuffer]) -> None:
        """Handle one message of a peer."""
        client = self._peers.get(origin)
        if client is None:
            client = Client(Listener.PEERS, origin, greeted=False)
        else:
            self._peers.move_to_end(origin)
        self._take(client, message)

    def _greet(self, client: Client, hello: Hello) -> None:
        agree(hello, self._release())
        if hello.role != "peer":
            raise PeerViolation(
                "A client cannot use the listener for peers. Connect to the control or data"
                " listener."
            )
        cluster_id = self._env.context.cluster_id
        if hello.cluster_id != cluster_id:
            raise WrongCluster(
                f"This node belongs to cluster {cluster_id}, the caller to {hello.cluster_id}."
                " Check the peers in the configuration files.",
            )
        if (removed := self._env.metadata.removed.get(NodeId(hello.node))) is not None:
            raise removed_node_error(removed)
        client.hello = hello
        client.greeted = True
        client.was_heard = False
        client.member = Member(NodeId(hello.node), hello.incarnation)
        client.peer = PeerKey(NodeId(hello.node), ShardId(hello.shard))
        self._peers[client.origin] = client
        if len(self._peers) > PEERS_MAX:
            self._peers.popitem(last=False)

    def _swap_marks(self, hello: Hello, fields: Sequence[Any]) -> list[Any]:
        self._rollback_detector.check(hello.node, disk_marks_in(fields))
        return [self._rollback_detector.show(hello.node, hello.shard)]

    def handle_locally(
        self, api: Api, fields: list[Any], done: Done, parts: Sequence[WireBuffer]
    ) -> None:
        """Handle a call of this shard to itself; see `Environment.call`."""
        client = Client(Listener.PEERS, b"")
        request = Request(api, API_VERSION, 0, 0, fields, list(parts))
        exchange = OwnExchange(request, client, self._env.transport, done)
        try:
            self._handlers[api](exchange)
        except StorageFailed:
            raise
        except AegisError as error:
            done(error)
