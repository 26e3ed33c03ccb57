"""Publishes the messages of a request, once however often it is repeated, and at whichever gateway.

The idea: the name of a client's producer becomes a producer id, and the number of its request the
epoch. Each request is then the first batch of its epoch in every partition, so the leaders know a
repeat, and no gateway has to remember anything.

The rule it protects: a request is only called refused if none of its messages is stored.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.backoff import RetryDelays
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.leaders import ask_leader, same_topic
from aegis_cluster.client.connection.retries import RETRY_BACKOFF
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.message_json import read_message, row_of
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.read.scan import records_at
from aegis_cluster.client.resending import Partitions, apply_edits, has_views
from aegis_cluster.errors import (
    AegisError,
    Misuse,
    NotReady,
    OutcomeUnknown,
    OutOfOrderSequence,
    ProducerFenced,
)
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data.calls import UNKNOWN, answer, bad_item, converted, problem_of
from aegis_cluster.http.data.decoding import UsersPayloads
from aegis_cluster.http.data.shapes import (
    NewMessages,
    Problem,
    Published,
    Receipt,
)
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.kafka_configs import stamps_append_time
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Batch, Produce, Produced

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.client.message_json import NewMessage
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

EPOCHS: Final = 2**14
FIRST_ID: Final = 2**62
"""The cluster gives ids from 1 on, and never reaches these."""
TRY_S: Final = 3.0
WRITE_S: Final = 20.0
_OTHER_BODY: Final = (
    "This `Producer-Id` has used this `Producer-Seq` for other messages. Give each new request a"
    " higher `Producer-Seq`."
)


class RequestSequence(NamedTuple):
    """The unique id (stamp) of a request: the name of its producer, and its number there."""

    name: str
    number: int

    @property
    def producer_id(self) -> int:
        digest = hashlib.sha256(f"{self.number // EPOCHS} {self.name}".encode()).digest()
        return FIRST_ID + int.from_bytes(digest) % FIRST_ID


class HttpPublisher:
    """The publishing of one gateway."""

    def __init__(self) -> None:
        self._free: list[RequestSequence] = []
        """The gateway's own producers, for requests that name none. Each has one at a time."""

    async def publish(self, call: HttpCall) -> Response:
        items = await call.parse_body(NewMessages, or_any=True)
        outcome = await self.store(call, await messages_of(call, items))
        if isinstance(outcome, Problem):
            return answer(outcome, outcome.error_code)
        return answer(Published(outcome))

    async def store(self, call: HttpCall, messages: list[NewMessage]) -> list[Receipt] | Problem:
        """Publish to the topic of the path. Raises only before anything is sent."""
        given = await _given_stamp(call)
        info = await call.topic()
        if any(new.key is not None and new.partition is None for new in messages):
            cluster = call.engine.cluster
            info = await with_partitioner(cluster, info, cluster.deadline_in(WRITE_S))
        await call.turns.wait()
        with self._own_stamp() as gateway_stamp:
            publication = _Publication(call, info, messages, given or gateway_stamp)
            await publication.run(may_be_repeat=given is not None)
        receipts = publication.receipts
        failures = [problem_of(error, is_write=True) for error in publication.errors]
        if not failures:
            return [receipt for receipt in receipts if receipt is not None]
        problem = max(failures, key=lambda failure: failure.error_code == UNKNOWN)
        if any(receipt is not None for receipt in receipts):
            problem.error_code = UNKNOWN
            problem.error = "PartlyPublished"
            problem.receipts = receipts
        return problem

    @contextmanager
    def _own_stamp(self) -> Iterator[RequestSequence]:
        stamp = self._free.pop() if self._free else RequestSequence(secrets.token_hex(), 0)
        try:
            yield stamp
        finally:
            self._free.append(stamp._replace(number=stamp.number + 1))


