"""Publishing many messages in one call, with an exact report of those that fail.

Inputs are processed in chunks. A chunk of plain payloads of one type is encoded as columns, in one
pass. Any other chunk is encoded message by message, which also finds the one that is refused. Every
input keeps its number, so that an error can name it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.client import tracing
from aegis_cluster.client.fixed_messages import in_step
from aegis_cluster.client.message import BatchReceipt, Message, Receipt, now_ms, to_row
from aegis_cluster.client.publish.columns import Columns
from aegis_cluster.errors import AegisError, Misuse, OutcomeUnknown, PartlyPublished
from aegis_cluster.limits import BATCH_BYTES_DEFAULT, BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.wire.payload import encode_keys, encode_payloads

if TYPE_CHECKING:
    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.publish.columns import Part
    from aegis_cluster.client.publish.outcome import BatchOutcome, Stored
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

T = TypeVar("T")

CHUNK: Final = 2_500
"""The number of inputs to encode at once. Small values take a millisecond."""
TURN_BYTES: Final = BATCH_BYTES_DEFAULT
"""Other tasks run when columns of this size were added. The sender takes an open batch in any turn
of the loop, and a small batch costs the nodes nearly as much as a full one."""


@dataclass(frozen=True, slots=True)
class Routed(Message):
    """A message that names its partition."""

    partition: int | None = None


@dataclass(slots=True)
class _Run:
    """Consecutive records in one batch, from index `index` on.

    numbers: those of their inputs.
    """

    numbers: Sequence[int]
    index: int


@dataclass(slots=True)
class Outcomes:
    """The outcome of every input of one call.

    refused: by number, the errors of inputs that are in no batch.
    """

    batches: defaultdict[BatchOutcome, list[_Run]] = field(
        default_factory=lambda: defaultdict(list)
    )
    refused: dict[int, AegisError] = field(default_factory=dict)

    def check(self) -> None:
        """Raise the error of the first input that is in no batch."""
        if self.refused:
            raise next(iter(self.refused.values()))

    async def stored(self) -> list[Stored]:
        """Wait for all batches, and return those that are stored. Others report the failures."""
        waiters = [batch.waiter(0) for batch in self.batches]
        ends = await asyncio.gather(*waiters, return_exceptions=True)
        return [end for end in ends if not isinstance(end, BaseException)]

    async def receipts(self) -> list[BatchReceipt]:
        """Wait until all messages are stored, and return their receipts. Raises the first error if
        no message is stored, and `PartlyPublished` if only some are."""
        asked = {
            batch.waiter(sum(len(run.numbers) for run in runs)): runs
            for batch, runs in self.batches.items()
        }
        if asked:
            await asyncio.wait(asked)
        receipts: list[BatchReceipt] = []
        failed: list[int] = list(self.refused)
        unknown: list[int] = []
        first: BaseException | None = next(iter(self.refused.values()), None)
        for batch, runs in asked.items():
            error = batch.exception()
            if error is None:
                receipts.extend(_receipts(batch.result(), runs))
                continue
            first = first or error
            ended = unknown if isinstance(error, OutcomeUnknown) else failed
            for run in runs:
                ended.extend(run.numbers)
        if first is None:
            return receipts
        if not receipts and not unknown and isinstance(first, AegisError):
            raise first
        raise _partly(first, receipts, failed, unknown) from first


class Publication:
    """One call of `publish_many`.

    partition: the partition of all messages; None: chosen by their keys.
    """

    def __init__(
        self,
        accumulator: Accumulator,
        info: TopicInfo,
        deadline: float,
        partition: int | None = None,
    ) -> None:
        self._partition = partition
        self.outcomes = Outcomes()
        self._accumulator = accumulator
        self._info = info
        self._delays = accumulator.sender.cluster.delays
        self._undelayed = deadline - self._delays.total_s
        self._at_ms = now_ms()
        self._turn_bytes = 0

    @property
    def _deadline(self) -> float:
        return self._undelayed + self._delays.total_s

    async def add(self, messages: Iterable[Any], keys: Iterable[Any] | None) -> None:
        """Add all inputs to batches, which are sent meanwhile."""
        hint = "give a list, or anything else to step through; publish() takes one message"
        messages = arguments.many(messages, "messages", hint)
        if keys is not None:
            hint = "give a list with a key for each message"
            if isinstance(keys, set | frozenset):
                raise Misuse(f"keys is a set, whose order says nothing of the messages; {hint}.")
            keys = arguments.many(keys, "keys", hint)
        for start, chunk, names in self._without_their_time(_chunks(messages, keys)):
            is_columns = await self._add_columns(start, chunk, names)
            if not is_columns:
                for number, message in enumerate(_messages(chunk, names), start):
                    try:
                        row = to_row(message, self._at_ms)
                    except AegisError as error:
                        self.outcomes.refused[number] = error  # earlier messages are sent already
                    else:
                        named = message.partition if type(message) is Routed else None
                        await self._add_row(number, row, named)
            if not is_columns or self._turn_bytes >= TURN_BYTES:
                self._turn_bytes = 0
                await asyncio.sleep(0)  # let the event loop send batches and receive replies
        if self._turn_bytes:
            await asyncio.sleep(0)  # a transaction's calls wait for nothing else

    def _without_their_time(self, chunks: Iterator[T]) -> Iterator[T]:
        """Move the deadline by the time that the program's own iterator takes."""
        loop = asyncio.get_running_loop()
        asked = loop.time()
        for chunk in chunks:
            self._undelayed += loop.time() - asked
            yield chunk
            asked = loop.time()

    # ---- in columns

    async def _add_columns(
        self, start: int, chunk: Sequence[Any], names: Sequence[Any] | None
    ) -> bool:
        """Add a chunk as columns. Returns False, and adds nothing, if its inputs have several types
        or one may be refused."""
        packed = encode_payloads(chunk)
        encoded = None if names is None or packed is None else encode_keys(names)
        if packed is None or (names is not None and encoded is None):
            return False
        values, headers = packed
        if tracing.tracer is not None:
            headers = headers + tracing.tracer.headers(headers)
        columns = Columns(self._at_ms, encoded, values, headers)
        if self._may_be_refused(columns):
            return False
        for partition, numbers, part in self._parts(start, columns):
            await self._add_part(partition, numbers, part)
        self._turn_bytes += len(chunk) * columns.largest
        return True

    async def add_encoded(self, columns: Columns) -> None:
        """Add encoded records to batches."""
        if self._may_be_refused(columns):
            for number, row in enumerate(columns.rows()):
                await self._add_row(number, row)
        else:
            for partition, numbers, part in self._parts(0, columns):
                await self._add_part(partition, numbers, part)

    def _may_be_refused(self, columns: Columns) -> bool:
        """Whether a record lacks a key that the topic needs, or exceeds the size limit."""
        settings = self._info.settings
        lacks_keys = settings.compacts and columns.lacks_keys
        return (
            lacks_keys or columns.largest > settings.max_message_bytes + BUFFERED_RECORD_EXTRA_BYTES
        )

    def _parts(self, start: int, columns: Columns) -> list[Part]:
        """Split records by partition."""
        if self._partition is None:
            keyless = self._accumulator.partition_of(self._info, None)
            return columns.parts(len(self._info.partitions), keyless, start=start)
        return [(self._partition, range(start, start + len(columns.values)), columns)]

    async def _add_part(
        self, partition: int | None, numbers: Sequence[int], columns: Columns
    ) -> None:
        """Add the records of one partition to its batches.

        partition: None: chosen for each batch.
        """
        accumulator = self._accumulator
        done = 0
        while done < len(numbers):
            try:
                added = accumulator.add_columns(
                    self._info, partition, columns, done, self._deadline
                )
                if added is None:
                    await accumulator.wait_for_room(self._deadline)
                    continue
            except AegisError as error:
                self.outcomes.refused.update(dict.fromkeys(numbers[done:], error))
                return
            batch, index, count = added
            self.outcomes.batches[batch].append(_Run(numbers[done : done + count], index))
            done += count
            if done < len(numbers):
                await accumulator.let_full_batches_leave()

    # ---- one by one

    async def _add_row(self, number: int, row: Row, named: int | None = None) -> None:
        try:
            partition = self._partition if named is None else partition_in(self._info, named)
            if partition is None:
                partition = self._accumulator.partition_of(self._info, row[1])
            batch, index = await self._accumulator.add(self._info, partition, row, self._deadline)
        except AegisError as error:
            self.outcomes.refused[number] = error
        else:
            self.outcomes.batches[batch].append(_Run((number,), index))


