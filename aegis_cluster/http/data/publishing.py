"""Publishes the messages of a request, once however often it is repeated, and at whichever gateway.

The idea: the name of a client's producer becomes a producer id, and the number of its request the
epoch. Each request is then the first batch of its epoch in every partition, so the leaders know a
repeat, and no gateway has to remember anything.

The rule it protects: a request is only called refused if none of its messages is stored.

`call.turns.wait()` lets other requests run, and `request_access` gives a request's user.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.leaders import ask_leader, same_topic
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.message_json import read_message, row_of
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.read.scan import records_at
from aegis_cluster.client.resending import Partitions, apply_edits, has_views
from aegis_cluster.errors import (
    AegisError,
    Misuse,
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
from aegis_cluster.wire.partitioner import partition_for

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
        await call.turns.wait()
        with self._own_stamp() as gateway_stamp:
            stamp = given or gateway_stamp
            time_ms = now_ms()
            rows = [_row(info, message, time_ms) for message in messages]
            slots, batches = _batches(info, messages, rows, stamp)
            cluster = call.engine.cluster
            deadline = cluster.deadline_in(WRITE_S)

            async def outcome_in(number: int) -> int | AegisError:
                try:
                    done = await _produce(cluster, info, number, batches[number], deadline)
                    if done.is_repeat is True and call.key("Producer-Id"):
                        sent = [(messages[slot], rows[slot]) for slot in slots[number]]
                        await _check_repeat(call, info, number, done.offset, sent)
                except AegisError as error:
                    return error
                return done.offset

            outcomes = await map_concurrently(outcome_in, batches)
        receipts: list[Receipt | None] = [None] * len(messages)
        failures = []
        for partition, outcome in zip(batches, outcomes, strict=True):
            if isinstance(outcome, AegisError):
                failures.append(problem_of(outcome, is_write=True))
                continue
            for count, slot in enumerate(slots[partition]):
                receipts[slot] = Receipt(partition, outcome + count)
        if not failures:
            return [receipt for receipt in receipts if receipt is not None]
        problem = max(failures, key=lambda failure: failure.error_code == UNKNOWN)
        if len(failures) < len(batches):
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


def _batches(
    info: TopicInfo, messages: list[NewMessage], rows: list[Row], stamp: RequestSequence
) -> tuple[dict[int, list[int]], dict[int, bytes]]:
    """By partition, the positions of its messages in the request, and their batch."""
    count = len(info.partitions)
    producer_id = stamp.producer_id
    slots: defaultdict[int, list[int]] = defaultdict(list)
    for slot, (message, (_, key, _, _)) in enumerate(zip(messages, rows, strict=True)):
        partition = message.partition
        if partition is None:  # the same one in every repeat
            partition = (producer_id + stamp.number) if key is None else partition_for(key, count)
            partition %= count
        elif partition >= count:
            raise Misuse(f"{info.name} has the partitions 0 to {count - 1}, not {partition}.")
        slots[partition].append(slot)
    return slots, {
        partition: encode_batch(
            [rows[slot] for slot in its_slots],
            producer_id=producer_id,
            producer_epoch=stamp.number % EPOCHS,
            base_sequence=0,
            compression=info.settings.compression,
        )
        for partition, its_slots in slots.items()
    }


def _row(info: TopicInfo, message: NewMessage, time_ms: int) -> Row:
    row = row_of(message, time_ms)
    check_message(info, row_bytes(row), has_key=message.key is not None)
    return row


async def _produce(
    cluster: ClusterClient, info: TopicInfo, partition: int, batch: bytes, deadline: float
) -> Produced:
    find = same_topic(cluster, info, deadline)

    async def ask(leader: ShardAddress, log: LogId, until: float) -> Produced:
        request = Produce([Batch(log, info.name, partition)])
        reply = await cluster.ask(leader.endpoint, request, until, parts=[batch])
        return read_result(Produced, reply.results[0])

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
