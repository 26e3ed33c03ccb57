"""Who leads each partition, and where this Kafka gateway sends the requests for it.

The idea: only the shards with a replica know its leader, so these are asked whenever a client asks.
Requests go to the own node, whose shard refuses what it does not lead. They go to another node only
if this gateway stands in for that node's missing gateway.

The rule it protects: the leader epoch that clients get never goes back.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.client.connection.first_answer import first_answer
from aegis_cluster.errors import AegisError, NotLeader, NotReady, TopicNotFound, Unavailable
from aegis_cluster.ids import LogId, NodeId, is_internal_topic
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, read_only
from aegis_cluster.kafka.shared_reads import SharedReads
from aegis_cluster.wire.descriptions import topic_from_fields
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.kafka.gateway import Gateway, Peer
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import AskMetadata, Metadata

ELECTION_S: Final = 0.3
"""The longest wait for partitions without a leader. A client that gets none pauses longer."""
ELECTION_PAUSES: Final = Backoff(0.005, 0.02)
LEADERS_ANSWER_S: Final = 0.25
"""The longest wait for one shard's knowledge of leaders, for each `MANY_TOPICS`."""
MANY_TOPICS: Final = 100
"""Concurrent lookups of at least this many topics are merged."""
MANY_PARTITIONS: Final = 200
"""So are those of this many partitions, for which all members of a large group ask at once."""
METADATA_TIMEOUT_S: Final = 5.0
ABSENT_S: Final = 2.0
"""After a wait in vain for a link, requests fail at once for so long, unless it is ready. A client
has many queued on its connection, and turns to the new leader only when all are answered."""
LINKS_PER_SHARD: Final = 16
"""Connections to each shard. It limits what it does for one link, and many clients share them."""


class LeaderAndTerm(NamedTuple):
    """A term of a partition, and its leader."""

    term: int
    node: NodeId


class Route(NamedTuple):
    """Where requests for a partition go."""

    endpoint: str
    log: LogId
    topic: TopicInfo


