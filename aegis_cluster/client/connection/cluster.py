"""The client of one cluster: its links, its metadata, and requests to any node or the controller.

The rule it protects: every public call has one absolute deadline, which covers connecting, retries
and waiting, except for a quota (`delays`). A request is only repeated if that is harmless, or if
the cluster can recognise the repeated request.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakValueDictionary

from msgspec import UNSET

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import RetryDelays
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.topic_roles import USER, Role
from aegis_cluster.client.connection.bundles import TopicChangeBatcher
from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.client.connection.failures import is_node_reply, is_undecided, more_informative
from aegis_cluster.client.connection.first_answer import first_answer
from aegis_cluster.client.connection.in_flight import IN_FLIGHT
from aegis_cluster.client.connection.link import Link, NotAccepted, WrongPort
from aegis_cluster.client.connection.metadata import (
    NO_NODE,
    Metadata,
    Routes,
    TcpRoutes,
    hidden_topic,
    split_node_name,
)
from aegis_cluster.client.connection.retries import RETRY_BACKOFF, FailedAttempts, retry_until
from aegis_cluster.client.connection.watchdog import Watchdog
from aegis_cluster.config import PORT_MAX
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    Forbidden,
    Misuse,
    NotReady,
    OutcomeUnknown,
    PeerViolation,
    RequestTimeout,
    TopicNotFound,
    Unavailable,
    UnsupportedVersion,
    WrongCluster,
)
from aegis_cluster.host.sealed_loop import refuse_in_workflow
from aegis_cluster.ids import LogIndex, NodeId
from aegis_cluster.network.zeromq import new_context
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages.records import (
    AlterTopic,
    AskMetadata,
    CreateTopic,
    DeleteTopic,
    Finalize,
    InitProducer,
)

if TYPE_CHECKING:
    import zmq

    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.security.keys import LinkKeys
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary
    from aegis_cluster.wire.messages.base import Message, Request
    from aegis_cluster.wire.messages.records import Metadata as MetadataReply
    from aegis_cluster.wire.messages.users import User
    from aegis_cluster.wire.protocol import WireBuffer

R = TypeVar("R", bound="Message")

_ADDRESS: Final = re.compile(r"tcp://[^\s/,]+:\d{1,5}")
CONNECT_S: Final = 0.5
"""Seconds to wait for a connection to one address before the next one is tried."""
NODE_REPLY_S: Final = 2.0
"""Seconds to wait for the reply of one node if another node could answer, too."""
SILENT_S: Final = 0.25
"""Seconds to wait for one node before the next one gets the same request."""
LAST_TRY_S: Final = 1.0
"""Send no new request less than this time before a deadline. If it timed out, the reason in the
last reply would be lost."""
AROUND_S: Final = 0.25
"""The longest wait for other nodes, after one has answered."""
RENEW_S: Final = 30.0
"""Seconds after which metadata in use is refreshed, because settings and partitions may change."""
FIRST_PARTITIONS_MAX: Final = 1_000
"""A new client gets all topics of a cluster with up to so many partitions. In a larger one, it asks
for those that it uses."""
NODES_S: Final = 10.0
"""Seconds after which even an idle client asks for the nodes, because all that it knows may go."""

log = logging.getLogger(__name__)


class ClusterClient:
    """The connections and metadata that a `StreamingEngine` uses; belongs to one event loop.

    context: a shared ZeroMQ context, which the caller closes; None: create one.
    keys: the keys for all links; None: links are not encrypted.
    insecure: allow unencrypted links to other machines.
    cluster_id: connect only to the cluster with this id; "": accept the first cluster that answers.
    stale_ok: accept metadata from a node that has not caught up since its start. This allows to
        inspect a cluster that is not healthy.
    caller: for whom a gateway acts on all links.
    """

    def __init__(
        self,
        bootstrap: Sequence[str],
        *,
        context: zmq.Context[zmq.Socket[bytes]] | None = None,
        routes: Routes | None = None,
        stale_ok: bool = False,
        keys: LinkKeys | None = None,
        insecure: bool = False,
        cluster_id: str = "",
        caller: Caller | None = None,
    ) -> None:
        self._caller = caller
        self._stale_ok = stale_ok
        self._keys = keys
        self._insecure = insecure
        self.metadata = Metadata(routes or TcpRoutes(bootstrap), cluster_id)
        self.failure: AegisError | None = None
        """The error of every request from now on; None: requests may succeed."""
        self.refusal: AegisError | None = None
        """Why the nodes that answer cannot serve a request that any of them could; None: they do,
        or none answers."""
        self.name_server: Callable[[], str] | None = None
        """If processes share a data directory, returns a sentence about the one that serves it."""
        self.client_id = uuid.uuid4().hex
        self.delays = QuotaDelays()
        self.event_stamps: dict[str, int] = {}
        """By event store, the highest logical timestamp that this client has appended or read."""
        self._bootstrap = [split_node_name(address)[1] for address in bootstrap]
        self._own_context = context is None
        self._context = context
        self.links: dict[str, Link] = {}
        self._watchdog = Watchdog(self._control_of, self._give_up)
        self._tasks = Tasks()
        self._bundles = TopicChangeBatcher(self.ask)
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self._renew_at = self._loop.time() + RENEW_S
        self.queue_consumers = 0
        """The open consumers of queues, each of which keeps requests waiting at the nodes."""
        self.held_topics: dict[object, Callable[[str], bool]] = {}
        """For each subscriber that looks up its start, a test for the topics whose writes wait."""
        self.partitioner_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By topic, held while the controller is asked to fix its partitioner."""
        self._heard_at = 0.0
        """The time at which a node has last named the others."""
        self._nodes_timer: asyncio.TimerHandle | None = None

    def deadline(self, timeout: float) -> float:
        """The deadline of a call with this timeout, in the event loop's time. Raises `Misuse` on
        another event loop."""
        return self.deadline_in(arguments.seconds(timeout))

    def deadline_in(self, seconds: float) -> float:
        """Return a deadline as `deadline` does, for seconds that were checked before."""
        if asyncio.get_running_loop() is not self._loop:
            refuse_in_workflow("calls the cluster")
            raise Misuse(
                "This engine belongs to another event loop. Open one for each loop, or use"
                " aegis_cluster.sync, whose engine may be called from any thread."
            )
        return self._loop.time() + seconds

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    def now(self) -> float:
        return self._loop.time()

    def note_stamp(self, topic: str, stamp: int) -> None:
        self.event_stamps[topic] = max(stamp, self.event_stamps.get(topic, 0))

    def table_sizes(self) -> dict[str, int]:
        """Count the entries of the tables that grow with use."""
        return {"known_topics": len(self.metadata.topics), "links": len(self.links)}

    def link(self, endpoint: str, number: int = 0, caller: Caller | None = None) -> Link:
        """The link to an address, which is opened on first use. Raises `Misuse` after `close`.

        number: that of the link, for a caller that needs more than one. A node limits what it does
            for each.
        caller: the user for whom a gateway acts on this link.
        """
        if self._closed:
            raise Misuse("The engine is closed.")
        if "@" in endpoint:  # a bootstrap address, as a command has got it
            endpoint = split_node_name(endpoint)[1]
        name = f"{endpoint}#{number}" if number else endpoint
        if caller is not None:
            name = f"{name} {caller.host} {caller.user}"
        link = self.links.get(name)
        if link is None:
            cluster_id = self.metadata.cluster_id
            if self._context is None:
                self._context = new_context()
            link = Link(
                self._context,
                endpoint,
                client_id=self.client_id,
                cluster_id=cluster_id,
                keys=self._keys,
                insecure=self._insecure,
                caller=caller or self._caller,
            )
            link.delays = self.delays
            link.watch = self._watchdog.watch
            self.links[name] = link
            if self.failure is not None:
                link.fail(self.failure)
        return link

    def _control_of(self, link: Link) -> Link | None:
        """The control link to the shard of a link; None if no other node could be asked."""
        hello = link.hello
        known = self.metadata
        if hello is None or len(known.nodes) < 2:
            return None
        node = known.nodes.get(NodeId(hello.node))
        if node is None or link.endpoint != known.routes.data(node, hello.shard):
            return link
        return self.link(known.routes.control(node, hello.shard))

    def _give_up(self, stuck: Link) -> None:
        """Suspend all links to a shard, so that no other request has to find out that it is
        stuck."""
        for link in list(self.links.values()):
            if link.hello is not None and link.hello == stuck.hello:
                link.suspend()

    def unreachable_hint(self) -> str:
        """A sentence to append to an error, with the nodes that were dialled and do not answer; ""
        if there are none."""
        if self.name_server is not None:
            return f" {self.name_server()}"
        names = []
        for _, node in sorted(self.metadata.nodes.items()):
            routes = self.metadata.routes
            shards = range(node.shards)
            ends = [way(node, shard) for way in (routes.control, routes.data) for shard in shards]
            links = [self.links[end] for end in ends if end in self.links]
            if links and not any(link.is_ready for link in links):
                names.append(node.name)
        return f" There is no connection to {', '.join(names)}." if names else ""

    def fail(self, failure: AegisError) -> None:
        """End all waiting calls and refuse later ones, because the node has failed."""
        self.failure = failure
        for link in self.links.values():
            link.fail(failure)

    def recover(self) -> None:
        """Undo `fail`, because a shared directory can be used again."""
        self.failure = None
        for link in self.links.values():
            link.recover()

    async def close(self) -> None:
        """Close all links. No new one can be opened after this."""
        self._closed = True
        self._watchdog.close()
        if self._nodes_timer is not None:
            self._nodes_timer.cancel()
        for link in self.links.values():
            link.close()
        self.links.clear()
        if self._own_context and self._context is not None:
            self._context.destroy(linger=0)
        await self._tasks.close()

    def abandon(self) -> None:
        """Close all links after the end of the event loop."""
        self._closed = True
        for link in self.links.values():
            link.abandon()
        if self._own_context and self._context is not None:
            self._context.destroy(linger=0)

    # ---- metadata

    async def connect(self, deadline: float) -> None:
        """Get metadata from any node. Raises `Unavailable` if none answers in time."""

        def request() -> AskMetadata:
            return AskMetadata(
                self.metadata.index, None, self._stale_ok, None, FIRST_PARTITIONS_MAX
            )

        await self._learn(request, deadline)

    async def refresh(
        self, topics: Sequence[str] | None, deadline: float, least_index: int = 0
    ) -> None:
        """Get metadata from any node that is at least as new as `least_index`, with the leaders of
        these topics. None: all topics, as in `catch_up`. Raises `Unavailable`."""
        leaders = topics is not None
        request = partial(self.metadata.request, topics, stale_ok=self._stale_ok, leaders=leaders)
        await self._learn(request, deadline, least_index)

    async def catch_up(self, topics: Sequence[str] | None, deadline: float) -> None:
        """Bring the descriptions of these topics up to date; None: of all. That costs only as much
        as has changed, and names no leaders of the others. Raises `Unavailable`."""
        request = partial(self.metadata.request, topics, stale_ok=self._stale_ok, leaders=False)
        await self._learn(request, deadline)

    async def _learn(
        self, request: Callable[[], AskMetadata], deadline: float, least_index: int = 0
    ) -> None:
        is_known = False
        while not is_known:  # repeat if another task has got newer metadata meanwhile
            asked = request()
            asked.least_index = max(least_index, asked.least_index)
            reply = await self.ask_any(asked, deadline)
            try:
                is_known = self.metadata.merge(reply, asked.topics)
                for link in self.links.values():  # some were opened before the id was known
                    link.expect(self.metadata.cluster_id)
            except PeerViolation as error:
                raise Unavailable(f"A node's reply is malformed. {error}") from error
        if self.metadata.release < versions.FLOOR and not self._stale_ok:
            await self._require_floor(deadline)
        self._heard_at = self.now()
        if self._nodes_timer is None and isinstance(self.metadata.routes, TcpRoutes):
            self._follow_nodes()

    async def _require_floor(self, deadline: float) -> None:
        """Refuse a cluster that still writes the formats of a release before `FLOOR`."""
        # A node that has just joined may not know the release yet.
        await self.ask_around(lambda reply: reply.release >= versions.FLOOR, deadline)
        if self.metadata.release < versions.FLOOR:
            raise versions.never_finalized(self.metadata.release)

    async def _ask_for_nodes(self, deadline: float) -> None:
        with contextlib.suppress(AegisError):
            await self.refresh([], deadline)

    def _follow_nodes(self) -> None:
        if self._closed or self.failure is not None:
            return
        now = self.now()
        if now >= self._heard_at + NODES_S:
            self._heard_at = now
            self._tasks.once("nodes", partial(self._ask_for_nodes, now + NODE_REPLY_S))
        self._nodes_timer = self._loop.call_at(self._heard_at + NODES_S + 0.01, self._follow_nodes)

    async def topic(
        self, name: str, deadline: float, to: Operation = Operation.DESCRIBE
    ) -> TopicInfo:
        """The description of a topic, which is requested if it is not known. Raises
        `TopicNotFound`, `Unavailable`, and `Forbidden` if ACLs hide the topic.

        to: what the caller needs on the topic, for the advice of that error.
        """
        if type(name) is not str or name not in self.metadata.topics:
            await self.find([arguments.name(name)], deadline)
            if name in self.metadata.hidden:
                await self.check_acls([Permission(to, Kind.TOPIC, name)], deadline)
        else:
            self.refresh_in_background(self._loop.time())
        return self.metadata.topic(name)

    async def check_acls(self, needs: list[Permission], deadline: float) -> None:
        """Raise `Forbidden` unless this client has these permissions. Missing ones are recorded
        in the audit log."""
        from aegis_cluster.wire.messages.acls import CheckAcls, in_chunks

        if self.metadata.user:
            for some in in_chunks(needs):
                await self.ask_any(CheckAcls(some), deadline)

    async def look_up(self, topics: Iterable[str], deadline: float) -> None:
        """Request those of these topics that are not known, all at once. Raises `Unavailable`."""
        if unknown := sorted({name for name in topics if name not in self.metadata.topics}):
            await self.find(unknown, deadline)
        else:
            self.refresh_in_background(self._loop.time())

    async def find(self, topics: list[str], deadline: float) -> None:
        """As `refresh`, for topics that should exist. A node may lack one that another client has
        just created, so the controller has the last word, if it answers soon."""
        await self.refresh(topics, deadline)
        known = self.metadata
        if len(known.nodes) < 2 or all(
            topic_name in known.topics or topic_name in known.hidden for topic_name in topics
        ):
            return
        index = known.index
        until = self.now() + min(AROUND_S, (deadline - self.now()) / 2)
        try:
            newest = await self.ask(
                await self.controller_endpoint(until), AskMetadata(0, [], True), until
            )
        except AegisError:
            return
        if newest.index > index:
            await self.refresh(topics, deadline, newest.index)

    async def refresh_partitions(self, topic: str, deadline: float) -> None:
        """Learn of new partitions, before a call that has to cover a whole topic. If no node
        reports soon, the known ones count, since their leaders may still answer."""
        if topic in self.metadata.topics:
            with contextlib.suppress(Unavailable):
                wait_s = min(NODE_REPLY_S, (deadline - self.now()) / 2)
                await self.catch_up([topic], self.deadline(wait_s))

    def refresh_in_background(self, now: float) -> None:
        """Refresh the metadata in the background if it is older than `RENEW_S`, because topics may
        have changed."""
        if now < self._renew_at or self._closed:
            return
        self._renew_at = now + RENEW_S
        self._tasks.once("renew", partial(self._renew, self._renew_at))

    async def _renew(self, deadline: float) -> None:
        with contextlib.suppress(AegisError):  # callers that need metadata request it themselves
            await self.catch_up(
                None if self.metadata.is_complete else list(self.metadata.topics), deadline
            )

    async def ask_any(self, request: Request[R], deadline: float) -> R:
        """Send a request that any node can answer to one node after the other."""

        async def ask_all(_: FailedAttempts) -> R | AegisError:
            asks = [partial(self._try, node, request, deadline) for node in self._endpoints()]
            reply, failures = await first_answer(asks, SILENT_S)
            self.refusal = next(filter(is_node_reply, failures), None) if reply is None else None
            if reply is not None:
                return reply
            if all(
                isinstance(failure, NotAccepted | WrongCluster | WrongPort) for failure in failures
            ):
                return failures[0]  # every node has refused permanently, so waiting does not help
            raise reduce(more_informative, failures)

        deadline = max(deadline, self.delays.until)  # a quota has delayed an earlier step
        reply = await retry_until(deadline, ask_all, self._nobody_serves, passes=_another_may_serve)
        if isinstance(reply, AegisError):
            raise reply
        return reply

    def _nobody_serves(self, failures: FailedAttempts) -> Unavailable:
        """The error at the deadline of `ask_any`."""
        best = failures.best
        if best is None:
            return Unavailable(
                f"The deadline passed before a node could be asked.{self.unreachable_hint()}"
            )
        endpoints = self._endpoints()
        running = [
            endpoint
            for endpoint in endpoints
            if endpoint in self.links and self.links[endpoint].is_ready
        ]
        if running and is_node_reply(best):
            return Unavailable(f"The cluster could not serve in time: {best}")
        if self.name_server is not None:
            return Unavailable(f"No answer came in time. {self.name_server()}")
        if running:
            return Unavailable(
                f"The cluster could not serve in time: {', '.join(running)} accepted the request,"
                " and gave no reply. `aegis cluster status` shows which nodes run."
            )
        return Unavailable(
            f"No node of the cluster answered in time at {', '.join(endpoints)}: {best} Is it"
            " running? Kafka and HTTP ports do not serve this client."
        )

    async def ask_around(self, knows: Callable[[MetadataReply], bool], deadline: float) -> None:
        """Get metadata from a node that knows more than the one that `refresh` has asked, if one
        answers soon."""
        asked = AskMetadata(self.metadata.index, [], self._stale_ok)
        until = min(deadline, self.now() + AROUND_S)

        async def ask(endpoint: str) -> MetadataReply | AegisError:
            reply = await self._try(endpoint, asked, until)
            is_useless = not isinstance(reply, AegisError) and not knows(reply)
            return Unavailable(f"{endpoint} does not know it either.") if is_useless else reply

        asks = [partial(ask, endpoint) for endpoint in self.metadata.control_endpoints()]
        reply, _ = await first_answer(asks, 0)
        with contextlib.suppress(PeerViolation):
            if reply is not None:
                self.metadata.merge(reply, [])

    async def _try(self, endpoint: str, request: Request[R], deadline: float) -> R | AegisError:
        """Send a request to one node. Returns its reply, or the reason to ask another node."""
        try:
            return await self.ask(endpoint, request, min(deadline, self.now() + NODE_REPLY_S))
        except WrongCluster:
            return WrongCluster(
                f"The cluster at {endpoint} is not {self.metadata.cluster_id}, as expected. Start"
                " that one (`aegis cluster up` in its directory), or use another address.",
                endpoint=endpoint,
            )
        except AegisError as error:
            if not is_undecided(error):
                raise
            return error

    def _endpoints(self) -> list[str]:
        """The addresses of all known nodes, those with a connection first."""
        known = dict.fromkeys([*self.metadata.control_endpoints(), *self._bootstrap])
        return sorted(known, key=lambda e: not (e in self.links and self.links[e].is_ready))

    async def ask(
        self,
        endpoint: str,
        request: Request[R],
        deadline: float,
        *,
        parts: Sequence[WireBuffer] = (),
        connect_s: float = CONNECT_S,
    ) -> R:
        """Send a request to one shard, once. Raises its refusal; `Unavailable` if nothing was sent;
        `OutcomeUnknown` if no reply came."""
        link = self.link(endpoint)
        with IN_FLIGHT.get():
            if not link.is_ready:
                await link.ready(min(deadline, self.now() + connect_s))
            return await link.ask(request, parts, deadline=deadline)

    # ---- the controller

    async def ask_controller(
        self,
        request: Request[R],
        deadline: float,
        *,
        before_again: Callable[[FailedAttempts], Awaitable[None]] | None = None,
        reply_s: float = NODE_REPLY_S,
    ) -> R:
        """Have the controller execute a change.

        before_again: see `retry_until`.

        Raises the controller's refusal; `RequestTimeout` if it has not executed the request in
        time; `OutcomeUnknown`.
        """

        async def ask(_: FailedAttempts) -> R:
            try:
                endpoint = await self.controller_endpoint(deadline)
                until = min(deadline, self.now() + reply_s)
                return await self._bundles.ask(endpoint, request, until)
            except AegisError as error:
                if is_undecided(error):
                    leader = error.details.get("leader")  # only `NotLeader` may name one
                    named = (node for node in self.metadata.nodes if node == leader)
                    self.metadata.controller = next(named, NO_NODE)
                raise

        def late(failures: FailedAttempts) -> AegisError:
            why = f"{failures.best or 'No controller is known.'}{self.unreachable_hint()}"
            if failures.is_unsure:
                return OutcomeUnknown(f"The controller did not answer in time: {why}")
            return RequestTimeout(f"The controller did not do it in time: {why}")

        return await retry_until(
            deadline, ask, late, passes=is_undecided, knows_repeats=False, before_again=before_again
        )

    async def controller_endpoint(self, deadline: float) -> str:
        """Find the controller. Raises `NotReady`, `Unavailable`."""
        if self.metadata.controller not in self.metadata.nodes:
            await self.refresh([], deadline)
        if self.metadata.controller not in self.metadata.nodes:  # only its replicas know it
            await self.ask_around(lambda reply: bool(reply.controller), deadline)
        info = self.metadata.nodes.get(self.metadata.controller)
        if info is None:
            raise NotReady("The cluster has no controller; it needs a majority to elect one.")
        return self.metadata.routes.control(info)

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int | None,
        replicas: int | None,
        settings: Sequence[Any],
        deadline: float,
        role: Role = USER,
    ) -> None:
        """Create a topic, and get its metadata. Raises `TopicExists`, `InvalidTopic`,
        `NotEnoughReplicas`."""
        index = await self.request_creation(
            name, partitions, replicas, settings, deadline, role=role
        )
        await self.await_metadata([name], deadline, index)

    async def request_creation(
        self,
        name: str,
        partitions: int | None,
        replicas: int | None,
        settings: Sequence[Any],
        deadline: float,
        token: str = "",
        role: Role = USER,
        boundaries: tuple[Boundary, ...] = (),
    ) -> int:
        """Have the controller create a topic. Returns the index of the change.

        A token lets the controller recognise retries of this call, or of the caller's if given.
        """
        token = token or f"{role.name}:{uuid.uuid4().hex}"
        request = CreateTopic(
            name, partitions, replicas, list(settings), token, boundaries or UNSET
        )
        return (await self.ask_controller(request, deadline)).index

    def is_held(self, topic: str) -> bool:
        """Whether writes to a topic wait until a new subscriber has found its end."""
        return any(reads(topic) for reads in self.held_topics.values())

    async def alter_topic(
        self,
        name: str,
        *,
        partitions: int | None,
        replicas: int | None,
        changes: Mapping[str, Any],
        deadline: float,
    ) -> None:
        """Change a topic, and get its new metadata. A retry changes nothing more. Raises
        `TopicNotFound`, `InvalidTopic`, `NotEnoughReplicas`."""
        last = UNSET if replicas is None else replicas
        request = AlterTopic(name, partitions, dict(changes), last)
        done = await self.ask_controller(request, deadline)
        await self.await_metadata([name], deadline, done.index)
        await self.await_propagation(done.index, deadline)

    async def await_propagation(self, index: int, deadline: float, release: int = 0) -> None:
        """Wait until every shard that answers has applied a change, so that leaders follow it, too.
        A shard that is down applies it after its start.

        release: the release that shards have to report.
        """

        async def has_applied(endpoint: str) -> None:
            pauses = RetryDelays(RETRY_BACKOFF, deadline)
            reported = -1
            with contextlib.suppress(AegisError):
                while reported < release and self.now() < deadline:
                    until = min(deadline, self.now() + NODE_REPLY_S)
                    reported = (
                        await self.ask(endpoint, AskMetadata(index, [], True), until)
                    ).release
                    if reported < release:
                        await pauses.wait()

        shards = [
            self.metadata.routes.data(node, shard)
            for node in self.metadata.nodes.values()
            for shard in range(node.shards)
        ]
        await asyncio.gather(*map(has_applied, shards))

    async def await_metadata(self, topics: Sequence[str], deadline: float, index: int) -> None:
        """Get metadata that includes our change. The change itself has succeeded, so after the
        deadline the next call gets the metadata."""
        try:
            await self.refresh(topics, deadline, index)
        except Unavailable:
            self.metadata.require(LogIndex(index), topics)

    async def delete_topic(self, name: str, deadline: float) -> None:
        """Delete a topic, and forget it here. Raises what `request_deletion` does."""
        index = await self.request_deletion(name, deadline)
        await self.await_metadata([name], deadline, index)
        await self.await_propagation(index, deadline)  # or a leader may still acknowledge writes

    async def request_deletion(self, name: str, deadline: float) -> int:
        """Have the controller delete a topic. Returns the index of the change, if that is known.
        Raises `TopicNotFound`, except after an attempt without a reply, which has then deleted the
        topic."""
        if name not in self.metadata.topics and not self.metadata.is_complete:
            with contextlib.suppress(Unavailable):
                await self.refresh([name], deadline)
        known = self.metadata.topics.get(name)

        async def still_the_same(failures: FailedAttempts) -> None:
            """Raise an error if the topic was created again since, so that a retry does not delete
            the new one."""
            if not failures.is_unsure:
                return
            with contextlib.suppress(Unavailable):
                await self.refresh([name], deadline)
            present = self.metadata.topics.get(name)
            if present and known and present.identity != known.identity:
                raise OutcomeUnknown(
                    f"The deletion of {name!r} was not answered, and somebody has created"
                    " the topic again since. Delete it again if that one should go too.",
                    topic=name,
                )

        try:
            done = await self.ask_controller(
                DeleteTopic(name), deadline, before_again=still_the_same
            )
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, TopicNotFound):
                raise
            return self.metadata.index
        return done.index

    async def finalize(
        self,
        wanted: str,
        deadline: float,
        without: Sequence[str] = (),
        open_listeners: Sequence[str] = (),
    ) -> int:
        """Finalize the cluster at the newest release. Returns the release at which it is then.

        wanted: the feature that needs this; such a call goes no further than to its release, and
            has no effect in a cluster with several nodes. "": an operator has asked for it.

        Raises `UnsupportedVersion`; `NotReady` with the reason, if it is not possible in time;
        `RequestTimeout`, `OutcomeUnknown`.
        """
        request = Finalize(wanted) if wanted else Finalize("", [*without], [*open_listeners])
        pauses = RetryDelays(RETRY_BACKOFF, deadline)
        while True:
            reply = await self.ask_controller(request, deadline)
            if not reply.why:
                break
            if self.now() >= deadline - LAST_TRY_S:
                raise NotReady(reply.why)
            await pauses.wait()
        await self.refresh([], deadline, reply.index)
        await self.await_propagation(reply.index, deadline, 0 if wanted else self.metadata.release)
        return self.metadata.release

    async def supports_feature(self, addition: versions.FormatFeature, deadline: float) -> bool:
        """Whether all releases that may run in this cluster can read a new format. A cluster with a
        single node is finalized for it."""
        if (
            not versions.supports_feature(addition, self.metadata.release)
            and len(self.metadata.nodes) < 2
        ):
            with contextlib.suppress(UnsupportedVersion):  # the node runs the older release
                await self.finalize(str(addition), deadline)
        return versions.supports_feature(addition, self.metadata.release)

    async def set_user(self, user: User, deadline: float, *, replace: bool) -> None:
        """Add a user, or replace it, on all nodes that answer. Raises `Refused`."""
        from aegis_cluster.wire.messages.users import SetUser

        done = await self.ask_controller(SetUser(user, replace), deadline)
        await self.await_propagation(done.index, deadline)

    async def remove_user(self, name: str, deadline: float) -> None:
        """Remove a user on all nodes that answer. Raises `Refused`."""
        from aegis_cluster.wire.messages.users import RemoveUser

        done = await self.ask_controller(RemoveUser(name), deadline)
        await self.await_propagation(done.index, deadline)

    async def users(self, names: Sequence[str] | None, deadline: float) -> list[User]:
        """Return those of these users that exist, by name.

        names: None: all.

        Raises `Unavailable`.
        """
        from aegis_cluster.wire.messages.users import AskUsers

        asked = AskUsers(None if names is None else list(names))
        return (await self.ask_any(asked, deadline)).users

    def topic_gone_error(self, name: str) -> TopicNotFound | Forbidden:
        """The error for messages to a topic that was deleted or hidden meanwhile."""
        if name in self.metadata.hidden:
            return hidden_topic(name, self.metadata.user)
        return TopicNotFound(
            f"Topic {name!r} was deleted. Once it has been created again, call again.", topic=name
        )

    async def new_producer_id(self, deadline: float) -> int:
        """Get a producer id that was never used before."""
        return (await self.ask_any(InitProducer(), deadline)).producer_id


def _another_may_serve(error: AegisError) -> bool:
    return is_undecided(error) or isinstance(error, WrongCluster)


def addresses_of(bootstrap: str | Sequence[str]) -> list[str]:
    """The addresses in a list, or in a text with commas, with or without `tcp://`. Raises
    `ConfigError`."""
    parts: Sequence[Any] = bootstrap if isinstance(bootstrap, list | tuple) else [bootstrap]
    listed = ",".join(parts).split(",") if all(isinstance(part, str) for part in parts) else []
    given = [address.strip() for address in listed if address.strip()]
    addresses = [address if "://" in address else f"tcp://{address}" for address in given]
    if not addresses or not all(map(_ADDRESS.fullmatch, addresses)):
        raise ConfigError(
            f"{bootstrap!r} does not name nodes by host and port; write"
            " 'tcp://127.0.0.1:7101,tcp://127.0.0.1:7201'."
        )
    for address in addresses:
        port = address.rpartition(":")[2]
        if not 0 < int(port) <= PORT_MAX:
            raise ConfigError(f"{address!r} has the port {port}; ports go from 1 to {PORT_MAX}.")
    return addresses
