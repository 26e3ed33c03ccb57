"""Kafka's fetch sessions (KIP-227), and what a connection without one has read last.

A session leaves the cache while its fetch is under way. So consumers that keep fetching cannot take
each other's place for long, and a second request cannot use a session at the same time.

The rule it protects: the cache is bounded. A consumer whose session is gone gets an error, and
names all its partitions again.
"""

from __future__ import annotations

import uuid
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.records.reading import ConsumerReads
from aegis_cluster.kafka.records.repeated_fetch import BY_ID_SINCE

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway
    from aegis_cluster.kafka.messages.records import FetchRequest
    from aegis_cluster.kafka.records.repeated_fetch import RepeatedFetch

NO_SESSION: Final = 0
FIRST_EPOCH: Final = 0
NO_EPOCH: Final = -1
"""Both epochs name all partitions. The first asks for a session, and the second wants none."""
IDLE_S: Final = 120.0
"""A session without a fetch is forgotten after this time."""
OWN_PARTITIONS: Final = 32
PARTITION_BYTES: Final = 256
"""A session itself counts as so many partitions, and so many bytes of a request count as one."""
_INT32_MAX: Final = 2**31 - 1


@dataclass(slots=True, eq=False)
class KafkaFetchSession:
    """A fetch session.

    key: its id, or a negative number for that of a connection.
    epoch: of its next request.
    """

    key: int
    user: str
    version: int
    reading: ConsumerReads
    epoch: int = 1
    name_bytes: int = 0
    """The size of its topics' names, if they are too long to exist."""
    repeated: RepeatedFetch | None = None  # the last request, to compare the next one with
    all_sent_at: float | None = None
    """When a response has had all partitions."""

    @property
    def size(self) -> int:
        other = self.name_bytes + (0 if self.repeated is None else self.repeated.size)
        return OWN_PARTITIONS + len(self.reading.cursors) + other // PARTITION_BYTES


class FetchSessionCache:
    """The sessions of a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._idle: OrderedDict[int, tuple[KafkaFetchSession, float]] = OrderedDict()
        """The oldest first, each with the end of its last fetch."""
        self._size = 0

    def of_connection(self, caller: Caller) -> KafkaFetchSession | None:
        """Take out what a connection has read last without a session of Kafka's."""
        session = self._take(-1 - caller.connection.number)
        if session is not None and session.version != caller.version:
            session.reading.close()
            return None
        return session

    def for_all(
        self, caller: Caller, request: FetchRequest, connection_session: KafkaFetchSession | None
    ) -> KafkaFetchSession:
        """Return the session for a request that names all its partitions, and end the one that it
        replaces.

        connection_session: from `of_connection`.
        """
        if request.session_id > NO_SESSION and self._find(caller, request.session_id) is not None:
            self._drop(request.session_id)
        key = -1 - caller.connection.number
        if request.session_epoch == FIRST_EPOCH:
            key = self._new_id()
        if connection_session is not None:
            connection_session.key = key
            connection_session.repeated = None
            return connection_session
        reading = ConsumerReads(self._gateway, caller.connection, request.isolation_level)
        return KafkaFetchSession(key, caller.user, caller.version, reading)

    def for_changes(self, caller: Caller, request: FetchRequest) -> KafkaFetchSession:
        """Take out the session whose next request this is. Raises `Refusal`."""
        session = self._find(caller, request.session_id) if request.session_id > 0 else None
        if session is None:
            raise Refusal(ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        if session.epoch != request.session_epoch:
            raise Refusal(ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        if (session.version >= BY_ID_SINCE) != (caller.version >= BY_ID_SINCE):
            raise Refusal(ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR)
        self._take(session.key)
        session.epoch = session.epoch % _INT32_MAX + 1
        return session

    def keep(self, session: KafkaFetchSession) -> int:
        """Put a session back after its fetch. Returns the id for the response."""
        if not session.reading.cursors or session.size > limits.KAFKA_FETCH_PARTITIONS_MAX:
            session.reading.close()
            return NO_SESSION
        now = self._gateway.cluster.now()
        self._drop(session.key)
        self._idle[session.key] = session, now
        self._size += session.size
        while True:
            oldest, since = next(iter(self._idle.values()))
            if self._size <= limits.KAFKA_FETCH_PARTITIONS_MAX and now - since < IDLE_S:
                return max(session.key, NO_SESSION)
            self._drop(oldest.key)

    def _find(self, caller: Caller, key: int) -> KafkaFetchSession | None:
        session, _ = self._idle.get(key, (None, 0.0))
        return session if session is not None and session.user == caller.user else None

    def _take(self, key: int) -> KafkaFetchSession | None:
        session, _ = self._idle.pop(key, (None, 0.0))
        if session is not None:
            self._size -= session.size
        return session

    def _drop(self, key: int) -> None:
        if (session := self._take(key)) is not None:
            session.reading.close()

    def _new_id(self) -> int:
        """A random one, so that a consumer does not meet another's after a restart."""
        while (key := uuid.uuid4().int & _INT32_MAX) == NO_SESSION or key in self._idle:
            pass
        return key
