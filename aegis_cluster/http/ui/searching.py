"""The dashboard's routes that read messages: search, newest by key, live tail, and by offset.

`following` streams the responses. A tail resumes from a `Checkpoint`, with a `Point` for each
partition: an offset, and a fingerprint of its batch that reveals a rolled-back log. The handlers do
not use the shared status cache (`ClusterMonitor`).
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read import comparisons
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import records_at
from aegis_cluster.client.read.search import (
    Conditions,
    FoundMessage,
    Search,
    Searcher,
    in_order,
    is_match,
    message_of,
    search_of,
    time_from_text,
)
from aegis_cluster.errors import Misuse
from aegis_cluster.http.access import reauthorize
from aegis_cluster.http.data import following
from aegis_cluster.http.data.calls import whole
from aegis_cluster.http.responses import Refusal, path_parameter
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.contents import Codec, shown
from aegis_cluster.http.ui.parameters import count
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.client.read.scan import Ranges
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.data.shapes import Problem
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.wire.descriptions import TopicInfo

FOUND: Final = 100
"""The default number of matches in a response, and the most that are buffered at a time."""
PROGRESS_S: Final = 0.25
KEYS_MAX: Final = 200_000
TAIL_S: Final = 0.5
TAIL_MAX: Final = 100
"""The messages that a tail shows at a time. No person reads more, and writers would pay for it."""
TAIL_SEARCHED_MAX: Final = 5_000
"""The messages that a tail with conditions looks at."""
FLOODED_S: Final = 2.0
"""The pause of a tail that cannot keep up, and so only shows samples."""


class JsonLinesResponse(following.FollowResponse):
    """An answer of JSON lines, which ends with its connection."""

    media_type = "application/x-ndjson"
    meaning = "Lines with this JSON. Close the connection to cancel."

    def _last(self, problem: Problem) -> bytes:
        return _line(shapes.Line(problem=problem))

    async def _chunks(self) -> AsyncGenerator[bytes]:
        now = asyncio.get_running_loop().time
        recheck_at = now() + following.RECHECK_INTERVAL_S
        async for _, line in self._items:
            if now() >= recheck_at:
                await reauthorize(self._call.request)
                recheck_at = now() + following.RECHECK_INTERVAL_S
            yield _line(line)


def _line(line: shapes.Line) -> bytes:
    return exact_json.write(line) + b"\n"


class _UserSearcher(Searcher):
    """A search for the user of a request.

    ranges: the offsets to read in each partition, in place of those of `search`.
    """

    def __init__(
        self, call: HttpCall, codec: Codec, search: Search, ranges: Ranges | None = None
    ) -> None:
        def deadline() -> float:
            return call.engine.deadline(None)

        super().__init__(call.engine.cluster, search, codec, deadline)
        self._given = ranges
        self._codec = codec

    async def _after_batch(self) -> None:
        await self._codec.take_turns()

    async def _ranges(self) -> Ranges:
        return await super()._ranges() if self._given is None else self._given

    @property
    def progress(self) -> shapes.Line:
        total = sum(map(len, self.ranges.values()))
        return shapes.Line(progress=shapes.Progress(self._read, total))

    async def with_pauses(self) -> AsyncGenerator[FoundMessage | None]:
        """The matches, and None whenever it is time to report the progress."""
        hits: asyncio.Queue[FoundMessage] = asyncio.Queue(FOUND)

        async def search() -> None:
            async with aclosing(self.run()) as matches:
                async for message in matches:
                    await hits.put(message)

        now = asyncio.get_running_loop().time
        report_at = now() + PROGRESS_S
        async with background_tasks(search()) as (searching,):
            while not (searching.done() and hits.empty()):
                if hits.empty():
                    async with background_tasks(hits.get()) as (getting,):
                        both = searching, getting
                        await asyncio.wait(both, timeout=PROGRESS_S, return_when="FIRST_COMPLETED")
                    if not getting.cancelled():
                        yield getting.result()
                else:
                    yield hits.get_nowait()
                if now() >= report_at:
                    report_at = now() + PROGRESS_S
                    yield None
            searching.result()
        yield None


class _OldestSearcher(_UserSearcher):
    """The oldest by timestamp among the first matches of each partition. A plain search would give
    those of the partition that answers first."""

    def __init__(self, call: HttpCall, codec: Codec, search: Search, most: int) -> None:
        super().__init__(call, codec, search)
        self._most = most

    async def run(self) -> AsyncGenerator[FoundMessage]:
        self.ranges = await self._ranges()
        kept: list[FoundMessage] = []
        for number, offsets in self.ranges.items():
            enough = len(kept) + self._most
            async with aclosing(self._matches({number: offsets})) as matches:
                async for message in matches:
                    kept.append(message)
                    if len(kept) == enough:
                        break
            kept = heapq.nsmallest(self._most, kept, key=attrgetter("timestamp", "offset"))
        for message in in_order(kept):
            yield message


# ---- the conditions in a query


def _search_in(call: HttpCall, info: TopicInfo) -> Search:
    """Build the search from the query's parameters. Raises `Misuse`, `Refusal`."""
    query = call.request.query_params
    partition = call.number("partition")
    if partition is not None and partition >= len(info.partitions):
        raise Misuse(f"{info.name} has the partitions 0 to {len(info.partitions) - 1}.")
    conditions = Conditions(
        query.get("key"),
        comparisons.parse(query.getlist("header"), needs_value=False),
        query.get("text") or None,
        comparisons.parse(query.getlist("field")),
    )
    until = query.get("until", "").strip()
    return search_of(
        info.name,
        conditions,
        start=position(query.get("from", "").strip() or "earliest", "from"),
        until=time_from_text(until, "`until`") if until else None,
        partition=partition,
        offset=None,
        last=count(call, "last", 0) or None,
    )


