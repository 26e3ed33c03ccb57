"""Finds the transactional id of a producer, for requests that name only the producer.

Offsets and dead letters enter a transaction by its producer's id, which anybody can guess. A shard
needs the transactional id to decide. A producer id never changes its transactional id, so the
answer is cached.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, NotReady, ProducerFenced
from aegis_cluster.ids import TRANSACTIONS_TOPIC, LogId
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.transactions import AskOwner, Owner
from aegis_cluster.wire.protocol import Reply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment

    Query = tuple[str, int]
    """A user, and the producer that it has named."""

ASK_MS: Final = 1_000
KEPT_MAX: Final = 20_000


class ProducerOwners:
    """The owners of producer ids that one shard has learnt from the coordinators of
    transactions."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)
        self._names: dict[int, str] = {}
        self._asking: set[tuple[Query, LogId]] = set()
        self._unknown_in: dict[Query, set[LogId]] = {}
        """The logs without the producer, by user, because a user that names a producer before it
        exists must not lock out its owner."""
        env.registry.register(sizes={"producer_owners": lambda: len(self._names)})

    def of(self, user: str, producer: int) -> str:
        """Return a producer's transactional id. Raises `ProducerFenced` if it has none, and
        `NotReady` while the coordinators are asked."""
        if producer in self._names:
            return self._names[producer]
        query = (user, producer)
        topic = self._env.metadata.topics.get(TRANSACTIONS_TOPIC)
        if topic is None:
            raise NotReady("This node does not know of any transactions yet.")
        unknown_in = self._unknown_in.get(query, ())
        left = [info for info in topic.partitions if info.log_id not in unknown_in]
        if not left:
            del self._unknown_in[query]
            raise ProducerFenced(f"No transactional id has the producer {producer} now.")
        for partition in left:
            self._ask(query, partition.log_id, partition.partition)
        raise NotReady("This node is looking up the producer's transactional id; ask again.")

    def _ask(self, query: Query, log: LogId, number: int) -> None:
        key = self._leaders.of(log)
        if key is not None and (query, log) not in self._asking:
            self._asking.add((query, log))
            done = partial(self._answered, query, log)
            self._env.call(key, AskOwner(number, query[1]), done, wait_ms=ASK_MS)

    def _answered(self, query: Query, log: LogId, reply: Reply | AegisError) -> None:
        self._asking.discard((query, log))
        if not isinstance(reply, Reply):
            self._leaders.failed(log, reply)
            return
        for kept in (self._names, self._unknown_in):
            if len(kept) >= KEPT_MAX:
                kept.clear()
        with suppress(AegisError):  # it is asked again
            if name := read(Owner, reply.fields).transactional_id:
                self._names[query[1]] = name
                self._unknown_in.pop(query, None)
            elif query[1] not in self._names:
                self._unknown_in.setdefault(query, set()).add(log)
