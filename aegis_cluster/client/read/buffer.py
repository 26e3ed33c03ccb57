"""The messages that a subscriber has fetched and not delivered yet.

The fetcher returns records of one partition at a time. They wait here in blocks, not decoded, until
the program asks for the next message. So a seek, a pause or a redelivery takes effect between two
messages, and a record that does not decode stops the reader exactly there.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.delivery import DeliveryTracker
from aegis_cluster.client.message import ReceivedMessage, from_record
from aegis_cluster.client.read.checkpoint import BatchSpan, Point, point_in
from aegis_cluster.client.read.generations import GenerationGate
from aegis_cluster.client.read.message_batch import Block, MessageBatch
from aegis_cluster.client.read.subscribe_config import DeliveryMode
from aegis_cluster.errors import Misuse, OutcomeUnknown, RequestTimeout, Unavailable
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from aegis_cluster.client.message import Redelivery
    from aegis_cluster.client.read.fetcher import Fetcher
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.read.membership import Membership
    from aegis_cluster.client.read.subscribe_config import SubscribeConfig
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.records import Record

REGISTRY_WAIT_S_MIN: Final = 1.0
"""The shortest wait for the schema registry, so that polls without a timeout get schemas too."""


class Place(NamedTuple):
    """Stands for the last message of a run."""

    topic: str
    partition: int
    offset: int


def offsets_of(
    items: Iterable[ReceivedMessage | MessageBatch | Place],
) -> dict[TopicPartition, list[int]]:
    """The offsets of delivered messages and batches, by partition."""
    offsets: dict[TopicPartition, list[int]] = {}
    for item in items:
        more = item.offsets if isinstance(item, MessageBatch) else (item.offset,)
        offsets.setdefault(TopicPartition(item.topic, item.partition), []).extend(more)
    return offsets


class MessageRun:
    """Takes the messages of a block without a call of the buffer, until that ends the run."""

    __slots__ = ("__weakref__", "messages")

    def __init__(self) -> None:
        self.messages: Iterable[ReceivedMessage] = ()


class ReadBuffer:
    """The messages between the fetcher and the program. The buffer reports to the membership what
    it delivers."""

    def __init__(
        self,
        session: Session,
        config: SubscribeConfig,
        event_filter: EventFilter | None,
        typed: TypedDecoder | None = None,
    ) -> None:
        self.fetcher: Fetcher | None = None
        """The fetcher; None before the start."""
        self.membership: Membership | None = None
        self.gate = GenerationGate(session, self)
        self.claims = config.delivery_mode is DeliveryMode.AT_MOST_ONCE
        """Whether messages are committed (claimed) before they are delivered."""
        self.coming: frozenset[TopicPartition] = frozenset()
        """New partitions while `on_assigned` runs for them. Reading them begins when it returns."""
        self.paused: set[TopicPartition] = set()
        self.waits = 0
        """How often the application has waited for records."""
        self.is_waiting = False
        self.last_caller: object = None
        """The task or thread that asked for messages last."""
        self.delivery: DeliveryTracker[ReceivedMessage | MessageBatch | Place] = DeliveryTracker(
            self._halt_run
        )
        self.delivery.tracks_processing = not self.claims  # those are never delivered again
        self.last_acknowledged: ReceivedMessage | None = None
        self._taken: dict[Block, None] = {}
        """The blocks from which the items of `delivery` are."""
        self._run: tuple[MessageRun, Block, int] | None = None
        """The present run, its block, and where it has begun."""
        self._session = session
        self._filter = event_filter
        self._typed = typed
        self._schemas = None if typed is None else typed.schemas
        self._blocks: deque[Block] = deque()
        """Messages to deliver, in this order."""
        self._held: dict[TopicPartition, list[Block]] = {}
        """Fetched messages of partitions that are paused, or delayed by `nack(delay)`."""
        self.delayed: dict[TopicPartition, float] = {}
        """The event loop's time at which each partition continues after `nack(delay)`."""
        self._claimed: dict[TopicPartition, int] = {}
        """With AT_MOST_ONCE, the committed position of each partition. Only messages below it are
        delivered."""
        self._filled: TopicPartition | None = None
        """The partition whose records were fetched last."""
        self.fields: Mapping[str, frozenset[str]] = {}
        """By topic, the only fields that the program reads of the values of batches."""
        self.message_kind: type[ReceivedMessage] = ReceivedMessage
        """The class of the messages of a reader without a type."""
        self.filter_failure: tuple[BaseException, TopicPartition, int] | None = None
        """The last error of the filter, with the partition and offset of its message."""
        self.keeps_spans = False
        self.spans: dict[TopicPartition, list[BatchSpan]] = {}
        """The batches that were fetched last in each partition, and the one before them."""

    def reader(self) -> Fetcher:
        if self.fetcher is None:
            raise Misuse("This subscriber has not started; enter it with 'async with' first.")
        return self.fetcher

    @property
    def has_more(self) -> bool:
        """Whether fetched records wait."""
        return bool(self._blocks) or (self.fetcher is not None and self.fetcher.has_batches)

    def positions(self) -> dict[TopicPartition, int]:
        """The next offset to deliver from each partition."""
        positions = self.fetcher.positions if self.fetcher else {}
        for block in chain(self._blocks, *self._held.values()):
            if block.partition in positions and (offset := block.position) is not None:
                positions[block.partition] = min(positions[block.partition], offset)
        return positions

    def position(self, partition: TopicPartition) -> int | None:
        """The next offset to deliver from one partition; None if the partition is not read."""
        if self.fetcher is None or not self.fetcher.reads(partition):
            return None
        position = self.fetcher.position(partition)
        for block in chain(self._blocks, self._held.get(partition, ())):
            if block.partition == partition and (offset := block.position) is not None:
                position = min(position, offset)
        return position

    def unfinished(self) -> dict[TopicPartition, list[int]]:
        """The offsets of the last read that do not count as handled; see `DeliveryTracker`."""
        self.end_run()
        return offsets_of(self.delivery.unfinished())

    def finished_positions(self) -> dict[TopicPartition, int]:
        """The positions before the messages that the program has not finished."""
        positions = self.positions()
        for partition, offsets in self.unfinished().items():
            if any(block.partition == partition for block in self._taken):  # else it has moved
                positions[partition] = min(offsets[0], positions.get(partition, offsets[0]))
        return positions

    def point(self, partition: TopicPartition, offset: int) -> Point:
        """The checkpoint of one partition after the messages below an offset."""
        return point_in(self.spans.get(partition, ()), offset)

    # ---- for the membership

    def begin(self, positions: Mapping[TopicPartition, int]) -> None:
        """Start to read new partitions."""
        fetcher = self.reader()
        self.gate.forget_positions()
        topics = self._session.cluster.metadata.topics
        for partition, offset in positions.items():
            fetcher.add(topics[partition.topic], {partition.partition: offset})
            fetcher.hold(partition, held=partition in self.paused)
            if partition in self.spans:  # `on_assigned` has given it a checkpoint
                fetcher.guard(partition, self.point(partition, offset).fingerprint)

    def stop(self, partitions: Iterable[TopicPartition]) -> None:
        """Stop to read partitions, because they are revoked or the membership has ended."""
        self.end_run()  # an error may have ended the membership
        fetcher = self.reader()
        gone = set(partitions)
        fetcher.remove_partitions(gone)
        for partition in gone:
            self.drop(partition)
            self.paused.discard(partition)
            self.spans.pop(partition, None)
            self.delayed.pop(partition, None)
        fetcher.wake()

    # ---- delivering

    def next_message(self, source: Redelivery) -> ReceivedMessage | None:
        """The next fetched message that passes the filter; None if there is none."""
        if self._run is not None:
            self.end_run()
        while self._blocks and not (self._schemas and self._schemas.is_behind):
            block = self._blocks[0]
            if self.claims and not block.is_empty and not self._is_claimed(block):
                return None
            message = block.next_message(source, self.message_kind)
            if message is None:
                self._blocks.popleft()
                continue
            try:
                wanted = self._filter is None or self._filter.matches(message)
            except BaseException as error:
                block.at -= 1  # it was not delivered
                self.filter_failure = error, block.partition, message.offset
                raise
            if self.membership is not None:
                self.membership.positions.handed_out(block.partition, message.offset, wanted=wanted)
            if wanted:
                self._taken[block] = None
                return message
        return None

    def take_messages(self, source: Redelivery, limit: int) -> list[ReceivedMessage]:
        """Return at most `limit` fetched messages. An error of the decoder or the filter is raised
        only if it concerns the first message; otherwise the messages before it are returned."""
        messages: list[ReceivedMessage] = []
        while len(messages) < limit:
            try:
                message = self.next_message(source)
            except Exception:
                if messages:
                    break
                raise
            if message is None:
                break
            messages.append(message)
            if self._filter is None and not self.claims:
                messages += self._more_of(self._blocks[0], limit - len(messages))
        return messages

    def _more_of(self, block: Block, limit: int) -> list[ReceivedMessage]:
        start = block.at
        messages = block.more_messages(min(limit, len(block.columns)))
        if messages and self.membership is not None:
            offsets = block.columns.offsets[start : block.at]
            self.membership.positions.each_handed_out(block.partition, offsets)
        return messages

    def take_batch(self) -> MessageBatch | None:
        """The fetched messages of the first partition that has some; None if there are none."""
        self.end_run()
        while self._blocks and not (self._schemas and self._schemas.is_behind):
            block = self._blocks[0]
            below = self._claimed.get(block.partition, 0) if self.claims else None
            batch = block.take_rest(below, self.fields.get(block.partition.topic))
            self._taken[block] = None
            if not block.is_empty:
                return batch
            self._blocks.popleft()
            if len(batch):
                return batch
        return None

    def record_at(self, partition: TopicPartition, offset: int) -> Record | None:
        """Return the next record of a partition as it is stored, if it has this offset."""
        block = self._block_at(partition, offset)
        if block is None or block.given_back is not None:
            return None
        return next(iter(block.columns.records_from(block.at)))

    def pass_over(self, partition: TopicPartition, offset: int) -> None:
        """Go on behind the next record of a partition, which has this offset."""
        if (block := self._block_at(partition, offset)) is not None:
            block.at += 1
        else:  # the fetcher cannot decode its batch
            self.reader().seek(partition, offset + 1)
        if self.membership is not None:
            self.membership.positions.handled_elsewhere(partition, offset)

    def _block_at(self, partition: TopicPartition, offset: int) -> Block | None:
        blocks = chain(self._blocks, self._held.get(partition, ()))
        return next((b for b in blocks if (b.partition, b.position) == (partition, offset)), None)

    def begin_run(self, run: MessageRun) -> bool:
        """Give a run the rest of the first block. False: the next message needs the slow path."""
        self.end_run()
        block = self._blocks[0] if self._blocks else None
        if block is None or block.messages is None or block.is_empty:
            return False
        # The last read must have returned one item, whose handling has not failed or been
        # interrupted.
        if not self.delivery.is_single_uninterrupted:
            return False
        if self.membership is not None:
            if self.membership.has_failed:
                return False
            if not self.delivery.is_blocking:  # a thread gets its run with the message before it
                self.membership.positions.all_handled()  # so it commits soon, however long the run
        run.messages = block.messages
        self._run = (run, block, block.at)
        self._taken = {block: None}
        return True

    def _halt_run(self) -> None:
        """Let the next message take the slow path. A signal's handler may call this."""
        if (run := self._run) is not None:
            run[0].messages = ()

    def fail_run(self) -> None:
        """End a run at a record that does not decode. The next read raises the error."""
        if self._run is not None:
            self._run[1].messages = None
        self.end_run()

    def end_run(self) -> None:
        """End the run, and report to the membership which messages it had. The program has handled
        all of them except the last one."""
        if self._run is None:
            return
        (run, block, start) = self._run
        self._run = None
        run.messages = ()
        if self.delivery.is_blocking:
            block.stop()
        offsets = block.columns.offsets[start : block.at]
        if not offsets:
            return
        self.delivery.items = (Place(*block.partition, offsets[-1]),)
        if self.membership is not None:
            self.membership.positions.run_handed_out(block.partition, offsets)

    def _is_claimed(self, block: Block) -> bool:
        return block.next_offset < self._claimed.get(block.partition, 0)

    async def claim(self, membership: Membership, most: int, timeout: float) -> None:
        """With AT_MOST_ONCE, commit the position after the next `most` messages before they are
        delivered."""
        while self._blocks and self._blocks[0].is_empty:
            self._blocks.popleft()
        if not self._blocks or self._is_claimed(self._blocks[0]):
            return  # this runs for every message, so it must not look at all blocks
        first = self._blocks[0]
        partition = self._blocks[0].partition
        mine = takewhile(lambda block: block.partition == partition, self._blocks)
        offsets = (block.columns.offsets[block.at : block.at + most] for block in mine)
        upto = max(islice(chain.from_iterable(offsets), most)) + 1
        await membership.commits.claim(partition, upto, asyncio.get_running_loop().time() + timeout)
        if first in self._blocks:  # else the partition was lost meanwhile
            self._claimed[partition] = upto

    # ---- seeks, pauses, and messages that are given back

    def seek(self, partition: TopicPartition, offset: int) -> None:
        self.spans.pop(partition, None)
        if partition not in self.coming:  # those begin at the membership's position
            self.reader().seek(partition, offset)
            self.drop(partition)

    def seek_point(self, partition: TopicPartition, point: Point) -> None:
        self.seek(partition, point.offset)
        self.spans[partition] = [BatchSpan.before(point)]
        if partition not in self.coming:
            self.reader().guard(partition, point.fingerprint)

    def pause(self, partition: TopicPartition) -> None:
        self.paused.add(partition)
        if partition not in self.coming:  # `begin` holds those
            self._hold(partition)

    def resume(self, partition: TopicPartition) -> None:
        self.paused.discard(partition)
        self._continue(partition)

    def give_back(self, message: ReceivedMessage, delay: float | None) -> None:
        """Deliver a message again, before the others of its partition."""
        partition = TopicPartition(message.topic, message.partition)
        if self.fetcher is None or not self.fetcher.reads(partition):
            return
        if self.membership and not self.membership.positions.given_back(partition, message.offset):
            return
        self._put_first([Block.of(partition, message), *self._take_out(partition)])
        if delay is not None and delay > 0:
            until = asyncio.get_running_loop().time() + delay
            self.delayed[partition] = max(until, self.delayed.get(partition, until))
        if partition in self.delayed or partition in self.paused:
            self._hold(partition)

    def decoded_again(self, message: ReceivedMessage, record: Record | None) -> ReceivedMessage:
        """Return a message without the changes that the application has made to it."""
        if record is None:
            return message
        decode = from_record if self._typed is None else self._typed.message
        return decode(message.topic, message.partition, record, message.source)

    def take_back(self) -> None:
        """Deliver again what the program has not finished, because it reads on."""
        self.end_run()
        if items := self.to_repeat():
            for partition, offsets in reversed(offsets_of(items).items()):
                self._deliver_again(partition, offsets)
        self._taken = {}

    def to_repeat(self) -> Sequence[ReceivedMessage | MessageBatch | Place]:
        """End the last read, and return its unfinished items. These include the work that an error
        has ended, unless the program has acknowledged it."""
        delivery = self.delivery
        membership = self.membership
        acknowledged, self.last_acknowledged = self.last_acknowledged, None
        if self.claims or not delivery.has_failed:
            return delivery.take_back()
        if membership is None or not membership.keeps_positions:
            failed = offsets_of(delivery.failed())
            is_skipped = acknowledged is not None and failed == offsets_of([acknowledged])
            return delivery.take_back(repeats_failed=bool(failed) and not is_skipped)
        progress = membership.positions.current
        # A program that has settled the failed message knows that the earlier ones are done.
        is_open = any(
            partition in progress and progress[partition].unfinished(offsets)
            for partition, offsets in offsets_of(delivery.failed()).items()
        )
        return delivery.take_back(repeats_failed=is_open)

    def _deliver_again(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        if self.membership is not None:
            offsets = self.membership.positions.taken_back(partition, offsets)
        taken = [block for block in self._taken if block.partition == partition]
        if not taken:  # after a seek, or it is being revoked
            return
        waiting = [*self._take_out(partition), *self._held.pop(partition, [])]
        nacked = {b.next_offset for b in waiting if b.given_back is not None and not b.is_empty}
        wanted = set(offsets) - nacked
        self._put_first([*(new for block in taken for new in block.again(wanted)), *waiting])
        if partition in self.delayed or partition in self.paused:
            self._hold(partition)

    def _hold(self, partition: TopicPartition) -> None:
        self.reader().hold(partition, held=True)
        # Of two blocks with the same next offset, the last one stays. A message that was given back
        # must not replace a whole batch.
        self._held[partition] = [*self._take_out(partition), *self._held.get(partition, [])]

    def _take_out(self, partition: TopicPartition) -> list[Block]:
        """Remove the blocks of a partition, and return them."""
        self.end_run()
        mine = [block for block in self._blocks if block.partition == partition]
        self._blocks = deque(block for block in self._blocks if block.partition != partition)
        return mine

    def _put_first(self, blocks: list[Block]) -> None:
        """Deliver these blocks of one partition before all others."""
        self.end_run()
        by_offset = {block.next_offset: block for block in blocks if not block.is_empty}
        self._blocks.extendleft(by_offset[offset] for offset in sorted(by_offset, reverse=True))

    def _continue(self, partition: TopicPartition) -> None:
        """Continue a partition, unless it is still paused or delayed."""
        if partition in self.paused or partition in self.delayed:
            return
        self._put_first(self._held.pop(partition, []))
        reader = self.reader()
        if reader.reads(partition):
            reader.hold(partition, held=False)
        reader.wake()

    def drop(self, partition: TopicPartition) -> None:
        """Forget the fetched messages of a partition."""
        waiting = [*self._take_out(partition), *self._held.pop(partition, [])]
        self._claimed.pop(partition, None)
        self._taken = {block: None for block in self._taken if block.partition != partition}
        new = [
            block.next_offset
            for block in waiting
            if not block.is_empty and block.given_back is None
        ]
        if self.claims and new and self.membership is not None:
            self.membership.positions.not_handed_out(partition, min(new))

    # ---- filling

    async def fill(self, deadline: float | None) -> bool:
        """Wait for records of any partition. Returns False if the wait has ended without any."""
        self._end_delays()
        if self._blocks:
            return await self._has_schemas(deadline)
        self._pass_what_is_no_message()
        if self.reader().is_blocked:
            self.gate.advance()
        until = [*self.delayed.values(), *([] if deadline is None else [deadline])]
        self.waits += 1
        self.is_waiting = True
        try:
            fetched = await self.reader().next_batches(min(until, default=None))
        finally:
            self.is_waiting = False
        if fetched is None:
            self._end_delays()
            return False
        self._filled, batches = fetched
        self._blocks.extend(Block(self._filled, columns, self._typed) for columns in batches)
        if self.keeps_spans:
            before = self.spans.get(self._filled, [])[-1:]
            self.spans[self._filled] = [*before, *map(BatchSpan.of, batches)]
        if self._schemas is None:
            return True
        for columns in batches:
            self._schemas.note(self._filled.topic, columns.values)
        return await self._has_schemas(deadline)

    async def _has_schemas(self, deadline: float | None) -> bool:
        """A reader waits for the schema registry as it does for records."""
        if self._schemas is None or not self._schemas.is_behind:
            return True
        now = asyncio.get_running_loop().time()
        self.is_waiting = True
        wait_s = self._session.request_timeout if deadline is None else deadline - now
        try:
            await self._schemas.load(now + max(wait_s, REGISTRY_WAIT_S_MIN))
        except RequestTimeout, Unavailable, OutcomeUnknown:
            return False
        finally:
            self.is_waiting = False
        return True

    def _pass_what_is_no_message(self) -> None:
        """Move the group's position over offsets without a message at the end, such as the marker
        of a transaction. Otherwise the group would seem to lag."""
        partition = self._filled
        self._filled = None
        if partition is None or self.membership is None:
            return
        position = self.position(partition)
        if position:
            self.membership.positions.passed(partition, position - 1)

    def _end_delays(self) -> None:
        now = asyncio.get_running_loop().time()
        for partition in [partition for partition, until in self.delayed.items() if until <= now]:
            del self.delayed[partition]
            self._continue(partition)