def position(text: str, name: str) -> Offset:
    """A parameter with earliest, latest, an offset or a time. Raises `Misuse`, `Refusal`."""
    if text in ("earliest", "latest"):
        return Offset.of(text)
    if text.isdecimal():
        return Offset.at(whole(text, name))
    return Offset.at_time(time_from_text(text, f"`{name}`"))


# ---- the routes


async def at(
    call: HttpCall, codec: Codec, info: TopicInfo, where: shapes.Coordinates
) -> FoundMessage:
    """The message at a partition and offset. Raises `Refusal`."""
    if where.partition < len(info.partitions):
        search = Search(info.name, partition=where.partition, offset=where.offset)
        async with aclosing(_UserSearcher(call, codec, search).run()) as matches:
            async for message in matches:
                return message
    raise Refusal(
        404,
        f"{info.name} has no message at {where.partition}/{where.offset}. Retention, compaction and"
        " transactions leave offsets without one.",
    )


async def at_offset(watch: ClusterMonitor, call: HttpCall) -> shapes.Shown:
    numbers = (whole(path_parameter(call.request, name), name) for name in ("partition", "offset"))
    message = await at(call, Codec(call), await call.topic(), shapes.Coordinates(*numbers))
    return shown(message.stored, message)


async def search(watch: ClusterMonitor, call: HttpCall) -> following.Items:
    asked = _search_in(call, await call.topic())
    codec = Codec(call)
    first = count(call, "first", 0)
    if first and asked.last:
        raise Misuse("Give either `first` or `last`.")
    reader = (
        _OldestSearcher(call, codec, asked, first) if first else _UserSearcher(call, codec, asked)
    )
    limit = count(call, default=0 if first or asked.last else FOUND)
    await reader.check_start()

    async def lines() -> following.Items:
        hits = 0
        is_complete = True
        async with aclosing(reader.with_pauses()) as matches:
            async for message in matches:
                if message is None:
                    yield "", reader.progress
                    continue
                yield "", shapes.Line(message=shown(message.stored, message))
                if (hits := hits + 1) == limit:
                    is_complete = False
                    yield "", reader.progress
                    break
        remarks = [] if hits else reader.remarks()
        yield "", shapes.Line(end=shapes.End(hits, is_complete, remarks=remarks or msgspec.UNSET))

    return lines()


