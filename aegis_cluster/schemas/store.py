"""Keeps the schema registry in a topic, which the gateways (HTTP servers) of all nodes share.

The idea: each gateway applies the records of the topic to its own `Registry`. Before it answers, it
asks the partition's leader for the end of the log and reads up to there. So it knows every change
that any gateway has acknowledged before.

The rule it protects: two gateways never decide on the same state. A change is a transaction, and
all gateways use one transactional id, which has one owner at a time. A gateway first becomes the
owner, then reads to the end, decides, and commits. If another gateway takes over meanwhile, the
commit is refused and nothing has changed. The gateway then lets the other one finish before it
starts again; so of the gateways that want to write, the last one that takes over succeeds.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.client.publish.transaction import TransactionalProducer, TransactionOutcome
from aegis_cluster.client.read.follower import TopicFollower
from aegis_cluster.client.topics import TopicConfig, create_topic
from aegis_cluster.errors import (
    OutcomeUnknown,
    ProducerFenced,
    RequestTimeout,
    TopicNotFound,
    TransactionAborted,
)
from aegis_cluster.ids import SCHEMAS_TOPIC
from aegis_cluster.schemas.registry import Registry
from aegis_cluster.security.acl.sets import REGISTRY_ID

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.schemas.decisions import RegistryDecision
    from aegis_cluster.wire.records import Record

T = TypeVar("T")

log = logging.getLogger(__name__)

CONFIG: Final = TopicConfig(
    partitions=1, cleanup="compact", max_message_size="8MB", tombstone_retention="30d"
)
OWNER: Final = REGISTRY_ID
"""The transactional id of all gateways."""
TRANSACTION_MS: Final = 5_000
"""The time after which the transaction of a gateway that has died is aborted."""
WAIT_FACTOR: Final = 4
"""A gateway waits for another one this many times as long as its own attempt took. The other one
may have died, or have found that there is nothing to change."""
PAUSE_SHARE: Final = 0.025
"""The part of its wait so far for which a gateway then pauses, so that the oldest wins."""
LOOK_S: Final = 0.01
IGNORED_LOGGED_MAX: Final = 1_000


class SchemaStore(TopicFollower):
    """The registry of one gateway. Belongs to one event loop."""

    def __init__(self, session: Session) -> None:
        super().__init__(SCHEMAS_TOPIC)
        self._session = session
        self._registry = Registry()
        self._records = self._ignored = 0
        """The numbers of records that were read, and of those that were ignored."""
        self._seen_as_owner = 0
        """The number of records when this gateway last knew that it was the owner."""
        self._refusals: dict[tuple[bytes | None, bytes | None], str | None] = {}
        """The records of this gateway's present change; for each, why it was ignored."""
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._owner: TransactionalProducer | None = None

    # ---- reading

    @property
    def known(self) -> Registry:
        """The registry as it was read last. Its ids never get another meaning."""
        return self._registry

    async def current(self, deadline: float) -> Registry:
        """The registry with all changes that were acknowledged before this call. Raises
        `RequestTimeout`, `Unavailable`, `OutcomeUnknown`."""
        late = RequestTimeout("Other requests to the schema registry take too long.")
        async with self._session.cluster.delays.held(self._reading, deadline, late):
            try:
                await self._read_to_end(deadline)
            except TopicNotFound:
                await self._create_topic(deadline)
                await self._read_to_end(deadline)
            return self._registry

    async def _create_topic(self, deadline: float) -> None:
        await create_topic(self._session, SCHEMAS_TOPIC, CONFIG, deadline, exist_ok=True)
        await self._session.cluster.refresh([SCHEMAS_TOPIC], deadline)  # another may have made it

    async def _read_to_end(self, deadline: float) -> None:
        # Apply all new records, and wait for open transactions.
        await self.catch_up(self._session.cluster, deadline, waits=True)
        # Release 0.2 lets retention delete records. Each of them may have had a new id.
        self._registry.forget_up_to(self.removed)

    def reset(self) -> None:
        """Keep only the last id: release 0.2 lets users delete the topic."""
        given = self._registry.last_id
        self._registry = Registry()
        self._registry.forget_up_to(given)

    def apply(self, partition: int, record: Record) -> None:
        self._records += 1
        if partition:  # release 0.2 writes to further partitions, but has never read them
            self._registry.pass_over(record.value)
        elif why := self._registry.apply(record.key, record.value):
            self._note_ignored(record.key, record.value, why)

    def _note_ignored(self, key: bytes | None, value: bytes | None, why: str) -> None:
        self._ignored += 1
        if self._ignored <= IGNORED_LOGGED_MAX:
            log.warning("The record %.300r of %s is ignored. %.500s", key, SCHEMAS_TOPIC, why)
        if (key, value) in self._refusals:
            self._refusals[key, value] = why

    # ---- writing

    async def change(self, decide: Callable[[Registry], RegistryDecision[T]], deadline: float) -> T:
        """Store what `decide` returns for the present registry, and return its answer. `decide` may
        be called several times. Raises its errors, and those of `current`."""
        late = RequestTimeout("Other changes of schemas take too long.")
        now = self._session.cluster.now
        delays = self._session.cluster.delays
        until = delays.moving(deadline)
        async with delays.held(self._writing, deadline, late):
            since = now()
            while True:
                decided = decide(await self.current(until()))
                if not decided.records:
                    return decided.answer
                began = now()
                try:
                    return await self._commit(decide, until)
                except (ProducerFenced, TransactionAborted) as error:
                    self._owner = None
                    if now() >= until():
                        raise RequestTimeout(
                            f"The change was not stored in time: {error}"
                        ) from error
                await self._give_way(max(now() - began, LOOK_S), until())
                await asyncio.sleep(PAUSE_SHARE * (now() - since))

    async def _give_way(self, attempt_s: float, deadline: float) -> None:
        """Wait until the gateway that has taken over has stored its change."""
        now = self._session.cluster.now
        # By chance, so that gateways that were refused together do not take over together again.
        longest_wait = Backoff(2 * WAIT_FACTOR * attempt_s, math.inf, jitter=1 / 2)
        polls = RetryDelays(
            Backoff(1.5 * attempt_s / WAIT_FACTOR, math.inf, factor=1, jitter=2 / 3)
        )
        until = min(deadline, now() + longest_wait.pause_s(0))
        while self._records == self._seen_as_owner and now() < until:
            await polls.wait()
            await self.current(deadline)

    async def _commit(
        self, decide: Callable[[Registry], RegistryDecision[T]], until: Callable[[], float]
    ) -> T:
        if self._owner is None or self._records != self._seen_as_owner:
            options = ProducerConfig(acks="quorum").options(self._session.settings)
            self._owner = TransactionalProducer(
                self._session,
                options,
                name=OWNER,
                timeout_ms=TRANSACTION_MS,
                request_timeout=TRANSACTION_MS / 1000,
            )
        self._seen_as_owner = self._records
        transaction = self._owner.transaction(())
        try:
            async with transaction:
                # Only now is this gateway the owner, so the decision before may be outdated.
                decided = decide(await self.current(until()))
                self._seen_as_owner = self._records
                keys = [record.key.encode() for record in decided.records]
                values = [row.value.encode() if row.value else None for row in decided.records]
                self._refusals = dict.fromkeys(zip(keys, values, strict=True))
                if keys:
                    await transaction.send_many(SCHEMAS_TOPIC, values, keys, partition=0)
        except OutcomeUnknown:
            if await transaction.outcome() is not TransactionOutcome.COMMITTED:
                raise TransactionAborted("The change was not committed.") from None
        await self.current(until())
        self._seen_as_owner += len(keys)
        if why := next(filter(None, self._refusals.values()), None):
            raise TransactionAborted(f"Somebody else has written to {SCHEMAS_TOPIC}. {why}")
        return decided.answer

    async def close(self) -> None:
        if self._owner is not None:
            await self._owner.close()
