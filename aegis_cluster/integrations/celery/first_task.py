"""Sends the first task of a new process without the engine, whose import would cost more than all
the rest. Airflow sends each batch from new processes, and allows a send one second.

It takes only the usual case: a small task without options, for a queue that exists on a cluster.
Each call has its own event loop and links, so nothing is left that a fork or a thread could share.

`ClusterClient` is the layer below it, which only keeps metadata and links (connections to nodes).
"""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.keys import link_keys
from aegis_cluster.client.connection.leaders import ask_leader, same_topic
from aegis_cluster.client.location import locate
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import Refused, RequestTimeout, Unavailable
from aegis_cluster.host import python_internals
from aegis_cluster.limits import KIB
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Batch, Produce, Produced

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.integrations.celery.address import Address
    from aegis_cluster.integrations.celery.envelope import Envelope

T = TypeVar("T")

BODY_BYTES_MAX: Final = 64 * KIB
ATTEMPT_S: Final = 3.0
"""How long to wait for one leader."""

_has_sent = False


class FirstTask:
    """A connection's knowledge of its cluster while its process has no engine."""

    def __init__(self, address: Address, nodes: list[str]) -> None:
        self._address = address
        self._nodes = nodes
        self._settings = load_streaming_config()
        self._topics: set[str] = set()

    @classmethod
    def connect(cls, address: Address, timeout: float | None) -> FirstTask | None:
        """Return None if the engine has to be used. Raises the errors of connecting."""
        if not _is_worthwhile() or isinstance(nodes := locate(address.bootstrap, None), Path):
            return None
        first = cls(address, nodes)
        first._run(first._list_topics, timeout)
        return first

    def has_queue(self, name: str) -> bool:
        return _is_worthwhile() and self._address.topic_of(name) in self._topics

    def send(self, queue: str, envelope: Envelope, timeout: float | None) -> bool:
        """Return False if nothing is stored, and the engine has to send the task. Raises the errors
        of an outage."""
        global _has_sent
        is_usual = envelope.is_task and not (envelope.eta or envelope.priority_number)
        is_small = len(envelope.body) <= BODY_BYTES_MAX
        if not (is_usual and is_small and self.has_queue(queue)):
            return False
        _has_sent = True  # for a stream of tasks, the engine's open links are cheaper
        topic = self._address.topic_of(queue)
        try:
            self._run(lambda cluster, end: _publish(cluster, topic, envelope, end), timeout)
        except RequestTimeout, Unavailable:
            raise
        except Refused:  # the engine repairs it, or says more
            return False
        return True

    async def _list_topics(self, cluster: ClusterClient, deadline: float) -> None:
        await cluster.connect(deadline)
        self._topics = set(cluster.metadata.topics)

    def _run(
        self, work: Callable[[ClusterClient, float], Awaitable[T]], timeout: float | None
    ) -> T:
        settings = self._settings
        given = timeout or self._address.request_timeout or settings.request_timeout_ms / 1000
        timeout_s = arguments.seconds(given, "request_timeout")

        async def connected() -> T:
            keys = link_keys(None, settings)
            cluster = ClusterClient(self._nodes, keys=keys, insecure=settings.security.insecure)
            try:
                return await work(cluster, cluster.deadline(timeout_s))
            finally:
                await cluster.close()

        # With a factory, the runner leaves the thread's own event loop in place.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            return runner.run(connected())


def _is_worthwhile() -> bool:
    """Whether to bypass the engine. Test sandboxes and tracing need it, and have imported it."""
    others = {"aegis_cluster.client.session", "aegis_cluster.client.tracing", "gevent.monkey"}
    is_new = not _has_sent and others.isdisjoint(sys.modules)
    return is_new and python_internals.running_loop() is None


async def _publish(cluster: ClusterClient, topic: str, envelope: Envelope, deadline: float) -> None:
    """With a producer id, the batch is stored once however often it is sent."""
    info = await cluster.topic(topic, deadline)
    body, headers = envelope.stored()
    row = time.time_ns() // 10**6, None, body, [(k, v.encode()) for k, v in headers.items()]
    producer_id = await cluster.new_producer_id(deadline)
    batch = encode_batch([row], producer_id=producer_id, producer_epoch=0, base_sequence=0)
    partition = producer_id % len(info.partitions)

    async def produce(leader: ShardAddress, log: LogId, until: float) -> None:
        request = Produce([Batch(log, topic, partition)])
        reply = await cluster.ask(leader.endpoint, request, until, parts=[batch])
        read_result(Produced, reply.results[0] if reply.results else None)

    find = same_topic(cluster, info, deadline)
    await ask_leader(cluster, find, partition, produce, deadline, try_s=ATTEMPT_S)