async def keys(watch: ClusterMonitor, call: HttpCall) -> following.Items:
    """Conditions choose among the newest records, so they never bring back an older one. Only the
    positions are kept, and the records that are shown are read again.
    """
    info = await call.topic()
    codec = Codec(call)
    limit = count(call, default=FOUND)
    asked = replace(_search_in(call, info), last=None)
    reader = _UserSearcher(call, codec, replace(asked, conditions=Conditions(asked.conditions.key)))
    await reader.check_start()

    async def lines() -> following.Items:
        newest: dict[bytes, tuple[datetime, int, int, bool]] = {}
        async with aclosing(reader.with_pauses()) as records:
            async for record in records:
                if record is None:
                    yield "", reader.progress
                elif (key := record.stored.key) is not None and record.timestamp is not None:
                    data = key.encode() if isinstance(key, str) else key
                    before = newest.get(name := hashlib.blake2b(data, digest_size=16).digest())
                    if (
                        before is None
                        or before[1] == record.partition
                        or before[0] <= record.timestamp
                    ):
                        is_shown = record.stored.payload is not None and await is_match(
                            asked.conditions, codec, record.stored, record
                        )
                        newest[name] = record.timestamp, record.partition, record.offset, is_shown
                    if len(newest) > KEYS_MAX:
                        raise Misuse(
                            f"{info.name} has more than {KEYS_MAX:,} keys. Name a key or a"
                            " partition, begin at a later time, or use SQL."
                        )
        positions = [where for where in newest.values() if where[-1]]
        chosen = [where[1:3] for where in heapq.nlargest(limit, positions)]
        hits = 0
        for start in range(0, len(chosen), FOUND):
            for message in await _all_at(call, codec, chosen[start : start + FOUND]):
                hits += 1
                yield "", shapes.Line(message=shown(message.stored, message))
        yield "", shapes.Line(end=shapes.End(hits, hits == len(positions), len(positions)))

    return lines()


async def _all_at(
    call: HttpCall, codec: Codec, positions: list[tuple[int, int]]
) -> list[FoundMessage]:
    """The messages that are still at these partitions and offsets, in this order."""
    engine = call.engine
    info = await call.topic()
    records = await records_at(engine.cluster, info, positions, lambda: engine.deadline(None))
    stored = [message_of(info.name, at[0], records[at]) for at in positions if at in records]
    return [FoundMessage(message, await codec.decoded(message)) for message in stored]


async def tail(watch: ClusterMonitor, call: HttpCall) -> following.Items:
    """A live tail, which skips messages while more arrive than it shows, and says how many."""
    info = await call.topic()
    codec = Codec(call)
    cluster = call.engine.cluster
    asked = _search_in(call, info)
    text = following.last_id(call)
    # Limits the partitions, because each event's id has all their offsets.
    following.check_width(len(info.partitions))
    search = Search(info.name, asked.conditions)
    most = TAIL_MAX if search.conditions == Conditions() else TAIL_SEARCHED_MAX

    async def bounds() -> Ranges:
        ends = await list_offsets(cluster, info.name, call.engine.deadline(None))
        if cluster.metadata.topic(info.name).identity != info.identity:
            raise cluster.topic_gone_error(info.name)
        chosen = (number for number in ends if asked.partition in (None, number))
        return {n: range(ends[n].log_start, ends[n].last_stable_offset) for n in chosen}

    async def at(offsets: dict[int, int]) -> dict[int, Point]:
        known = cluster.metadata.topic(info.name)
        return dict((await following.checked(call, known, Checkpoint.of(offsets))).points)

    if text:
        points = dict((await following.resumed(call, info, text)).points)
    else:
        points = await at({number: stored.stop for number, stored in (await bounds()).items()})
    offsets = Checkpoint(points).offsets

    def event_id() -> str:
        """Until a poll ends, the partitions that have moved have no fingerprint."""
        kept = {n: point for n, point in points.items() if point.offset == offsets[n]}
        return following.id_of(info, Checkpoint({**Checkpoint.of(offsets).points, **kept}))

    async def events() -> following.Items:
        pause_s = TAIL_S
        while True:
            yield event_id(), None
            await asyncio.sleep(pause_s)
            stored = await bounds()
            new = {n: range(max(offsets.get(n, 0), r.start), r.stop) for n, r in stored.items()}
            arrived = sum(map(len, new.values()))
            new = _ends_of(new, most)
            pause_s = FLOODED_S if arrived / pause_s > most / TAIL_S else TAIL_S
            if skipped := arrived - sum(map(len, new.values())):
                offsets.update({number: span.start for number, span in new.items()})
                yield event_id(), shapes.Arrival(skipped=skipped)
            if any(new.values()):
                async with aclosing(_UserSearcher(call, codec, search, new).run()) as matches:
                    async for message in matches:
                        offsets[message.partition] = message.offset + 1
                        yield event_id(), shapes.Arrival(shown(message.stored, message))
            offsets.update({n: max(offsets.get(n, 0), r.stop) for n, r in stored.items()})
            points.update(await at({n: offsets[n] for n, span in new.items() if span}))

    return events()


def _ends_of(ranges: Ranges, most: int) -> dict[int, range]:
    """So many of the last offsets. What a quiet partition does not need is left to the others."""
    ends: dict[int, range] = {}
    for number, span in sorted(ranges.items(), key=lambda item: len(item[1])):
        ends[number] = span[-max(1, most // (len(ranges) - len(ends))) :]
        most -= len(ends[number])
    return ends
