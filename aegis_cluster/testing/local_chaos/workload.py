"""A producer and a consumer group on a scratch topic, and the checks of what they saw."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.topic_roles import CHAOS_PREFIX, is_chaos_topic
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.message import EPOCH
from aegis_cluster.errors import AegisError, GroupNotEmpty, GroupNotFound, OutcomeUnknown
from aegis_cluster.testing.load.clients import keys_for
from aegis_cluster.testing.verdicts.checkers import check_history
from aegis_cluster.testing.verdicts.history import History, Outcome, Read, Write

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine

MEMBERS: Final = 2
INTERVAL_S: Final = 0.02
RECORDS_MAX: Final = 200_000
"""A long run writes more slowly, because its history is in memory."""
POLL_S: Final = 0.2


class RecordCounts(NamedTuple):
    """The numbers of records, by outcome.

    unacknowledged: their writes failed or timed out, so they may be stored or not.
    redelivered: the group got them more than once, which at-least-once delivery allows.
    """

    acknowledged: int
    unacknowledged: int
    lost: int
    duplicated: int
    redelivered: int


class ScratchWorkload:
    """Writes numbered records to each partition, one at a time, and reads them in a group.

    seconds: the planned length of the run.
    """

    def __init__(self, engine: StreamingEngine, partitions: int, seconds: float) -> None:
        self.name = CHAOS_PREFIX + secrets.token_hex(6)
        """The name of the topic and of the group."""
        self.problems: list[str] = []
        self._engine = engine
        self._keys = keys_for(partitions)
        self._interval_s = max(INTERVAL_S, seconds * partitions / RECORDS_MAX)
        self._history = History()
        self._writes: dict[bytes, Write] = {}
        self._delivered: set[tuple[int, int, bytes]] = set()
        self._redelivered = 0
        self._newest_read_us = [0] * partitions
        """For each partition, when the newest record that the group has read was sent."""
        self._write_pause_us = 0
        self._read_pause_us = 0
        self._writers = Tasks(self._note_failure)
        self._members = Tasks(self._note_failure)
        self._is_writing = True
        self._is_reading = True

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Create the topic, and write and read during a block."""
        await self._engine.create_topic(self.name, partitions=len(self._keys))
        try:
            for partition in range(len(self._keys)):
                self._writers.start(self._write(partition))
            for _ in range(MEMBERS):
                self._members.start(self._read())
            yield
        finally:
            await self._writers.close()
            await self._members.close()

    def stalled_partitions(self, since_us: int) -> list[int]:
        """Return the partitions in which no record has been sent and read since this time."""
        return [number for number, sent_us in enumerate(self._newest_read_us) if sent_us < since_us]

    def take_pauses(self) -> tuple[float, float]:
        """Return the longest waits in seconds since the last call: from sending a record to its
        acknowledgement, and to its delivery."""
        pauses = self._write_pause_us / 1e6, self._read_pause_us / 1e6
        self._write_pause_us = 0
        self._read_pause_us = 0
        return pauses

    async def check(self, timeout: float) -> RecordCounts:
        """Stop the clients, read the topic again, and add all violations to `problems`.

        Raises an `AegisError` if the topic cannot be read.
        """
        self._is_writing = False
        await self._writers.wait(timeout)
        final: dict[int, list[tuple[int, bytes]]] = {n: [] for n in range(len(self._keys))}
        for message in await self._engine.history_after(self.name, EPOCH):
            final[message.partition].append((message.offset, message.payload))
        self._history.final = {number: sorted(records) for number, records in final.items()}
        await self._check_group(timeout)
        self.problems += check_history(self._history)
        stored = [value for records in final.values() for _, value in records]
        acknowledged = {
            value for value, write in self._writes.items() if write.outcome is Outcome.OK
        }
        return RecordCounts(
            acknowledged=len(acknowledged),
            unacknowledged=len(self._writes) - len(acknowledged),
            lost=len(acknowledged.difference(stored)),
            duplicated=len(stored) - len(set(stored)),
            redelivered=self._redelivered,
        )

    async def _check_group(self, timeout: float) -> None:
        """Check that the group reads every stored record, and commits that."""
        final = self._history.final
        last = {(number, *records[-1]) for number, records in final.items() if records}
        deadline = time.monotonic() + timeout
        while self._members and not last <= self._delivered and time.monotonic() < deadline:
            await self._members.wait(POLL_S)
        self._is_reading = False
        await self._members.wait(timeout)
        positions = await self._engine.group(self.name).positions()
        committed = {partition.partition: offset for partition, offset in positions.items()}
        for number, offset, value in sorted(last):
            if (number, offset, value) not in self._delivered:
                self.problems.append(f"the group has not read partition {number} to its end")
            elif committed.get(number) != offset + 1:
                self.problems.append(
                    f"the group has read partition {number} up to offset {offset + 1}, but its"
                    f" committed offset is {committed.get(number)}"
                )

    async def _write(self, partition: int) -> None:
        while self._is_writing:
            value = b"record-%d" % len(self._writes)
            write = Write(0, partition, (value,), now_us())
            self._writes[value] = write
            self._history.writes.append(write)
            try:
                receipt = await self._engine.publish(self.name, value, key=self._keys[partition])
            except AegisError as error:
                is_unknown = isinstance(error, OutcomeUnknown)
                write.outcome = Outcome.UNKNOWN if is_unknown else Outcome.REFUSED
                write.reason = str(error)
                if not is_transient(error):
                    raise
            else:
                write.outcome = Outcome.OK
                write.base_offset = receipt.offset
            write.ended_us = now_us()
            self._write_pause_us = max(self._write_pause_us, write.ended_us - write.invoked_us)
            await asyncio.sleep(self._interval_s)

    async def _read(self) -> None:
        async with self._engine.subscribe(self.name, group=self.name, start="earliest") as member:
            while self._is_reading:
                for message in await member.poll(timeout=POLL_S):
                    self._note_delivery(message)

    def _note_delivery(self, message: ReceivedMessage) -> None:
        record = (message.partition, message.offset, message.payload)
        if record in self._delivered:
            self._redelivered += 1
            return
        self._delivered.add(record)
        read = Read(0, *record, now_us())  # the members count as one reader
        self._history.reads.append(read)
        if (write := self._writes.get(read.value)) is not None:
            self._newest_read_us[read.partition] = write.invoked_us
            self._read_pause_us = max(self._read_pause_us, read.at_us - write.invoked_us)

    def _note_failure(self, error: BaseException) -> None:
        self.problems.append(f"a client has failed with {type(error).__name__}: {error}")


async def remove_scratch_topics(engine: StreamingEngine) -> None:
    """Delete the topics and groups of all runs, also of failed and killed ones."""
    for name in filter(is_chaos_topic, await engine.list_topics()):
        # A killed run may still have members. The topic then stays, for the next call to find.
        with suppress(GroupNotEmpty):
            with suppress(GroupNotFound):
                await engine.group(name).delete()
            await engine.delete_topic(name)


def now_us() -> int:
    return time.monotonic_ns() // 1000