async def messages_of(call: HttpCall, items: list[Any]) -> list[NewMessage]:
    """Decode the messages of a request. Raises `Refusal`."""
    messages = converted(items, read_message)
    if any(new.topic or new.offset is not None or has_views(new) for new in messages):
        await _prepare(call, messages)
    return messages


async def _prepare(call: HttpCall, messages: list[NewMessage]) -> None:
    """Prepare messages that were read from a topic and are sent again: encode edits of their
    decoded forms (views), and choose their partitions. Raises `Refusal`.
    """
    codec = UsersPayloads(call)
    partitions = Partitions(await call.topic(), call.topic)
    for index, new in enumerate(messages):
        key = new.key
        try:
            if new.offset is None and new.partition is None:
                if new.topic not in (None, call.topic_name):
                    raise ValueError(f"names the topic {new.topic!r:.80}, and the path another")
            elif new.topic is None and new.partition is None:
                raise ValueError("has an offset, which only its partition can choose")
            if has_views(new):
                await call.turns.wait()
                if doubts := await apply_edits(new, call.topic_name, codec):
                    raise ValueError(f"{doubts[0].partition(',')[0]}; correct or delete decoded")
        except ValueError as error:
            raise bad_item(index, error) from None
        new.partition = await partitions.of(new) if new.key is key else None


async def _given_stamp(call: HttpCall) -> RequestSequence | None:
    key, name, number = call.producer()
    user = request_access(call.request).caller.user
    if key:  # with the body, so that other messages under the same key are not taken for a repeat
        return RequestSequence(
            repr((user, key, hashlib.sha256(await call.canonical_body()).digest())), 0
        )
    return RequestSequence(repr((user, name)), number) if name else None


class _Publication:
    """The messages of one request on their way into a topic.

    If the topic has grown, a repeat may be stored by an earlier number of partitions. So each of
    these is tried in turn, and a leader that lacks its batch refuses it.
    """

    def __init__(
        self, call: HttpCall, info: TopicInfo, messages: list[NewMessage], stamp: RequestSequence
    ) -> None:
        self.receipts: list[Receipt | None] = [None] * len(messages)
        self.errors: list[AegisError] = []
        self._call = call
        self._info = info
        self._messages = messages
        self._stamp = stamp
        time_ms = now_ms()
        self._rows = [_row(info, message, time_ms) for message in messages]
        self._deadline = call.engine.cluster.deadline_in(WRITE_S)
        count = len(info.partitions)
        for message in messages:
            if message.partition is not None and message.partition >= count:
                raise Misuse(
                    f"{info.name} has the partitions 0 to {count - 1}, not {message.partition}."
                )

    async def run(self, *, may_be_repeat: bool) -> None:
        slots = list(range(len(self._rows)))
        count = 0 if may_be_repeat else len(self._info.partitions) - 1
        while slots:
            try:
                count = await self._count_after(count)
            except AegisError as error:
                self.errors.append(error)
                return
            slots = await self._store(slots, count)

    async def _count_after(self, tried: int) -> int:
        cluster = self._call.engine.cluster
        pauses = RetryDelays(RETRY_BACKOFF, self._deadline)
        while len(self._info.partitions) <= tried:
            await cluster.catch_up([self._info.name], self._deadline)
            self._info = await same_topic(cluster, self._info, self._deadline)()
            if len(self._info.partitions) > tried:
                break
            if cluster.now() >= self._deadline:
                raise NotReady(f"The new partitions of {self._info.name} are not known here yet.")
            await pauses.wait()
        return next(count for count in self._info.partition_counts if count > tried)

    async def _store(self, slots: list[int], count: int) -> list[int]:
        """Store messages as among this number of partitions. Returns those that need more."""
        stamp = self._stamp
        if (
            count != self._info.partition_counts[0]
        ):  # a partition may have a part of the request already
            stamp = stamp._replace(name=f"{count} {stamp.name}")
        by_partition: defaultdict[int, list[int]] = defaultdict(list)
        keyless = (stamp.producer_id + stamp.number) % count  # the same one in every repeat
        for slot in slots:
            partition, key = self._messages[slot].partition, self._rows[slot][1]
            if partition is None:
                partition = keyless if key is None else self._info.partition_for(key, count)
            by_partition[partition].append(slot)

        async def is_settled(partition: int) -> bool:
            return partition < count and await self._append(
                stamp, partition, by_partition[partition], count
            )

        settled = await map_concurrently(is_settled, by_partition)
        rest = (
            its for its, is_done in zip(by_partition.values(), settled, strict=True) if not is_done
        )
        return sorted(chain.from_iterable(rest))

    async def _append(
        self, stamp: RequestSequence, partition: int, slots: list[int], count: int
    ) -> bool:
        """Store one batch, or note its error. Returns False if the topic has more partitions."""
        call = self._call
        batch = encode_batch(
            [self._rows[slot] for slot in slots],
            producer_id=stamp.producer_id,
            producer_epoch=stamp.number % EPOCHS,
            base_sequence=0,
            compression=self._info.settings.compression,
        )
        try:
            done = await _produce(
                call.engine.cluster, self._info, partition, count, batch, self._deadline
            )
            if done is None:
                return False
            if done.is_repeat is True and call.key("Producer-Id"):
                sent = [(self._messages[slot], self._rows[slot]) for slot in slots]
                await _check_repeat(call, self._info, partition, done.offset, sent)
        except AegisError as error:
            self.errors.append(error)
        else:
            for offset, slot in enumerate(slots, done.offset):
                self.receipts[slot] = Receipt(partition, offset)
        return True