class LeaderCache:
    """A gateway's cache of topics and their leaders."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._cluster = gateway.cluster
        self._known: dict[LogId, LeaderAndTerm] = {}
        """The latest term that any shard has named."""
        self._sweeps = 0  # how often the metadata had purged deleted topics at the last check
        self._doubted: set[str] = set()
        """Topics to look at before their next request. They stay in the cluster's metadata, where
        absence means that there is no such topic."""
        self._absent: dict[Link, float] = {}
        """Until when nobody waits for a link."""
        self._rounds = SharedReads(gateway, self._wait_for_leaders)

    async def topics(self, names: Sequence[str] | None) -> list[TopicInfo]:
        """Return those of the topics that exist now; None: all. Raises `Unavailable`."""
        await self.catch_up(names)
        return self._described(names)

    async def catch_up(self, names: Sequence[str] | None) -> None:
        """Do as `ClusterClient.catch_up`, but ask the own node first."""
        request = self._cluster.metadata.request(names, leaders=False)
        answer = await self._ask(self._gateway.brokers.endpoint, request)
        if answer is None or not self._cluster.metadata.merge(answer, request.topics):
            await self._cluster.catch_up(names, self._cluster.now() + METADATA_TIMEOUT_S)
        if answer is not None:
            self._learn(answer)

    def _described(self, names: Sequence[str] | None) -> list[TopicInfo]:
        known = self._cluster.metadata.topics
        return [
            known[name] for name in (sorted(known) if names is None else names) if name in known
        ]

    async def refresh(
        self, names: Sequence[str] | None, timeout_s: float = ELECTION_S
    ) -> tuple[list[TopicInfo], dict[LogId, LeaderAndTerm]]:
        """Return the topics as `topics` does, and the leaders of those partitions that have one."""
        if (
            names is not None
            and len(names) < MANY_TOPICS
            and not (timeout_s and self._is_wide(names))
        ):
            return await self._wait_for_leaders(names, timeout_s)
        topics, leads = await self._rounds.join(names)
        wanted = None if names is None else set(names)
        return [info for info in topics if wanted is None or info.name in wanted], leads

    def _is_wide(self, names: Sequence[str]) -> bool:
        return sum(len(info.partitions) for info in self._described(names)) >= MANY_PARTITIONS

    async def _wait_for_leaders(
        self, names: Sequence[str] | None, timeout_s: float = ELECTION_S
    ) -> tuple[list[TopicInfo], dict[LogId, LeaderAndTerm]]:
        deadline = self._cluster.now() + timeout_s
        pauses = RetryDelays(ELECTION_PAUSES, deadline)
        while True:
            topics, leads = await self._ask_nearest(names)
            await self._ask_replicas(topics, leads)
            logs = [partition.log_id for info in topics for partition in info.partitions]
            # Another lookup may have learned of a later term while this one waited.
            leads = {log: self._known[log] for log in logs if log in leads and log in self._known}
            if len(leads) == len(logs) or self._cluster.now() >= deadline:
                return topics, leads
            await pauses.wait()

    async def routes(self, partitions: Sequence[tuple[str, int]]) -> list[Route | AegisError]:
        """Return for each partition where its requests go, or why they go nowhere."""
        known = self._cluster.metadata.topics
        unknown = {
            topic
            for topic, number in partitions
            if (topic not in known or number >= len(known[topic].partitions))
            and is_topic_name(topic)
        } | self._doubted.intersection(topic for topic, _ in partitions)
        if unknown:
            try:
                await self._gateway.brokers.ready()
                await self.refresh(sorted(unknown), 0)
            except AegisError as error:
                self._doubted -= unknown  # or each queued request would wait as long
                return [error] * len(partitions)
        return [self._route(*partition) for partition in partitions]

    def invalidate(self, route: Route, error: AegisError) -> None:
        """Look again before the next request, if a refusal may mean that our knowledge is old."""
        if isinstance(error, NotLeader | Unavailable):
            self._doubted.add(route.topic.name)

    def is_elsewhere(self, route: Route) -> bool:
        """Whether another broker is known to serve a partition."""
        lead = self._known.get(route.log)
        return lead is not None and self._gateway.brokers.of(lead.node).node != self._gateway.node

    def link_of(self, endpoint: str, peer: Peer) -> Link:
        """Return this client's link to a shard, which may not be ready."""
        return self._cluster.link(endpoint, 1 + peer.number % LINKS_PER_SHARD)

    async def link(self, endpoint: str, peer: Peer) -> Link:
        """Return this client's link to a shard, once it is ready. Raises `Unavailable`,
        `NotReady`."""
        link = self.link_of(endpoint, peer)
        if not link.is_ready:
            await self._await_link(link, self._cluster.now() + CONNECT_S)
        return link

    async def _await_link(self, link: Link, deadline: float) -> None:
        now = self._cluster.now
        if now() < self._absent.get(link, 0.0):
            raise NotReady(f"The shard at {link.endpoint} does not answer.")
        try:
            await link.ready(deadline)
        except Unavailable:
            self._absent[link] = now() + ABSENT_S
            raise

    def _route(self, topic: str, partition: int) -> Route | AegisError:
        metadata = self._cluster.metadata
        local_node = self._gateway.node
        info = metadata.topics.get(topic)
        if topic == OFFSETS_TOPIC:
            return read_only()
        if info is None and not metadata.is_deleted(topic):
            return NotLeader(f"Topic {topic!r} has just changed; ask again.")
        if info is None or not 0 <= partition < len(info.partitions) or is_internal_topic(topic):
            return TopicNotFound(f"There is no partition {partition} of a topic {topic[:300]!r}.")
        log = info.partitions[partition].log_id
        lead = self._known.get(log)
        stands_in = lead is not None and self._gateway.brokers.of(lead.node).node == local_node
        node = metadata.nodes.get(lead.node if lead is not None and stands_in else local_node)
        if node is None:
            return NotLeader(f"The leader of {topic}/{partition} is not known.")
        return Route(metadata.routes.data(node, node.shard_of(log)), log, info)

    async def _ask_nearest(
        self, names: Sequence[str] | None
    ) -> tuple[list[TopicInfo], dict[LogId, LeaderAndTerm]]:
        """Ask the own node, or any other if that one does not answer."""
        metadata = self._cluster.metadata
        request = metadata.request(names)
        answer = await self._ask(self._gateway.brokers.endpoint, request)
        if answer is None or not metadata.merge(answer, request.topics):
            await self._cluster.refresh(names, self._cluster.now() + METADATA_TIMEOUT_S)
        self._doubted.difference_update(metadata.topics if names is None else names)
        return self._described(names), {} if answer is None else self._learn(answer)

    async def _ask_replicas(
        self, topics: Sequence[TopicInfo], leads: dict[LogId, LeaderAndTerm]
    ) -> None:
        """Add to `leads` what the replicas of the other partitions know.

        Those that are connected get more time if no replica of a partition has answered. Under
        overload, clients would otherwise hear of no leader, stop writing, and connect anew.
        """
        wanted = self._replicas_of(topics, leads)
        unheard = {log for logs in wanted.values() for log in logs if log not in leads}

        def request(endpoint: str) -> AskMetadata:
            return self._cluster.metadata.request(sorted(set(wanted[endpoint].values())))

        def note(endpoint: str, answer: Metadata) -> None:
            leads.update(self._learn(answer))
            unheard.difference_update(wanted[endpoint], leads)

        async def ask_again(endpoint: str) -> Metadata | AegisError:
            try:
                answer = await self._cluster.ask(endpoint, request(endpoint), deadline)
            except AegisError as error:
                return error
            note(endpoint, answer)
            return NotReady("Other replicas have yet to answer.") if unheard else answer

        answers = await asyncio.gather(*(self._ask(target, request(target)) for target in wanted))
        for endpoint, answer in zip(wanted, answers, strict=True):
            if answer is not None:
                note(endpoint, answer)
        deadline = self._cluster.now() + METADATA_TIMEOUT_S
        late = (endpoint for endpoint, logs in wanted.items() if not unheard.isdisjoint(logs))
        connected = (endpoint for endpoint in late if self._cluster.link(endpoint).is_ready)
        await first_answer([partial(ask_again, endpoint) for endpoint in connected], 0)

    def _replicas_of(
        self, topics: Sequence[TopicInfo], leads: dict[LogId, LeaderAndTerm]
    ) -> dict[str, dict[LogId, str]]:
        """Return for each shard the replicas about which it is to be asked, with their topics."""
        metadata = self._cluster.metadata
        wanted: defaultdict[str, dict[LogId, str]] = defaultdict(dict)
        for info in topics:
            for partition in info.partitions:
                log = partition.log_id
                for number in self._nodes_to_ask(info, partition.partition, leads.get(log)):
                    node = metadata.nodes.get(number)
                    if node is not None and not self._gateway.brokers.is_down(node.node):
                        wanted[metadata.routes.control(node, node.shard_of(log))][log] = info.name
        return wanted

    def _nodes_to_ask(
        self, info: TopicInfo, partition: int, lead: LeaderAndTerm | None
    ) -> Sequence[NodeId]:
        """Return the nodes that may know more of a partition's leader than the own one has said.

        An idle log sends no heartbeats, so a replica is not notified when its leader hands over to
        a node that cannot reach the replica.
        """
        unreached = self._gateway.brokers.unreached
        if lead is not None and (not unreached or lead.node in {self._gateway.node, *unreached}):
            return ()
        replicas = self._cluster.metadata.nodes_of(info, partition)
        if lead is None:
            return replicas
        return () if unreached.isdisjoint(replicas) else (lead.node,)

    async def _ask(self, endpoint: str, request: AskMetadata) -> Metadata | None:
        names = request.topics
        count = len(self._cluster.metadata.topics) if names is None else len(names)
        wait_s = min(LEADERS_ANSWER_S * (1 + count // MANY_TOPICS), METADATA_TIMEOUT_S)
        link = self._cluster.link(endpoint)
        deadline = self._cluster.now() + wait_s
        with contextlib.suppress(AegisError):
            if not link.is_ready:
                await self._await_link(link, deadline)
            return await self._cluster.ask(endpoint, request, deadline)
        return None

    def _learn(self, answer: Metadata) -> dict[LogId, LeaderAndTerm]:
        """Return the leaders in an answer, except those that are known to be replaced."""
        leads: dict[LogId, LeaderAndTerm] = {}
        for led in answer.topics:
            partitions = topic_from_fields(led.topic).partitions
            terms = led.terms or (0,) * len(partitions)
            for partition, leader, term in zip(partitions, led.leaders, terms, strict=False):
                known = self._known.get(partition.log_id)
                if leader and (known is None or term >= known.term):
                    leads[partition.log_id] = self._known[partition.log_id] = LeaderAndTerm(
                        term, NodeId(leader)
                    )
        self._gateway.brokers.note_up({lead.node for lead in leads.values()})
        self._forget_deleted()
        return leads

    def _forget_deleted(self) -> None:
        metadata = self._cluster.metadata
        if self._sweeps != metadata.sweeps:
            self._sweeps = metadata.sweeps
            logs = metadata.log_ids()
            self._known = {log: lead for log, lead in self._known.items() if log in logs}
            self._doubted &= metadata.topics.keys()
