"""Lists the dead letters of a subscription, and sends them back.

The coordinator remembers which letters were replayed; see `broker/subscriptions/replaying.py`. This
module reads the letters, and finds out whether their messages are still in the topic.

A letter is fresh until it is replayed or dismissed. A `Period` is the time between two resets of
the subscription, with a token as its id and the runs (offset ranges) that it has delivered.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from itertools import count, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import structs

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.client.message import ReceivedMessage, from_ms, from_record
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.subscriptions.settling_transaction import transact
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.user_functions import call, result_as_bool
from aegis_cluster.errors import Forbidden, RequestTimeout
from aegis_cluster.ids import LogId, TopicPartition
from aegis_cluster.limits import MIB, SUBSCRIPTION_DEAD_LETTERS_MAX
from aegis_cluster.wire.messages.subscription_admin import (
    DescribeSubscription,
    DismissLetters,
    ReplayLetters,
    WrittenLetter,
)
from aegis_cluster.wire.messages.subscriptions import StartOffset
from aegis_cluster.wire.messages.tasks import Republished, ResolveTask, key_at
from aegis_cluster.wire.partitioner import key_hash
from aegis_cluster.wire.payload import TASK_HEADER, without_wrong_headers
from aegis_cluster.wire.task_header import ExecutionOptions, TaskHeader, header_in, key_digest

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets
    from aegis_cluster.wire.messages.subscriptions import Period
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch
    from aegis_cluster.wire.records import Record

PAGE_BYTES: Final = 8 * MIB
BACKWARDS_STEP: Final = 200
_NUMBERS: Final = letter_headers.PARTITION, letter_headers.OFFSET, letter_headers.DELIVERIES


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that has had all its attempts.

    partition, offset: where it was in the subscription's topic.
    error, traceback: why its last attempt has failed; "" if that is not known.
    message: the letter as its own topic has it.
    """

    partition: int
    offset: int
    delivery_count: int
    error: str
    traceback: str
    died_at: datetime
    message: ReceivedMessage


@dataclass(slots=True)
class Replayed:
    """The numbers of letters.

    published: those of `count` whose messages were gone, so that they were published again.
    skipped: they have no payload, or compaction has replaced them.
    """

    count: int = 0
    published: int = 0
    skipped: int = 0

    def remarks(self, topic: str) -> list[str]:
        """Sentences about the letters that did not go back in the usual way."""
        remarks = []
        if self.published:
            remarks.append(
                f"{topic} no longer had the messages of {self.published:,} dead letters. They were"
                " published again, so its consumer groups and subscribers get them, too."
            )
        if self.skipped:
            remarks.append(
                f"{self.skipped:,} dead letters were not replayed: they have no payload, or"
                f" compaction has removed their messages from {topic}."
            )
        return remarks


class _StoredLetter(NamedTuple):
    """A letter in its log.

    first: from this offset up to the letter's, the log has no other letter of the subscription.
    """

    letter: DeadLetter
    record: Record
    first: int

    def written(self, original: StartOffset | None = None, options: int = 0) -> WrittenLetter:
        key = self.record.key
        deliveries = min(max(1, self.letter.delivery_count), 2**31)
        hashed = None if key is None else key_hash(key)
        digest = b"" if key is None or original is None else key_digest(key)
        offsets = (self.first, self.record.offset)
        return WrittenLetter(
            *offsets, original, deliveries, hashed, options, digest, self.task_position
        )

    def message_headers(self, task_header: TaskHeader | None) -> list[tuple[str, bytes | None]]:
        headers = [
            header
            for header in self.record.headers
            if not header[0].startswith(letter_headers.PREFIX)
        ]
        return headers if task_header is None else [*headers, (TASK_HEADER, task_header.encode())]

    @property
    def task_position(self) -> StartOffset | None:
        """Where the message was, if it was a task."""
        headers = self.letter.message.headers
        log = str(headers.get(letter_headers.ORIGIN, "")).partition(" ")[2]
        is_task = letter_headers.TASK in headers and log.isdecimal() and self.letter.offset >= 0
        return StartOffset(LogId(int(log)), self.letter.offset) if is_task else None

    @property
    def task_header(self) -> TaskHeader | None:
        """The header with which the message is a task again."""
        with suppress(KeyError, ValueError):
            content = bytes.fromhex(str(self.letter.message.headers[letter_headers.TASK_OPTIONS]))
            return header_in([(TASK_HEADER, content)])
        return None

    @property
    def header_from_id(self) -> TaskHeader | None:
        """The header for a letter of release 0.5, which has the task's ID, but not its options."""
        if (position := self.task_position) is None:
            return None
        name = str(self.letter.message.headers[letter_headers.TASK]).partition(":")[2]
        is_position = name.startswith(f"{key_at(*position)}.")
        return TaskHeader(terms=ExecutionOptions("" if is_position else name))