def _chunks(
    messages: Iterable[Any], keys: Iterable[Any] | None
) -> Iterator[tuple[int, Sequence[Any], Sequence[Any] | None]]:
    """Split inputs into chunks: the number of the first input, the inputs, and their keys. Raises
    `Misuse` unless there is one key for each input."""
    start = 0
    if keys is None:
        inputs = iter(messages)
        while chunk := list(islice(inputs, CHUNK)):
            yield start, chunk, None
            start += len(chunk)
        return
    values, names = in_step(messages, keys)
    if len(values) != len(names):
        raise Misuse(f"{len(values)} messages came with {len(names)} keys; give one for each.")
    for start in range(0, len(values), CHUNK):
        yield start, values[start : start + CHUNK], names[start : start + CHUNK]


def _messages(chunk: Sequence[Any], names: Sequence[Any] | None) -> Iterator[Message]:
    """Combine messages or plain payloads with their keys to messages."""
    if names is None:
        return (m if isinstance(m, Message) else Message(payload=m) for m in chunk)
    return (
        replace(m, key=key) if isinstance(m, Message) else Message(key=key, payload=m)
        for m, key in zip(chunk, names, strict=True)
    )


def partition_in(info: TopicInfo, partition: int | None) -> int | None:
    """Check the partition that a caller has given. Raises `Misuse` if the topic does not have
    it."""
    if partition is None or 0 <= partition < len(info.partitions):
        return partition
    raise Misuse(
        f"{info.name} has partitions 0 to {len(info.partitions) - 1}, but not {partition}."
    )


