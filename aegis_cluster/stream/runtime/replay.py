"""Gives a worker's tasks the source records of their dead letters again.

Nothing is published to the sources, so their other consumers see no record twice. The letters that
are done are committed with the results, so each is replayed once.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.errors import TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import last_values, read_some, stored_offsets
from aegis_cluster.stream.deployments.layout import compacted, create_internal
from aegis_cluster.stream.record import decoded_headers
from aegis_cluster.stream.runtime.dead_letters import APPLICATION, REACHED, also_reached, message_of
from aegis_cluster.stream.runtime.fill import BackfillTask, decodable
from aegis_cluster.stream.runtime.placement import placed_keys_id
from aegis_cluster.stream.topology import own_topic
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.wire.records import RecordColumns

    Exclusively = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]

_LETTERS_PER_COMMIT: Final = 500

NOT_A_RECORD: Final = "they are of windows, timers, rows or captured changes, not of messages"
GONE: Final = "their source no longer has the message, or it cannot be decoded"
ELSEWHERE: Final = "their partition belongs to another worker, or is being read again"
READ_AGAIN: Final = "a reset or a backfill has read their messages again since; force repeats them"


@dataclass(frozen=True, slots=True)
class ReplayedLetters:
    """The result of replaying dead letters.

    replayed: the number of messages that were processed again.
    left: the numbers of the letters that were not replayed, by reason.
    """

    replayed: int
    left: dict[str, int]


class _Letter(NamedTuple):
    """A dead letter.

    source, origin, time_ms: the partition, the offset and the timestamp of its message.
    obstacle: why it is not replayed.
    """

    offset: int
    source: TopicPartition
    origin: int
    time_ms: int
    obstacle: str


def _key_of(task: TopicPartition, log: int) -> bytes:
    return f"{task} replayed from {log}".encode()


class Replayer:
    """One pass over the dead letters that there are at its start.

    committed: runs some work while the worker does nothing else, and commits it.
    """

    def __init__(self, tasks: ActiveTasks, committed: Exclusively, *, force: bool) -> None:
        self._tasks = tasks
        self._engine = tasks.engine
        self._topology = tasks.layout.topology
        self._committed = committed
        self._force = force
        self._left: Counter[str] = Counter()
        self._replayed: set[tuple[TopicPartition, int]] = set()

    async def run(self) -> ReplayedLetters:
        topic = self._tasks.layout.dead_letter_topic
        try:
            info = await self._engine.cluster.topic(topic, self._engine.deadline(None))
        except TopicNotFound:
            return ReplayedLetters(0, {})
        await create_internal(self._engine, self._topology.offsets_topic, compacted(1))
        logs = {TopicPartition(topic, each.partition): each.log_id for each in info.partitions}
        stored = {p: await stored_offsets(self._engine, p, settled=True) for p in logs}
        for partition, kept in stored.items():
            left = kept
            while left:
                batches, left = await read_some(self._engine, partition, left, _LETTERS_PER_COMMIT)
                for source, letters in self._by_source(batches).items():
                    log = logs[partition]
                    await self._committed(partial(self._replay, source, letters, log, kept.start))
        return ReplayedLetters(len(self._replayed), dict(self._left))

    def _by_source(self, batches: list[RecordColumns]) -> dict[TopicPartition, list[_Letter]]:
        topology = self._topology
        app = topology.application_id
        is_own = self._tasks.layout.dead_letter_topic == own_topic(app, ".dead")
        letters = defaultdict(list)
        for batch in batches:
            for offset, time_ms, key, _, stored in batch.records():
                headers = defaultdict(str, decoded_headers(stored) or {})
                if not is_own and headers[APPLICATION] != app:
                    continue
                place = message_of(headers)
                if not place or not self._has_messages(place[0].topic):
                    self._left[NOT_A_RECORD] += 1
                    continue
                obstacle = self._obstacle(place[0].topic, headers, batch.appended_ms or 0)
                letter = _Letter(offset, *place, time_ms, obstacle)
                letters[self._task_of(letter, key)].append(letter)
        return letters

    def _task_of(self, letter: _Letter, key: bytes | None) -> TopicPartition:
        """Return the task that has the state of a letter's key, since its topic may have grown."""
        layout = self._tasks.layout
        topic, partition = letter.source
        *earlier, count = layout.counts_of(topic)
        is_moved = (
            self._topology.stateful(topic) and placed_keys_id(topic) not in layout.deployment.skips
        )
        if key is None or not is_moved:
            return letter.source
        partitioner = layout.partitioner_of(topic)
        if all(partition_for(key, n, partitioner) != partition for n in earlier):
            return letter.source
        return TopicPartition(topic, partition_for(key, count, partitioner))

    def _has_messages(self, topic: str) -> bool:
        """An old change would undo the later ones of its row."""
        topology = self._topology
        readers = (getattr(root.spec, "reader", None) for root in topology.roots(topic))
        return topic in topology.source_topics and not any(r and r.is_feed for r in readers)

    def _obstacle(self, topic: str, headers: Mapping[str, str | bytes], appended_ms: int) -> str:
        if headers["window-start"]:
            return NOT_A_RECORD
        if self._force:
            return ""
        # A generation is the time at which it began.
        if appended_ms < self._tasks.layout.deployment.read_again.get(topic, 0):
            return READ_AGAIN
        reached = headers[REACHED] or ", ".join(also_reached(self._topology, str(headers["step"])))
        if reached:
            return f"{reached!s:.200} may have received their messages already; force repeats them"
        return ""

    async def _replay(
        self, source: TopicPartition, letters: list[_Letter], log: int, first: int
    ) -> None:
        """Process the messages of these letters, in a task, and note that under its key.

        log: that of the letters' partition.
        first: the offset of the oldest letter that has not expired.
        """
        tasks = self._tasks
        offsets = TopicPartition(self._topology.offsets_topic, 0)
        key = _key_of(source, log)
        # Another task may have replayed a letter before the topic grew.
        *earlier, _ = tasks.layout.counts_of(source.topic)
        others = (source._replace(partition=n) for n in range(max(earlier, default=0)))
        found = await last_values(self._engine, offsets, {key, *(_key_of(p, log) for p in others)})
        lists = (msgspec.json.decode(stored, type=list[int]) for stored in found.values())
        done = {n for numbers in lists for n in numbers if n >= first}
        before = len(done)
        for letter in (letter for letter in letters if letter.offset not in done):
            if obstacle := letter.obstacle or await self._process(source, letter):
                self._left[obstacle] += 1
            else:
                done.add(letter.offset)
        if len(done) > before:
            tasks.commit_cycle.changed.add(source)
            tasks.commit_cycle.note(offsets, key, msgspec.json.encode(sorted(done)))

    async def _process(self, source: TopicPartition, letter: _Letter) -> str:
        """Process the message of a letter, or return why that is not possible."""
        task = self._tasks.get(source)
        if task is None or isinstance(task, BackfillTask) or task.rebuild.is_active:
            return ELSEWHERE
        if task.limit is not None:
            return ELSEWHERE
        source = letter.source
        if (source, letter.origin) in self._replayed:  # it has failed in several steps
            return ""
        if letter.origin not in await stored_offsets(self._engine, source):
            return GONE
        batches, _ = await read_some(self._engine, source, range(letter.origin, letter.origin + 1))
        for columns in batches:
            for batch in decodable(Block(source, columns)):
                if max(0, batch.timestamps[0]) != letter.time_ms:
                    return NOT_A_RECORD
                place = task.position, task.context.origin, task.shown
                appended_ms = max(columns.appended_ms or 0, task.time.stored_ms)
                await task.process(batch, self._tasks.now_ms(), appended_ms)
                task.position, task.context.origin, task.shown = place
                self._tasks.commit_cycle.add(task, batch)
                self._replayed.add((source, letter.origin))
                return ""
        return GONE