class _LetterPage(NamedTuple):
    log: LogId
    start: int
    letters: list[_StoredLetter]


class _Span(NamedTuple):
    """The offsets [first, end) of a partition of the letters' topic, which begins at `start`."""

    info: TopicInfo
    number: int
    start: int
    first: int
    end: int


class LetterCount(NamedTuple):
    """The number of letters that were not replayed.

    written: those below `ends`, which is right while `basis` is the same.
    total: also those that no worker has written yet.
    oldest_ms: when the oldest was written.
    """

    total: int
    written: int
    ends: list[int]
    basis: object
    oldest_ms: int | None = None


class DeadLetters:
    """The letters of one subscription that are stored now.

    deadline_of: returns the deadline of each step.
    """

    def __init__(self, calls: SubscriptionCalls, deadline_of: Callable[[], float]) -> None:
        self._calls = calls
        self._cluster = calls.cluster
        self._deadline_of = deadline_of
        self._reader = RecordReader(calls.cluster, calls.topic)
        self._session = uuid.uuid4().hex
        self._numbers = count(1)
        self._periods: tuple[Period, ...] = ()

    async def each(self) -> AsyncGenerator[DeadLetter]:
        """Iterate over those that were not replayed yet."""
        async with aclosing(self._pages()) as pages:
            async for page in pages:
                for stored in await self._fresh(page):
                    yield stored.letter

    async def with_records(self) -> AsyncGenerator[tuple[DeadLetter, Record]]:
        """Do as `each`, and add each letter's record without the headers of a letter."""
        async with aclosing(self._pages()) as pages:
            async for page in pages:
                for stored in await self._fresh(page):
                    yield (
                        stored.letter,
                        stored.record._replace(headers=stored.message_headers(stored.task_header)),
                    )

    async def newest_first(self) -> AsyncGenerator[DeadLetter]:
        """Do as `each`, but read the topic backwards, and only as far as the caller goes."""
        async with AsyncExitStack() as stack:
            heads = {}
            for span in await self._spans():
                letters = await stack.enter_async_context(aclosing(self._backwards(span)))
                if newest := await anext(letters, None):
                    heads[letters] = newest
            while heads:
                letters = max(heads, key=lambda letters: heads[letters].died_at)
                yield heads.pop(letters)
                if newest := await anext(letters, None):
                    heads[letters] = newest

    async def _backwards(self, span: _Span) -> AsyncGenerator[DeadLetter]:
        async with aclosing(self._pages_backwards(span)) as pages:
            async for page in pages:
                for stored in reversed(await self._fresh(page)):
                    yield stored.letter

    async def _pages_backwards(self, span: _Span) -> AsyncGenerator[_LetterPage]:
        for end in range(span.end, span.first, -BACKWARDS_STEP):
            step = span._replace(first=max(span.first, end - BACKWARDS_STEP), end=end)
            for page in reversed([page async for page in self._pages_in(step)]):
                yield page

    async def count(self, before: LetterCount | None) -> LetterCount:
        """Count the letters. Without a replay, reset or expiry since, only new ones are read."""
        spans = await self._spans()
        state = await self._calls.ask(DescribeSubscription(*self._calls.key), self._deadline_of())
        basis = state.token, state.taken_back, [(span.info.identity, span.start) for span in spans]
        if before is None or before.basis != basis or state.taken_back is None:
            before = LetterCount(0, 0, [span.first for span in spans], basis)
        written = before.written
        times = [] if before.oldest_ms is None else [before.oldest_ms]
        for span, first in zip(spans, before.ends, strict=True):
            async with aclosing(self._pages_in(span._replace(first=first))) as pages:
                async for page in pages:
                    fresh = await self._fresh(page)
                    written += len(fresh)
                    times += [
                        round(stored.letter.died_at.timestamp() * 1000) for stored in fresh[:1]
                    ]
        ends = [span.end for span in spans]
        total = written + state.counts.dead_letters
        return LetterCount(total, written, ends, basis, min(times, default=None))

    async def replay(self, where: Callable[[DeadLetter], object] | None) -> Replayed:
        """Send back those that were not replayed yet, and that `where` accepts."""
        replayed = Replayed()
        async with aclosing(self._chosen(where)) as pages:
            async for page in pages:
                await self._replay(page, replayed)
        return replayed

    async def dismiss(self, where: Callable[[DeadLetter], object] | None) -> int:
        """Note that the letters that `where` accepts need no replay, and return their number."""
        async with aclosing(self._chosen(where)) as pages:
            dismissed = sum([await self._dismiss(page) async for page in pages])
        if where is None and len(self._periods) > 1:
            # Letters whose messages a reset has delivered again would hold back retention.
            async with aclosing(self._pages()) as pages:
                async for page in pages:
                    if outdated := [s for s in page.letters if await self._was_redelivered(s)]:
                        await self._dismiss(page._replace(letters=outdated), ends_tasks=False)
        return dismissed

    async def resolve_newest(
        self, where: Callable[[DeadLetter], bool], *, dismisses: bool
    ) -> bool | None:
        """Replay or dismiss the newest letter that `where` accepts. Returns False if another
        call has resolved it, and None if there is no such letter that could be."""
        result = None
        for span in await self._spans():
            async with aclosing(self._pages_backwards(span)) as pages:
                async for page in pages:
                    matching = [stored for stored in page.letters if where(stored.letter)]
                    if not matching:
                        continue
                    if not (fresh := await self._fresh(page._replace(letters=matching))):
                        result = False
                    elif dismisses:
                        return await self._dismiss(page._replace(letters=fresh)) > 0
                    else:
                        replayed = Replayed()
                        await self._replay(page._replace(letters=fresh[-1:]), replayed)
                        return None if replayed.skipped else replayed.count > 0
        return result

    async def release_others(self, released: dict[LogId, int]) -> None:
        """Dismiss the offsets before the first letter that was not replayed, in each partition.

        released: the offsets below which that is done; this call advances them.
        """
        for span in await self._spans():
            log = span.info.partitions[span.number].log_id
            first = max(span.start, released.get(log, 0))
            end = await self._first_fresh(span._replace(first=first))
            if end > first:
                covered = (WrittenLetter(first, end - 1, None, 1, None),)
                numbered = (self._session, next(self._numbers))
                request = DismissLetters(*self._calls.key, *numbered, log, end, covered)
                await self._calls.ask(request, self._deadline_of())
            released[log] = end

    async def _first_fresh(self, span: _Span) -> int:
        """Return the offset of the first letter that was not replayed, or else the span's end."""
        async with aclosing(self._pages_in(span)) as pages:
            async for page in pages:
                if fresh := await self._fresh(page):
                    return fresh[0].record.offset
        return span.end

    async def _chosen(
        self, where: Callable[[DeadLetter], object] | None
    ) -> AsyncGenerator[_LetterPage]:
        async with aclosing(self._pages()) as pages:
            async for page in pages:
                chosen = [
                    stored
                    for stored in await self._fresh(page)
                    if where is None or await call(result_as_bool, where, stored.letter)
                ]
                if chosen:
                    yield page._replace(letters=chosen)

    # ---- reading

    async def _pages(self) -> AsyncGenerator[_LetterPage]:
        for span in await self._spans():
            async with aclosing(self._pages_in(span)) as pages:
                async for page in pages:
                    yield page

    async def _spans(self) -> list[_Span]:
        opened = await self._calls.open("look", self._deadline_of())
        self._periods = opened.periods
        topics = [*opened.former_dead_letters, opened.rules.dead_letter]
        return [span for topic in topics if topic for span in await self._spans_of(topic)]

    async def _spans_of(self, topic: str) -> list[_Span]:
        if topic == HIDDEN_TOPIC:
            raise Forbidden(
                f"This user may not see the dead-letter topic of queue {self._calls.name!r}. An"
                " administrator finds its name with `aegis queue describe`, and allows"
                " `read` on it."
            )
        await self._cluster.refresh([topic, self._calls.topic], self._deadline_of())
        if (info := self._cluster.metadata.topics.get(topic)) is None:
            return []
        ends = await list_offsets(self._cluster, topic, self._deadline_of())
        return [
            _Span(info, number, bounds.log_start, bounds.log_start, bounds.last_stable_offset)
            for number, bounds in sorted(ends.items())
            if number < len(info.partitions)
        ]

    async def _pages_in(self, span: _Span) -> AsyncGenerator[_LetterPage]:
        page = _LetterPage(span.info.partitions[span.number].log_id, span.start, [])
        size = 0
        first = span.first
        async with aclosing(self._read(span.info, span.number, first, span.end)) as letters:
            async for letter, record in letters:
                page.letters.append(_StoredLetter(letter, record, first))
                first = record.offset + 1
                size = size + len(record.value or b"")
                if len(page.letters) == SUBSCRIPTION_DEAD_LETTERS_MAX or size > PAGE_BYTES:
                    yield page
                    page = page._replace(letters=[])
                    size = 0
        if page.letters:
            yield page

    async def _read(
        self, info: TopicInfo, number: int, first: int, end: int
    ) -> AsyncGenerator[tuple[DeadLetter, Record]]:
        """The subscription's letters with offsets in [first, end). Several may share the topic."""
        fetcher = Fetcher(self._cluster, required=[info.name])
        partition = TopicPartition(info.name, number)
        try:
            fetcher.add(info, {number: first})
            while fetcher.position(partition) < end:
                fetched = await fetcher.next_existing(self._deadline_of())
                if fetched is None:
                    why = f"The dead letters in {info.name} could not be read in time."
                    raise RequestTimeout(why + self._cluster.unreachable_hint())
                for batch in fetched[1]:
                    for record in (
                        stored for stored in batch.records() if first <= stored.offset < end
                    ):
                        if letter := self._letter_in(partition, record, batch.appended_ms):
                            yield letter, record
        finally:
            await fetcher.close()

    def _letter_in(
        self, partition: TopicPartition, record: Record, appended_ms: int | None
    ) -> DeadLetter | None:
        texts = {name: (text or b"").decode(errors="replace") for name, text in record.headers}
        if (texts.get(letter_headers.TOPIC), texts.get(letter_headers.SUBSCRIPTION)) != (
            self._calls.key
        ):
            return None
        try:
            number, offset, deliveries = (int(texts[name]) for name in _NUMBERS)
        except KeyError, ValueError:
            return None
        readable = record._replace(
            headers=without_wrong_headers(record.value, list(record.headers))
        )
        return DeadLetter(
            number,
            offset,
            deliveries,
            texts.get(letter_headers.ERROR, ""),
            texts.get(letter_headers.TRACEBACK, ""),
            from_ms(appended_ms or record.timestamp_ms),
            from_record(*partition, readable),
        )

    async def _fresh(self, page: _LetterPage) -> list[_StoredLetter]:
        offsets = await self._ask(page, [stored.written() for stored in page.letters], 0)
        fresh = [stored for stored in page.letters if stored.record.offset in offsets]
        return [stored for stored in fresh if not await self._was_redelivered(stored)]

    async def _was_redelivered(self, stored: _StoredLetter) -> bool:
        """Whether a reset, or a new subscription, has delivered the message since, or will."""
        letter = stored.letter
        periods = self._periods
        token, _, log = str(letter.message.headers.get(letter_headers.ORIGIN, "")).partition(" ")
        if token:
            later = list(takewhile(lambda period: period.token != token, reversed(periods)))
        else:  # a letter of release 0.3 or earlier
            later = [period for period in periods[1:] if from_ms(period.since_ms) > letter.died_at]
        info = self._cluster.metadata.topics.get(self._calls.topic)
        # An old letter names no log, and a topic that was restored from a backup has new logs.
        if later and info and log not in [str(each.log_id) for each in info.partitions]:
            ends = await list_offsets(self._cluster, info.name, self._deadline_of())
            original = await self._original(info, ends, stored)
            log = "" if original is None else str(original[0].log)
        runs = (run for period in later for run in period.runs)
        return any(first <= letter.offset < end and str(at) == log for at, first, end in runs)

    async def _ask(
        self, page: _LetterPage, letters: Sequence[WrittenLetter], number: int, *identity: int
    ) -> set[int]:
        request = ReplayLetters(
            *self._calls.key, self._session, number, page.log, page.start, tuple(letters), *identity
        )
        return set((await self._calls.ask(request, self._deadline_of())).offsets)

    # ---- sending back

    async def _dismiss(self, page: _LetterPage, *, ends_tasks: bool = True) -> int:
        letters = tuple(
            stored.written(stored.task_position)
            if ends_tasks
            else structs.replace(stored.written(), task=None)
            for stored in page.letters
        )
        numbered = (self._session, next(self._numbers))
        request = DismissLetters(*self._calls.key, *numbered, page.log, page.start, letters)
        return len((await self._calls.ask(request, self._deadline_of())).offsets)

    async def _replay(self, page: _LetterPage, replayed: Replayed) -> None:
        info = await self._cluster.topic(self._calls.topic, self._deadline_of())
        ends = await list_offsets(self._cluster, info.name, self._deadline_of())
        present = []
        gone = []
        for stored in page.letters:
            if (original := await self._original(info, ends, stored)) is not None:
                present.append(stored.written(*original))
            elif info.settings.compacts or letter_headers.LOST in stored.letter.message.headers:
                replayed.skipped += 1  # publishing it would replace a later value of its key
            else:
                gone.append(stored)
        if present:
            replayed.count += len(await self._ask(page, present, next(self._numbers)))
        if gone:
            published = await self._publish(info, page._replace(letters=gone))
            replayed.count += published
            replayed.published += published

    async def _original(
        self, info: TopicInfo, ends: Mapping[int, FoundOffsets], stored: _StoredLetter
    ) -> tuple[StartOffset, int] | None:
        """Where the message of a letter is, and its options as a task. A new topic of the same
        name may have another message there."""
        number = stored.letter.partition
        offset = stored.letter.offset
        if number not in ends or not ends[number].log_start <= offset < ends[number].high_watermark:
            return None
        log = info.partitions[number].log_id
        records = await self._reader.read(log, offset, offset + 1, self._deadline_of())
        if not records or records[0][1:4] != stored.record[1:4]:
            return None
        header = header_in(records[0].headers)
        return StartOffset(log, offset), 0 if header is None else header.options

    async def _publish(self, info: TopicInfo, page: _LetterPage) -> int:
        """Publish letters again as the messages that they were. Returns their number."""
        headers = [stored.task_header for stored in page.letters]
        older = [stored.task_header or stored.header_from_id for stored in page.letters]
        if older != headers and await self._keeps_task_states():
            headers = older
        if any(stored.record.key is not None for stored in page.letters):
            info = await with_partitioner(self._calls.cluster, info, self._deadline_of())
        rows = {
            stored.record.offset: _as_message(stored, header, info, self._calls)
            for stored, header in zip(page.letters, headers, strict=True)
        }
        granted: set[int] = set()

        async def settle(identity: ProducerIdAndEpoch) -> list[tuple[int, Row]]:
            letters = [stored.written() for stored in page.letters]
            granted.update(await self._ask(page, letters, next(self._numbers), *identity))
            return [row for offset, row in rows.items() if offset in granted]

        partitions = {partition for partition, _ in rows.values()}
        written = await transact(
            self._calls, "replay", info, partitions, settle, self._deadline_of()
        )
        published = [
            (stored, header)
            for stored, header in zip(page.letters, headers, strict=True)
            if stored.record.offset in granted
        ]
        has_tasks = any(headers) and await self._keeps_task_states()
        info = await self._cluster.topic(info.name, self._deadline_of())  # it may have grown
        replaced: list[tuple[_StoredLetter, Republished | None]] = []
        for (stored, header), at in zip(published, written, strict=True):
            if header is not None and not header.terms.name:
                replaced.append((stored, None))
            elif header is not None and has_tasks:
                position = StartOffset(info.partitions[at.partition].log_id, at.base_offset)
                replaced.append((stored, Republished(header.terms.name, position)))
        await map_concurrently(lambda task: self._replace_task(info, *task), replaced)
        return len(granted)

    async def _replace_task(
        self, info: TopicInfo, stored: _StoredLetter, new: Republished | None
    ) -> None:
        """Lead a failed task's name to its new message. A task without a name runs under another
        ID, so it is dismissed."""
        position = stored.task_position
        if position is not None and any(at.log_id == position.log for at in info.partitions):
            ends = new is None
            fields = (position, stored.letter.delivery_count, ends, ends, None, b"", 0, "", new)
            tasks = TaskClient(self._cluster, info)
            await tasks.ask(ResolveTask, *fields, deadline=self._deadline_of())

    async def _keeps_task_states(self) -> bool:
        with suppress(Forbidden):  # a replay needs no permission to describe the queue
            request = DescribeSubscription(*self._calls.key)
            return (await self._calls.ask(request, self._deadline_of())).has_tasks
        return False


def meant_for(calls: SubscriptionCalls, records: list[Record]) -> list[Record]:
    """Leave out the letters that other subscriptions of the topic have published again. This one
    has had their messages, and may have letters of its own."""
    meant = []
    for record in records:
        if not record.headers or record.headers[0][0] != letter_headers.REPLAYED_FOR:
            meant.append(record)
            continue
        topic, _, name = (record.headers[0][1] or b"").decode(errors="replace").partition("/")
        if topic != calls.topic or name == calls.name:
            meant.append(record._replace(headers=record.headers[1:]))
    return meant


def _as_message(
    stored: _StoredLetter, task_header: TaskHeader | None, info: TopicInfo, calls: SubscriptionCalls
) -> tuple[int, Row]:
    _, time_ms, key, value, _ = stored.record
    replayed_for = (letter_headers.REPLAYED_FOR, "/".join(calls.key).encode())
    original_headers = [replayed_for, *stored.message_headers(task_header)]
    count = len(info.partitions)
    partition = stored.letter.partition % count if key is None else info.partition_for(key)
    return partition, (time_ms, key, value, original_headers)