def all_or_partly(results: list[Receipt | BaseException]) -> list[Receipt]:
    """Return the receipts in the order of the inputs.

    Raises the first error if no message is stored, and `PartlyPublished` if only some are.
    """
    errors = {n: result for n, result in enumerate(results) if isinstance(result, BaseException)}
    receipts = [result for result in results if isinstance(result, Receipt)]
    if not errors:
        return receipts
    first = next(iter(errors.values()))
    if not isinstance(first, AegisError):
        raise first
    unknown = [n for n, error in errors.items() if isinstance(error, OutcomeUnknown)]
    failed = [n for n in errors if n not in unknown]
    if not receipts and (not unknown or not failed):
        raise first
    raise _partly(first, receipts, failed, unknown) from first


def _partly(
    first: BaseException, receipts: list[Any], failed: list[int], unknown: list[int]
) -> PartlyPublished:
    return PartlyPublished(
        f"{len(failed)} messages were rejected, {len(unknown)} may or may not be stored, the others"
        f" are stored. First error: {first}",
        receipts=receipts,
        failed=sorted(failed),
        unknown=sorted(unknown),
    )


def _receipts(stored: Stored, runs: list[_Run]) -> Iterator[BatchReceipt]:
    """One receipt for each group of consecutive records, because records of other callers may be
    between them."""
    index = runs[0].index
    count = 0
    for run in runs:
        if run.index != index + count:
            yield BatchReceipt(stored.partition, stored.offset_at(index), count)
            index = run.index
            count = 0
        count += len(run.numbers)
    yield BatchReceipt(stored.partition, stored.offset_at(index), count)