def _row(info: TopicInfo, message: NewMessage, time_ms: int) -> Row:
    row = row_of(message, time_ms)
    check_message(info, row_bytes(row), has_key=message.key is not None)
    return row


async def _produce(
    cluster: ClusterClient,
    info: TopicInfo,
    partition: int,
    hashed_by: int,
    batch: bytes,
    deadline: float,
) -> Produced | None:
    """Append a batch. Returns None if it is not stored, because the topic has grown."""
    find = same_topic(cluster, info, deadline)

    async def ask(leader: ShardAddress, log: LogId, until: float) -> Produced | None:
        request = Produce([Batch(log, info.name, partition, hashed_by)])
        reply = await cluster.ask(leader.endpoint, request, until, parts=[batch])
        try:
            return read_result(Produced, reply.results[0])
        except NotReady as error:
            if "partitions" in error.details:
                return None
            raise

    try:
        return await ask_leader(
            cluster, find, partition, ask, deadline, try_s=TRY_S, knows_repeats=False
        )
    except ProducerFenced:
        raise ProducerFenced(
            "This `Producer-Id` has sent a higher `Producer-Seq` before. A producer sends one"
            " request at a time, and takes a new id when it begins to count again."
        ) from None
    except OutOfOrderSequence:
        raise OutOfOrderSequence(_OTHER_BODY) from None


async def _check_repeat(
    call: HttpCall, info: TopicInfo, partition: int, first: int, sent: list[tuple[NewMessage, Row]]
) -> None:
    """A leader knows a repeat by its numbers alone, so compare it with what is still stored. The
    gateway reads that, because a writer need not have the permission to."""
    cluster = call.own_cluster
    positions = [(partition, first + index) for index in range(len(sent))]
    deadline = call.engine.deadline(None)
    try:
        await cluster.catch_up([info.name], deadline)
        stored = await records_at(cluster, info, positions, lambda: deadline)
    except AegisError as error:
        raise OutcomeUnknown(
            f"The first request with this number cannot be read: {error}"
        ) from error
    for (_, offset), record in stored.items():
        message, (time_ms, key, value, headers) = sent[offset - first]
        has_own_time = message.timestamp is not None and not stamps_append_time(info.settings)
        is_same = (key, value, list(headers)) == (record.key, record.value, list(record.headers))
        if not is_same or (has_own_time and time_ms != record.timestamp_ms):
            raise OutOfOrderSequence(_OTHER_BODY)
