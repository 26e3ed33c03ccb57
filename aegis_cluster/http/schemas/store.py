"""Keeps the registry in a compacted topic of the cluster, for the doors of all nodes.

The idea: each door applies the records of the topic to its own `Registry`. Before it answers, it
asks the partition's leader for the end of the log and reads up to there. So it knows every change
that any door has acknowledged before.

The rule it protects: two doors never decide on the same state. A change is a transaction, and all
doors use one transactional id, which has one owner at a time. A door first becomes the owner, then
reads to the end, decides, and commits. If another door takes over meanwhile, the commit is refused
and nothing has changed; the door then waits a moment and starts again.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.basics.waiting import held
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.client.publish.transaction import TransactionalProducer, TransactionOutcome
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.topics import TopicConfig, create_topic
from aegis_cluster.errors import (
    OutcomeUnknown,
    ProducerFenced,
    RequestTimeout,
    TopicNotFound,
    TransactionAborted,
)
from aegis_cluster.http.schemas.registry import Registry

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.schemas.decisions import Decision
    from aegis_cluster.ids import GroupId

T = TypeVar("T")

TOPIC: Final = "_schemas"
CONFIG: Final = TopicConfig(
    partitions=1, cleanup="compact", max_message_size="8MB", tombstone_retention="30d"
)
OWNER: Final = "schema-registry"
"""The transactional id of all doors."""
TRANSACTION_MS: Final = 5_000
"""The time after which the transaction of a door that has died is aborted."""
PAUSE_S: Final = 0.01
PAUSE_S_MAX: Final = 0.5


class SchemaStore:
    """The registry of one door. Belongs to one event loop."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._registry = Registry()
        self._log: GroupId | None = None
        """The log that the registry was read from. A topic that was deleted and created again has
        another one."""
        self._position = 0
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._owner: TransactionalProducer | None = None

    # ---- reading

    @property
    def known(self) -> Registry:
        """The registry as it was read last. Its ids are right for ever."""
        return self._registry

    async def current(self, deadline: float) -> Registry:
        """The registry with all changes that were acknowledged before this call. Raises
        `RequestTimeout`, `Unavailable`, `OutcomeUnknown`."""
        late = RequestTimeout("Other requests to the schema registry take too long.")
        async with held(self._reading, deadline, late):
            try:
                await self._read_to_end(deadline)
            except TopicNotFound:
                await self._create_topic(deadline)
                await self._read_to_end(deadline)
            return self._registry

    async def _create_topic(self, deadline: float) -> None:
        await create_topic(self._session, TOPIC, CONFIG, deadline, exist_ok=True)
        await self._session.cluster.refresh([TOPIC], deadline)  # another gateway may have made it

    async def _read_to_end(self, deadline: float) -> None:
        cluster = self._session.cluster
        end = (await list_offsets(cluster, TOPIC, deadline))[0]
        info = cluster.metadata.topic(TOPIC)
        log = info.partitions[0].group
        if log != self._log:
            self._registry, self._position, self._log = Registry(), end.log_start, log
        if self._position >= end.high_watermark:
            return
        fetcher = Fetcher(cluster, required=[TOPIC])
        try:
            fetcher.add(info, {0: self._position})
            while self._position < end.high_watermark:
                found = await fetcher.next_batches(deadline)
                if found is None:
                    raise RequestTimeout("The schemas could not be read in time.")
                place, batches = found
                for batch in batches:
                    for key, value in zip(batch.keys, batch.values, strict=True):
                        self._registry.apply(key, value)
                self._position = fetcher.positions[place]
        finally:
            await fetcher.close()

    # ---- writing

    async def change(self, decide: Callable[[Registry], Decision[T]], deadline: float) -> T:
        """Store what `decide` returns for the present registry, and return its answer. `decide` may
        be called several times. Raises its errors, and those of `current`."""
        late = RequestTimeout("Other changes of schemas take too long.")
        async with held(self._writing, deadline, late):
            pause_s = PAUSE_S
            while True:
                decided = decide(await self.current(deadline))
                if not decided.records:
                    return decided.answer
                try:
                    return await self._commit(decide, deadline)
                except (ProducerFenced, TransactionAborted) as error:
                    self._owner = None
                    if self._session.cluster.now() + pause_s >= deadline:
                        raise RequestTimeout(
                            f"Other nodes change schemas all the time: {error}"
                        ) from error
                await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
                pause_s = min(2 * pause_s, PAUSE_S_MAX)

    async def _commit(self, decide: Callable[[Registry], Decision[T]], deadline: float) -> T:
        if self._owner is None:
            options = ProducerConfig(acks="quorum").options(self._session.settings)
            self._owner = TransactionalProducer(
                self._session,
                options,
                name=OWNER,
                timeout_ms=TRANSACTION_MS,
                request_timeout=TRANSACTION_MS / 1000,
            )
        transaction = self._owner.transaction(())
        try:
            async with transaction:
                decided = decide(await self.current(deadline))
                for key, value in decided.records:
                    stored = None if value is None else value.encode()
                    await transaction.send(TOPIC, stored, key=key)
        except OutcomeUnknown:
            if await transaction.outcome() is not TransactionOutcome.COMMITTED:
                raise TransactionAborted("The change was not committed.") from None
        return decided.answer

    async def close(self) -> None:
        if self._owner is not None:
            await self._owner.close()
