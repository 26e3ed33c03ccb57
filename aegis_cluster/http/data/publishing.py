"""Publishes the messages of a request, once however often it is repeated, and at whichever door.

The idea: the name of a client's producer becomes a producer id, and the number of its request the
epoch. Each request is then the first batch of its epoch in every partition, so the leaders know a
repeat, and no door has to remember anything.

The rule it protects: a request is only called refused if none of its messages is stored.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import defaultdict
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.tasks import together
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.message_json import unwrapped, with_all
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.errors import AegisError, Misuse, ProducerFenced
from aegis_cluster.http.access import visit_of
from aegis_cluster.http.data.calls import UNKNOWN, answer, problem_of, whole
from aegis_cluster.http.data.shapes import (
    NewMessages,
    Problem,
    Published,
    Receipt,
    from_shape,
    looks_binary,
)
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Batch, Produce, Produced
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from collections.abc import Iterator

    from starlette.responses import Response

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.http.data.calls import Call
    from aegis_cluster.http.data.shapes import NewMessage
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

EPOCHS: Final = 2**14
FIRST_ID: Final = 2**62
"""The cluster gives ids from 1 on, and never reaches these."""
TRY_S: Final = 3.0
WRITE_S: Final = 20.0


class Stamp(NamedTuple):
    """What tells a request from all others: the name of its producer, and its number there."""

    name: str
    number: int

    @property
    def producer_id(self) -> int:
        digest = hashlib.sha256(f"{self.number // EPOCHS} {self.name}".encode()).digest()
        return FIRST_ID + int.from_bytes(digest) % FIRST_ID


class Publishing:
    """The publishing of one door."""

    def __init__(self) -> None:
        self._free: list[Stamp] = []
        """The door's own producers, for requests that name none. Each has one at a time."""

    async def publish(self, call: Call) -> Response:
        outcome = await self.store(call, await call.written(NewMessages))
        if isinstance(outcome, Problem):
            return answer(outcome, outcome.error_code)
        return answer(Published(outcome))

    async def store(self, call: Call, messages: list[NewMessage]) -> list[Receipt] | Problem:
        """Publish to the topic of the path. Raises only before anything is sent."""
        given = await _given_stamp(call)
        info = await call.topic()
        await call.turns.wait()
        with self._own_stamp() as own:
            stamp = given or own
            slots, batches = _batches(info, messages, stamp)
            cluster = call.engine.cluster
            deadline = cluster.deadline_in(WRITE_S)
            outcomes = await together(
                lambda number: _outcome(cluster, info, number, batches[number], deadline), batches
            )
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
            problem.error_code, problem.error, problem.receipts = (
                UNKNOWN,
                "PartlyPublished",
                receipts,
            )
        return problem

    @contextmanager
    def _own_stamp(self) -> Iterator[Stamp]:
        stamp = self._free.pop() if self._free else Stamp(secrets.token_hex(), 0)
        try:
            yield stamp
        finally:
            self._free.append(stamp._replace(number=stamp.number + 1))


async def _given_stamp(call: Call) -> Stamp | None:
    key, name, number = map(call.key, ("Idempotency-Key", "Producer-Id", "Producer-Seq"))
    user = visit_of(call.request).caller.user
    if bool(name) != bool(number) or (key and name):
        raise Misuse("Give `Idempotency-Key`, or else both `Producer-Id` and `Producer-Seq`.")
    if key:  # with the body, so that other messages under the same key are not taken for a repeat
        return Stamp(repr((user, key, hashlib.sha256(await call.request.body()).digest())), 0)
    return Stamp(repr((user, name)), whole(number, "Producer-Seq")) if name else None


def _batches(
    info: TopicInfo, messages: list[NewMessage], stamp: Stamp
) -> tuple[dict[int, list[int]], dict[int, bytes]]:
    """By partition, the positions of its messages in the request, and their batch."""
    count, time_ms, producer_id = len(info.partitions), now_ms(), stamp.producer_id
    rows = [_row(info, message, time_ms) for message in messages]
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
    payload = message.payload
    if looks_binary(payload) and not message.payload_as:
        try:
            payload = unwrapped(payload)
        except ValueError:
            raise Misuse('A payload is {"base64": …}, but that is not base64.') from None
    key = None if message.key is None else from_shape(message.key)
    headers = {name: from_shape(content) for name, content in message.headers.items()}
    pairs = [(name, None if c is None else from_shape(c)) for name, c in message.all_headers]
    headers = headers or {name: content or "" for name, content in pairs}
    row = to_row(payload, time_ms, key, with_all(headers, pairs), message.timestamp)
    check_message(info, row_bytes(row), has_key=key is not None)
    return row


async def _outcome(
    cluster: ClusterClient, info: TopicInfo, partition: int, batch: bytes, deadline: float
) -> int | AegisError:
    """The offset of a batch, or why it has none."""

    async def find() -> TopicInfo:
        topic = await cluster.topic(info.name, deadline)
        if topic.partitions[0].log_id != info.partitions[0].log_id:
            raise cluster.topic_gone(info.name)
        return topic

    async def ask(leader: ShardAddress, log: LogId, until: float) -> int:
        request = Produce([Batch(log, info.name, partition)])
        reply = await cluster.ask(leader.endpoint, request, until, parts=[batch])
        return read_result(Produced, reply.results[0]).offset

    try:
        return await ask_leader(
            cluster, find, partition, ask, deadline, try_s=TRY_S, knows_repeats=False
        )
    except ProducerFenced:
        return ProducerFenced(
            "This `Producer-Id` has sent a higher `Producer-Seq` before. A producer sends one"
            " request at a time, and takes a new id when it begins to count again."
        )
    except AegisError as error:
        return error
