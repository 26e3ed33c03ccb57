"""Handles requests about the cluster's nodes, topics and release."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.basics.topic_roles import is_changelog
from aegis_cluster.broker.majority import not_caught_up
from aegis_cluster.broker.metadata.growth import GrowthAttempts
from aegis_cluster.broker.network.exchange import OwnExchange, ResultCollector, error_result
from aegis_cluster.cluster import controller, partitioners
from aegis_cluster.cluster.metadata import GrantProducerIds, SetFollowing
from aegis_cluster.errors import (
    AegisError,
    InvalidTopic,
    NotReady,
    PeerViolation,
    StorageFailed,
    Throttled,
)
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.limits import DEFAULT_REPLICATION, REQUESTS_WAITING_MAX, TOPIC_PARTITIONS_MAX
from aegis_cluster.security.acl.model import BACK_UP, Kind, Operation, Permission
from aegis_cluster.wire.descriptions import (
    TopicSettings,
    node_to_fields,
    settings_from_fields,
    settings_with,
    topic_to_fields,
)
from aegis_cluster.wire.messages import peers
from aegis_cluster.wire.messages import records as messages
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.protocol import Api

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Answer, Controller
    from aegis_cluster.broker.metadata.finalizing import UpgradeFinalizer
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.records.fetch import Fetches
    from aegis_cluster.cluster.metadata import Command, CreateTopic
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.protocol import Reply

_FINALIZES: Final = "This node finalizes its cluster first."


class _WaitingRead(NamedTuple):
    """A request that waits for newer metadata."""

    exchange: Exchange
    request: messages.AskMetadata
    deadline_ms: int


class MetadataRequests:
    """Handles the metadata requests of one shard.

    waiting_replicas: returns how many replicas belong here but are not open yet.
    """

    def __init__(
        self,
        env: Environment,
        metadata: Metadata,
        controller: Controller,
        finalizing: UpgradeFinalizer,
        fetches: Fetches,
        waiting_replicas: Callable[[], int],
    ) -> None:
        self._env = env
        self._metadata = metadata
        self._controller = controller
        self._finalizing = finalizing
        self._growths = GrowthAttempts(env, controller)
        self._fetches = fetches
        self._waiting_replicas = waiting_replicas
        self._reads: list[_WaitingRead] = []
        env.registry.register(
            handlers={
                messages.AskMetadata: self._ask,
                messages.CreateTopic: self._create_topic,
                messages.AlterTopic: self._alter_topic,
                messages.DeleteTopic: self._delete_topic,
                messages.ChangeTopics: self._change_topics,
                messages.EnsureInternalTopic: self._internal_topic,
                messages.Finalize: self._finalize,
            },
            peer_handlers={
                messages.Fetch: self._fetch,
                messages.EnsureInternalTopic: self._internal_topic,
                peers.TakeProducerIds: self._grant_producer_ids,
            },
            tick=self.tick,
            on_metadata=self.metadata_changed,
        )

    # ---- the cluster's nodes and topics

    def _ask(self, exchange: Exchange, request: messages.AskMetadata) -> None:
        is_fresh = request.stale_ok or self._metadata.is_fresh
        if request.least_index <= self._env.metadata.index and is_fresh:
            self._reply(exchange, request)
            return
        if len(self._reads) >= REQUESTS_WAITING_MAX:
            raise Throttled("Too many requests wait here for newer metadata; ask another node.")
        deadline_ms = self._env.now_ms + exchange.refusal_timeout_ms
        self._reads.append(_WaitingRead(exchange, request, deadline_ms))

    def metadata_changed(self) -> None:
        """Answer the requests that waited for this state of the metadata."""
        if not self._metadata.is_fresh:
            return
        index = self._env.metadata.index
        reads = self._reads
        self._reads = [read for read in reads if read.request.least_index > index]
        for read in reads:
            if read.request.least_index <= index:
                self._reply(read.exchange, read.request)

    def tick(self) -> None:
        """Refuse the requests whose deadline has passed."""
        now_ms = self._env.now_ms
        reads = self._reads
        self._reads = [read for read in reads if read.deadline_ms > now_ms]
        for read in reads:
            if read.deadline_ms <= now_ms:
                read.exchange.refuse(NotReady(not_caught_up(self._env)))

    def _reply(self, exchange: Exchange, request: messages.AskMetadata) -> None:
        table = self._env.metadata
        key = self._env.controller
        caller = exchange.client.caller
        authorizer = self._env.authorizer
        is_limited = not caller.is_trusted
        listed, wanted = to_list(table, request, table.acls.version if is_limited else 0)
        hidden = []
        if is_limited:
            wanted = [name for name in wanted if authorizer.sees_topic(caller, name)]
            hidden = [name for name in request.topics or () if not self._describes(caller, name)]
        known = [table.topics[name] for name in wanted if name in table.topics]
        reply = messages.Metadata(
            cluster_id=self._env.context.cluster_id,
            index=table.index,
            controller=key.node if key else 0,
            nodes=[node_to_fields(info) for info in self._metadata.nodes()],
            topics=list(map(self._with_leaders, known)),
            release=self._finalizing.release,
        )
        if listed is not messages.Listed.ASKED or is_limited:
            reply.listed = listed
            reply.deleted = [n for n in wanted if n not in table.topics]
        if is_limited:
            reply.hidden = hidden
            reply.acl_index = table.acls.version
            reads = (Permission(Operation.READ, Kind.TOPIC, info.name) for info in known)
            reply.user = caller.user
            reply.unreadable = [need.name for need in reads if not authorizer.permits(caller, need)]
        exchange.reply(reply)

    def _describes(self, caller: Caller, topic: str) -> bool:
        """Whether the caller gets a topic that it has named. A refusal is reported."""
        need = Permission(Operation.DESCRIBE, Kind.TOPIC, topic)
        return is_internal_topic(topic) or self._env.authorizer.allows(
            caller, Api.METADATA.name, need, BACK_UP
        )

    def _with_leaders(self, info: TopicInfo) -> messages.TopicWithLeaders:
        leads = [self._leader_of(partition.log_id) for partition in info.partitions]
        leaders, terms = zip(*leads, strict=True)
        moves = self._env.metadata.moves
        departing = tuple(
            (number, tuple(member.node for member in moves[log_id] if member not in replicas))
            for number, log_id, replicas in (info.partitions if moves else ())
            if log_id in moves
        )
        return messages.TopicWithLeaders(topic_to_fields(info), list(leaders), terms, departing)

    def _leader_of(self, log_id: LogId) -> tuple[int, int]:
        """Return the node that leads the log, and its term; zeros if this shard knows neither."""
        partition = self._env.partitions.get(log_id)
        leader = partition.replica.connected_leader if partition else None
        return (leader.node, partition.replica.term) if partition and leader else (0, 0)

    # ---- topics

    def _create_topic(self, exchange: Exchange, request: messages.CreateTopic) -> None:
        name, partitions, replicas, fields, token, *_ = request
        settings = settings_from_fields(fields)
        initial_size = len(self._env.context.initial_members)
        down = self._env.unreachable_or_full_nodes()
        self._require_files(name, partitions or 1, replicas)

        def decide(table: MetadataTable) -> CreateTopic | None:
            existing = table.topics.get(name)
            # The token is an idempotency key, so this is a retry.
            if existing is not None and token and existing.token == token:
                return None
            return controller.create_topic(
                table,
                name=name,
                partitions=partitions,
                replicas=replicas,
                settings=settings,
                token=token,
                initial_size=initial_size,
                down=down,
                boundaries=request.boundaries or (),
                has_remote_storage=bool(self._env.context.remote_storage),
            )

        self._controller.submit(decide, reply_with_log_index(exchange))

    def _alter_topic(self, exchange: Exchange, request: messages.AlterTopic) -> None:
        name = request.name
        partitions = request.partitions
        changes = request.settings
        replicas = request.replicas if isinstance(request.replicas, int) else None
        settings_with(TopicSettings(), changes)  # refuses malformed changes
        down = self._env.unreachable_or_full_nodes()
        known = self._env.metadata.topics.get(name)
        if partitions is not None and known is not None:
            more = partitions - len(known.partitions)
            self._require_files(name, more, known.replication_factor)
        has_to_grow = False

        def decide(table: MetadataTable) -> list[Command]:
            nonlocal has_to_grow
            command = controller.alter_topic(
                table,
                name=name,
                partitions=partitions,
                changes=changes,
                replicas=replicas,
                down=down,
                must_keep=request.must_keep is True,
                has_remote_storage=bool(self._env.context.remote_storage),
            )
            # A processor chooses the partitions of its changelogs, and moves their keys itself.
            keeps_order = not is_changelog(table.topics.get(name))
            # An import does not know at which offsets its source has grown.
            keeps_order &= command is not None and not command.settings.is_importing
            has_to_grow = keeps_order and command is not None and bool(command.added)
            if has_to_grow and command is not None:
                return partitioners.given_before_growth(table.topics[name], command.settings)
            commands: list[Command] = [] if command is None else [command]
            if replicas is not None and name in table.following:  # the factor is chosen now
                commands.insert(0, SetFollowing((name,), is_following=False))
            return commands

        def answer(result: Command | AegisError | None, index: LogIndex) -> None:
            if has_to_grow and not isinstance(result, AegisError) and partitions is not None:
                self._growths.grow(name, partitions, grown)
            else:
                reply_with_log_index(exchange)(result, index)

        def grown(error: AegisError | None) -> None:
            if error is None:
                self._controller.submit(decide, answer)  # for the other changes
            else:
                exchange.refuse(error)

        self._controller.submit(decide, answer)

    def _delete_topic(self, exchange: Exchange, request: messages.DeleteTopic) -> None:
        topic = self._env.metadata.topics.get(request.name)
        here = self._env.partitions
        logs = [each.log_id for each in topic.partitions] if topic else []
        term = max((here[log].replica.term for log in logs if log in here), default=0)
        self._controller.submit(
            lambda table: controller.delete_topic(table, request.name, term),
            reply_with_log_index(exchange),
        )

    def _change_topics(self, exchange: Exchange, request: messages.ChangeTopics) -> None:
        """Pass each change to the handler that it has as a request of its own."""
        if any(api not in messages.TOPIC_CHANGES for api, _ in request.changes):
            raise PeerViolation(
                "The request contains something other than a change of a topic. Send that"
                " separately."
            )
        env = self._env
        results = ResultCollector(
            len(request.changes), lambda rows: exchange.reply(Results(results=rows))
        )

        def done(slot: int, reply: Reply | AegisError) -> None:
            results.settle(
                slot, error_result(reply) if isinstance(reply, AegisError) else [0, *reply.fields]
            )

        for slot, (api, fields) in enumerate(request.changes):
            single = exchange.request._replace(api=api, fields=fields)
            inner = OwnExchange(single, exchange.client, env.transport, partial(done, slot))
            try:
                env.registry.handlers[Api(api)](inner)
            except StorageFailed:
                raise  # not a reply: it ends the process
            except AegisError as error:
                inner.refuse(error)

    def _internal_topic(self, exchange: Exchange, request: messages.EnsureInternalTopic) -> None:
        name = request.name
        initial_size = len(self._env.context.initial_members)
        down = self._env.unreachable_or_full_nodes()
        self._controller.submit(
            lambda table: controller.internal_topic(table, name, initial_size, down),
            reply_with_log_index(exchange),
        )

    def _require_files(self, topic: str, partitions: int, replicas: int | None) -> None:
        """Raise `InvalidTopic` if this process can't open its share of the new files."""
        if partitions > TOPIC_PARTITIONS_MAX:
            return  # the controller refuses this number
        nodes = max(1, len(self._env.metadata.nodes))
        factor = min(nodes, DEFAULT_REPLICATION if replicas is None else replicas)
        count = -(-partitions * factor // (nodes * self._env.context.shards))
        pending = self._controller.pending_logs() * factor // (nodes * self._env.context.shards)
        waiting = self._waiting_replicas() + pending
        if count > 0 and not self._env.store.disk.count.can_open_logs(waiting + count):
            raise InvalidTopic(
                f"Topic {topic!r} asks for {partitions} partitions more, each of which keeps a file"
                " open, and the process may not open that many. Raise its limit (`ulimit -n`, or"
                " LimitNOFILE of a service) and start it again, or make fewer partitions.",
                topic=topic,
            )

    # ---- the cluster's release

    def _finalize(self, exchange: Exchange, request: messages.Finalize) -> None:
        """Finalize the cluster for an operator, or if `UpgradeFinalizer.begins_for` allows it."""

        def answer(result: Command | AegisError | None, index: LogIndex) -> None:
            if isinstance(result, AegisError) and not isinstance(result, NotReady):
                exchange.refuse(result)
            else:
                exchange.reply(
                    messages.Finalized(
                        index=index, why=str(result) if isinstance(result, NotReady) else ""
                    )
                )

        if not request.wanted:
            without = request.without if isinstance(request.without, list) else ()
            listeners = request.open_listeners if isinstance(request.open_listeners, list) else ()
            self._finalizing.finalize(answer, without=without, open_listeners=listeners)
        elif self._finalizing.begins_for(request.wanted, versions.needed_for(request.wanted)):
            exchange.reply(messages.Finalized(index=0, why=_FINALIZES))
        else:
            self._controller.submit(lambda _: None, answer)

    # ---- requests of other shards

    def _fetch(self, exchange: Exchange, request: messages.Fetch) -> None:
        """Read the log of `__cluster/0` for shards without a replica of it."""
        self._metadata.catch_up()
        if not self._metadata.is_fresh:
            raise NotReady("This shard has not caught up with the metadata since it started.")
        if self._metadata.reader is not None:
            raise NotReady(
                "Cannot serve the metadata: this shard reads it from another node itself."
            )
        self._fetches.handle(exchange, request, strict=False)

    def _grant_producer_ids(self, exchange: Exchange, _: peers.TakeProducerIds) -> None:

        def answer(result: Command | AegisError | None, _: LogIndex) -> None:
            if isinstance(result, GrantProducerIds):
                exchange.reply(peers.ProducerIdBlock(first=result.first, count=result.count))
            elif isinstance(result, AegisError):
                exchange.refuse(result)

        self._controller.submit(controller.grant_producer_ids, answer)


def to_list(
    table: MetadataTable, request: messages.AskMetadata, acl_version: int = 0
) -> tuple[messages.Listed, list[str]]:
    """Return the topics for a reply, which need not exist.

    acl_version: the index of the last change of ACLs, which may have shown or hidden any topic.
    """
    if isinstance(request.partitions_max, int) and len(table.logs()) > request.partitions_max:
        return messages.Listed.NONE, []
    if isinstance(request.since, int):
        changed = table.changed_topics.since(request.since)
        if changed is None or request.since < acl_version:
            return messages.Listed.ALL, sorted(table.topics)
        return messages.Listed.CHANGED, changed
    return messages.Listed.ASKED, sorted(table.topics) if request.topics is None else request.topics


def reply_with_log_index(exchange: Exchange) -> Answer:
    """Answer a request with the index of its change, or with the refusal."""

    def answer(result: Command | AegisError | None, index: LogIndex) -> None:
        if isinstance(result, AegisError):
            exchange.refuse(result)
        else:
            exchange.reply(messages.MetadataChanged(index=index))

    return answer
