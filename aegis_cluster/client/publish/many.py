"""Publishing many messages in one call, with an exact report of those that fail.

Inputs are encoded, checked and added to batches in chunks. Every input keeps its number, so that an
error can name it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress, groupby, islice, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.client import tracing
from aegis_cluster.client.fixed_messages import list_in_lockstep
from aegis_cluster.client.message import BatchReceipt, Message, Receipt, now_ms, to_row
from aegis_cluster.client.publish.batches import EXPLICIT
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.publish.partitioners import has_keys, with_partitioner
from aegis_cluster.errors import AegisError, Misuse, OutcomeUnknown, PartlyPublished
from aegis_cluster.limits import BATCH_BYTES_DEFAULT, BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.codec import codec

if TYPE_CHECKING:
    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.publish.columns import Columns
    from aegis_cluster.client.publish.outcome import BatchLocation, BatchOutcome
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

T = TypeVar("T")

CHUNK: Final = 2_500
"""The number of inputs to encode at once. Small values take a millisecond."""
TURN_BYTES: Final = BATCH_BYTES_DEFAULT
"""Other tasks run when records of this size were added. The sender takes an open batch in any turn
of the loop, and a small batch costs the nodes nearly as much as a full one."""


@dataclass(frozen=True, slots=True)
class PartitionedMessage(Message):
    """A message that names its partition."""

    partition: int | None = None


@dataclass(slots=True)
class _RecordRun:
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

    batches: defaultdict[BatchOutcome, list[_RecordRun]] = field(
        default_factory=lambda: defaultdict(list)
    )
    refused: dict[int, AegisError] = field(default_factory=dict)

    def check(self) -> None:
        """Raise the error of the first input that is in no batch."""
        if self.refused:
            raise self.refused[min(self.refused)]

    async def stored(self) -> list[BatchLocation]:
        """Wait for all batches, and return those that are stored. Others report the failures."""
        waiters = [batch.waiter(0) for batch in self.batches]
        ends = await asyncio.gather(*waiters, return_exceptions=True)
        stored = [end for end in ends if not isinstance(end, BaseException)]
        return [part for location in stored for part in location.moved or (location,)]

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
        first: BaseException | None = self.refused[min(failed)] if failed else None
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


class PublishManyCall:
    """One call of `publish_many`.

    partition: the partition of all messages; None: chosen by their keys.
    """

    def __init__(
        self,
        accumulator: Accumulator,
        info: TopicInfo,
        deadline: float,
        partition: int | None = None,
        *,
        is_fixed: bool = True,
    ) -> None:
        self._is_fixed = is_fixed
        self._grace_s = deadline - accumulator.sender.loop.time()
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
        deadline = self._undelayed + self._delays.total_s
        if self._is_fixed:
            return deadline
        return max(deadline, self._accumulator.sender.stored_at + self._grace_s)

    async def add(self, messages: Iterable[Any], keys: Iterable[Any] | None) -> None:
        """Add all inputs to batches, which are sent meanwhile."""
        hint = "give a list, or anything else to step through; publish() takes one message"
        messages = arguments.iterable(messages, "messages", hint)
        if keys is not None:
            hint = "give a list with a key for each message"
            if isinstance(keys, set | frozenset):
                raise Misuse(f"keys is a set, whose order says nothing of the messages; {hint}.")
            keys = arguments.iterable(keys, "keys", hint)
        for start, chunk, names in self._without_their_time(_chunks(messages, keys)):
            await self._add_chunk(start, chunk, names)
            if self._turn_bytes >= TURN_BYTES:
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

    async def _add_chunk(
        self, start: int, chunk: Sequence[Any], names: Sequence[Any] | None
    ) -> None:
        rows: list[Any] = [None] * len(chunk)
        if tracing.tracer is None:
            keys = repeat(None) if names is None else names
            rows = list(map(codec.usual_row, repeat(self._at_ms), chunk, keys, repeat(None)))
        if all(rows):
            await self._add_rows(range(start, start + len(rows)), rows, self._partition)
            return
        routed = []
        for number, (row, message) in enumerate(zip(rows, chunk, strict=True), start):
            try:
                if names is not None:
                    message = _with_key(message, names[number - start])
                named = message.partition if type(message) is PartitionedMessage else None
                partition = self._partition if named is None else partition_in(self._info, named)
                routed.append((partition, number, row or to_row(message, self._at_ms)))
            except AegisError as error:
                self.outcomes.refused[number] = error  # earlier messages are sent already
        for partition, run in groupby(routed, itemgetter(0)):
            _, numbers, encoded = zip(*run, strict=True)
            await self._add_rows(numbers, list(encoded), partition)

    async def add_encoded(self, columns: Columns) -> None:
        """Add encoded records to batches."""
        rows = list(columns.rows())
        await self._add_rows(range(len(rows)), rows, self._partition)

    async def _add_rows(
        self, numbers: Sequence[int], rows: list[Row], partition: int | None
    ) -> None:
        """Check rows, and add them to the batches of a partition, or of their keys."""
        numbers, rows = self._accepted(numbers, rows)
        if not rows:
            return
        self._turn_bytes += sum(map(row_bytes, rows))
        if partition is None:
            await self._add_by_keys(numbers, rows)
        else:
            await self._add_part(self._info, partition, numbers, rows, EXPLICIT)

    async def _add_by_keys(self, numbers: Sequence[int], rows: list[Row]) -> None:
        cluster = self._accumulator.sender.cluster
        if self._info.awaits_partitioner(cluster.metadata.release) and has_keys(rows):
            try:
                self._info = await with_partitioner(cluster, self._info, self._deadline)
            except AegisError as error:
                self.outcomes.refused.update(dict.fromkeys(numbers, error))
                return
        info = self._accumulator.layout_of(self._info)
        partitions = self._accumulator.partitions_of(info, rows)
        hashed_by = self._accumulator.hashed_by(info, rows, partitions)
        if partitions is None:
            await self._add_part(info, None, numbers, rows, hashed_by)
            return
        numbers_in = codec.grouped(numbers, partitions)
        for number, part in codec.grouped(rows, partitions).items():
            await self._add_part(info, number, numbers_in[number], part, hashed_by)

    def _accepted(self, numbers: Sequence[int], rows: list[Row]) -> tuple[Sequence[int], list[Row]]:
        """Note the errors of the rows that break a limit, and return the others."""
        settings = self._info.settings
        size_max = settings.max_message_bytes + BUFFERED_RECORD_EXTRA_BYTES
        doubtful = codec.doubtful_rows(rows, size_max, settings.compacts)
        if not doubtful:
            return numbers, rows
        for index in doubtful:
            row = rows[index]
            try:
                check_message(self._info, row_bytes(row), has_key=row[1] is not None)
                check_row(0, row[0], row[3])
            except AegisError as error:
                self.outcomes.refused[numbers[index]] = error
        is_kept = [number not in self.outcomes.refused for number in numbers]
        return list(compress(numbers, is_kept)), list(compress(rows, is_kept))

    async def _add_part(
        self,
        info: TopicInfo,
        partition: int | None,
        numbers: Sequence[int],
        rows: list[Row],
        hashed_by: int,
    ) -> None:
        """Add the records of one partition to its batches.

        partition: None: chosen for each batch.
        """
        accumulator = self._accumulator
        done = 0
        while done < len(rows):
            if 0 < hashed_by < len(accumulator.layout_of(info).partitions):  # it has grown
                await self._add_by_keys(numbers[done:], rows[done:])
                return
            try:
                added = accumulator.put(
                    info, partition, rows, done, self._deadline, False, hashed_by, self._is_fixed
                )
                if added is None:
                    await accumulator.wait_for_space(self._deadline)
                    continue
            except AegisError as error:
                self.outcomes.refused.update(dict.fromkeys(numbers[done:], error))
                return
            batch, count = added
            run = _RecordRun(numbers[done : done + count], batch.count - count)
            self.outcomes.batches[batch.outcome].append(run)
            done += count
            if done < len(rows):
                await accumulator.let_full_batches_leave()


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
    values, names = list_in_lockstep(messages, keys)
    if len(values) != len(names):
        raise Misuse(f"{len(values)} messages came with {len(names)} keys; give one for each.")
    for start in range(0, len(values), CHUNK):
        yield start, values[start : start + CHUNK], names[start : start + CHUNK]


def _with_key(message: Any, key: Any) -> Message:
    """Combine a message or a plain payload with its key."""
    if isinstance(message, Message):
        return replace(message, key=key)
    return Message(key=key, payload=message)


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


def _receipts(stored: BatchLocation, runs: list[_RecordRun]) -> Iterator[BatchReceipt]:
    """One receipt for each group of consecutive records, because records of other callers may be
    between them."""
    if stored.moved:
        for run in runs:
            for place in stored.moved[run.index : run.index + len(run.numbers)]:
                yield BatchReceipt(place.partition, place.base_offset, 1)
        return
    index = runs[0].index
    count = 0
    for run in runs:
        if run.index != index + count:
            yield BatchReceipt(stored.partition, stored.offset_at(index), count)
            index = run.index
            count = 0
        count += len(run.numbers)
    yield BatchReceipt(stored.partition, stored.offset_at(index), count)
