"""Gets and keeps the producer id and epoch that the coordinator gives to a transactional id."""

from __future__ import annotations

import asyncio
import os
import socket
import uuid
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.waiting import locked_by_deadline
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.errors import (
    ProducerFenced,
    RequestTimeout,
)
from aegis_cluster.limits import TRANSACTIONAL_ID_EXPIRY_MS

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.publish.batches import ProducerOptions
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch

IDLE_S: Final = TRANSACTIONAL_ID_EXPIRY_MS / 2_000
"""A producer asks for its id again after this time, because the coordinator may forget it."""


class ProducerIdentity:
    """The producer id and epoch of a transactional id, from one transaction to the next."""

    def __init__(
        self,
        engine: Session,
        options: ProducerOptions,
        *,
        name: str,
        timeout_ms: int,
        request_timeout: float,
    ) -> None:
        self.session = engine
        self.options = options
        self.name = name
        self.request_timeout = request_timeout
        self.identity: ProducerIdAndEpoch | None = None
        """Producer id and epoch for the next transaction. None: ask the coordinator, which also
        ends an open transaction."""
        self.sticky: dict[str, int] = {}  # by topic, the partition for records without a key
        self.usual: set[TopicPartition] = set()
        """The partitions of both the last transactions. The next one probably needs them, too."""
        self._last_used: set[TopicPartition] = set()
        self._last: ProducerIdAndEpoch | None = None
        """The identity of the last transaction."""
        self._heard_at = 0.0
        """The time at which the coordinator has given the present identity."""
        self._timeout_ms = timeout_ms
        self._fenced: ProducerFenced | None = None
        self._asking = asyncio.Lock()
        self._token = uuid.uuid4().hex
        """Lets the coordinator recognise a repeated request for the next identity."""

    @property
    def cluster(self) -> ClusterClient:
        return self.session.cluster

    async def ready(self, deadline: float) -> None:
        """Become the owner of the transactional id. Raises `ProducerFenced` if another producer has
        taken it over since."""
        if self.identity is not None and self._fenced is None:
            return
        # One request at a time: the coordinator would think that a second one is from another
        # producer.
        late = RequestTimeout(f"The coordinator of {self.name!r} did not answer in time.")
        async with locked_by_deadline(self._asking, deadline, late):
            await self._take(deadline)

    async def _take(self, deadline: float) -> None:
        if self._fenced is not None:
            raise self._fenced
        if self.identity is not None:
            return
        try:
            self.identity = await transaction_calls.begin_producer(
                self.cluster,
                self.name,
                timeout_ms=self._timeout_ms,
                client=f"{socket.gethostname()}:{os.getpid()}"[:255],
                deadline=deadline,
                known=self._last,
                token=self._token,
            )
            self._token = uuid.uuid4().hex
            self._heard_at = self.cluster.now()
        except ProducerFenced as error:
            self._fenced = error
            raise

    def forget_if_idle(self) -> None:
        """Drop an identity that the coordinator may have forgotten, so that `ready` asks again."""
        if self.identity is not None and self.cluster.now() - self._heard_at > IDLE_S:
            self._last = self.identity
            self.identity = None

    def ended(self, identity: ProducerIdAndEpoch | None, last: ProducerIdAndEpoch | None) -> None:
        """Note the end of the open transaction.

        identity: that of the next one; None: not known.
        last: the identity of the ended one.
        """
        if identity != self.identity:
            self._heard_at = asyncio.get_running_loop().time()
        self.identity = identity
        self._last = last or self._last

    def committed(self, used: set[TopicPartition]) -> None:
        """Note the partitions of a committed transaction."""
        self.usual = used & self._last_used
        self._last_used = used

    def fenced(self, error: ProducerFenced) -> None:
        """Note that another producer owns the transactional id. This one must not take it back."""
        self._fenced = error
