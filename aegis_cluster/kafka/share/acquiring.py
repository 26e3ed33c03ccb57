"""Acquires the records for one ShareFetch request (KIP-932).

Each *round* reads ahead where the coordinator knows no more messages, offers it those, takes some,
and loads their batches. Only the reading waits, so nothing is locked for a member that has gone.

A share group has a queue for each topic, whose coordinator locks offsets but does not read the log.
An `Offer` lists offsets that hold messages, a holder (`ShareConsumer`) is the member's consumer of
a queue, and a mark (`SettleRange`) acknowledges or releases a range of offsets. A queue's token,
its id, shows whether a Kafka client has created it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import AegisError, ConfigError, SubscriptionNotFound, TopicNotFound
from aegis_cluster.kafka.errors import ErrorCode, Refusal, fetch_code_of
from aegis_cluster.kafka.leaders import LeaderCache, Route
from aegis_cluster.kafka.memory_pool import MemoryPool
from aegis_cluster.kafka.messages.records import FetchPartition, FetchRequest
from aegis_cluster.kafka.records.offsets import Search
from aegis_cluster.kafka.records.reading import READ_COMMITTED
from aegis_cluster.kafka.share.holder import marks_of
from aegis_cluster.kafka.share.loading import Load
from aegis_cluster.kafka.share.queues import is_committed
from aegis_cluster.kafka.share.scanning import offer_of
from aegis_cluster.kafka.share.sessions import ShareSessionCache
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.subscriptions import LOST, Offer

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.share import ShareFetchRequest
    from aegis_cluster.kafka.share.holder import ShareConsumer
    from aegis_cluster.kafka.share.sessions import Partition, ShareSession
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun, SettleRange

ROUND_S: Final = 0.5
"""The longest wait for new records. Those that others give back are found in the next round."""
PAUSE_S: Final = 0.05
"""The pause after a round that has changed nothing."""
OVERTIME_S: Final = 1.0
"""A fetch that makes progress may take so much longer than it wants to wait."""
SCAN_BYTES: Final = 256 * limits.KIB
SCANS_BYTES: Final = 4 * limits.MIB
"""The bytes that are read ahead in one partition, and in all."""
RECORD_LIMIT: Final = 1
"""The mode in which a member gets no more records than it asks for (KIP-1206)."""


class RecordAcquirer:
    """Acquires the records of one share fetch.

    loads: what the member gets.
    codes, reasons: of the partitions that cannot be read.
    """

    def __init__(self, session: ShareSession, request: ShareFetchRequest) -> None:
        self.loads: dict[Partition, Load] = {}
        self.codes: dict[Partition, ErrorCode] = {}
        self.reasons: dict[Partition, str] = {}
        self._session = session
        self._gateway = session.gateway
        self._number = session.requests
        self._search = Search(session.gateway, session.caller.connection)
        self._want = request.max_records
        self._bytes = request.max_bytes
        # Whether the member may get more than it asks for, up to the end of a batch.
        self._is_whole = request.share_acquire_mode != RECORD_LIMIT
        self._routes: dict[bytes, dict[int, Route]] = {}
        """The routes of the partitions without a code, by topic."""
        self._read: dict[Partition, tuple[int, Sequence[memoryview]]] = {}

    async def run(self, deadline: float) -> None:
        """Return once there are records or new errors, or at the deadline."""
        session = self._session
        now = self._gateway.cluster.now
        for (topic, number), route in (await session.routes(list(session.partitions))).items():
            if isinstance(route, Route):
                self._routes.setdefault(topic, {})[number] = route
            else:
                self.codes[topic, number] = route
        await self._gateway.state(MemoryPool).wait_for_records(deadline - now())
        made_progress = await self._round(now())
        while not self._is_done and now() < deadline + (OVERTIME_S if made_progress else 0):
            if made_progress:
                made_progress = await self._round(now())
            else:
                made_progress = await self._round_in_turn(deadline)
        await self._give_up_moved()

    @property
    def _is_wanted(self) -> bool:
        """Whether the member still waits for this fetch."""
        return self._session.requests == self._number

    @property
    def _is_done(self) -> bool:
        last_codes = self._session.partitions
        has_new_errors = any(
            last_codes.get(partition) != code for partition, code in self.codes.items()
        )
        return bool(self.loads) or has_new_errors or not self._is_wanted

    async def _round_in_turn(self, deadline: float) -> bool:
        session = self._session
        now = self._gateway.cluster.now
        key = session.group, frozenset(session.partitions)
        # Sessions that wait for the same partitions take turns, so that a new record wakes one.
        lock = self._gateway.state(ShareSessionCache).lines.setdefault(key, asyncio.Lock())
        try:
            async with asyncio.timeout(min(deadline - now(), 4 * ROUND_S)):
                await lock.acquire()
        except TimeoutError:
            return False
        try:
            until = min(deadline, now() + ROUND_S)
            made_progress = await self._round(until)
            if not made_progress and not self._is_done:
                await asyncio.sleep(max(0, min(PAUSE_S, until - now())))
            return made_progress
        finally:
            lock.release()

    async def _round(self, until: float) -> bool:
        """Try once to acquire records. Returns whether another round may get further at once."""
        holders = await self._holders()
        made_progress = False
        offers = await self._scan(holders, until)
        self._drop_unauthorized()
        topics = list(holders)
        first = self._number % max(1, len(topics))  # so that no topic keeps the others out
        for topic in topics[first:] + topics[:first]:
            holder = holders[topic]
            routes = self._routes[topic]
            named = [offers.get((topic, at)) or Offer(route.log) for at, route in routes.items()]
            has_capacity = (
                self._bytes > 0 and self._gateway.state(MemoryPool).available_for_fetches()
            )
            want = max(0, self._want) if has_capacity and self._is_wanted else 0
            if not named or not (want or any(offer.end for offer in named)):
                continue
            before = dict(holder.queue.scans)
            if not all(offer.log in before for offer in named):
                want = 0  # it has not read there yet, and may not even be the leader
            try:
                runs = await holder.poll(named, want, whole=self._is_whole)
                await self._load(topic, holder, runs)
            except SubscriptionNotFound, TopicNotFound:  # it was reset, or deleted
                del self._session.holders[topic]
                made_progress = True
            except ConfigError as error:
                self._fail(topic, list(routes), ErrorCode.INVALID_REQUEST, str(error))
            except AegisError:
                pass  # the next round asks again; locks that we do not know end by themselves
            made_progress |= holder.queue.scans != before
        return made_progress

    def _drop_unauthorized(self) -> None:
        for topic, routes in self._routes.items():
            if routes and not self._session.still_reads(next(iter(routes.values())).topic):
                self._fail(topic, list(routes), ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    async def _holders(self) -> dict[bytes, ShareConsumer]:
        holders = {}
        for topic, routes in self._routes.items():
            try:
                for route in list(routes.values())[:1]:
                    holders[topic] = await self._session.holder_of(route.topic)
            except Refusal as refusal:
                self._fail(topic, list(routes), refusal.code, str(refusal))
            except AegisError:
                pass  # the next round asks again
        return holders

    def _fail(self, topic: bytes, numbers: Sequence[int], code: ErrorCode, why: str = "") -> None:
        for number in numbers:
            del self._routes[topic][number]
            self.codes[topic, number] = code
            if why:
                self.reasons[topic, number] = why

    # ---- reading ahead

    async def _scan(
        self, holders: Mapping[bytes, ShareConsumer], until: float
    ) -> dict[Partition, Offer]:
        """Read where offers are needed. It waits for records if the coordinator has none."""
        session = self._session
        reading = self._session.reading
        starts: dict[Partition, int] = {}
        for topic, holder in holders.items():
            for number, route in self._routes[topic].items():
                start, is_needed = holder.queue.scans.get(route.log, (0, False))
                if is_needed:
                    starts[topic, number] = start
                else:
                    until = 0
        tokens = [holder.queue.opened.token for holder in holders.values()]
        committed = any(is_committed(token, session.configs) for token in tokens)
        reading.isolate(READ_COMMITTED if committed else 0)
        for key in [key for key in reading.cursors if key not in starts]:
            reading.remove(*key)
        cursors = {
            key: reading.put(key[0], FetchPartition(key[1], -1, at, partition_max_bytes=SCAN_BYTES))
            for key, at in starts.items()
        }
        offers = {}
        outside = []
        self._read = {}
        try:
            await reading.read(
                FetchRequest(min_bytes=1, max_bytes=SCANS_BYTES), until, session.access
            )
            for key, cursor in cursors.items():
                log = self._routes[key[0]][key[1]].log
                if cursor.code == ErrorCode.OFFSET_OUT_OF_RANGE:
                    outside.append(key)
                elif cursor.code:
                    self._fail(key[0], [key[1]], cursor.code)
                elif cursor.batches and cursor.result is not None:
                    aborted = cursor.result.aborted if committed else None
                    offers[key] = offer_of(log, cursor.offset, cursor.batches, aborted)
                    self._read[key] = cursor.offset, cursor.batches
                    cursor.rank = next(reading.ranks)  # the others come first next time
        finally:
            reading.end()
        if not await self._isolation_holds(tokens, committed=committed):
            offers = {}
            self._read = {}
        return offers | await self._losses({key: starts[key] for key in outside})

    async def _isolation_holds(self, tokens: Sequence[str], *, committed: bool) -> bool:
        """Whether the isolation level of a scan still holds, or makes no difference to it."""
        batches = (batch for _, read in self._read.values() for batch in read)
        if not any(batch_header(batch).is_transactional for batch in batches):
            return True
        try:
            configs = await self._session.current_configs()
        except AegisError:
            return False
        return committed == any(is_committed(token, configs) for token in tokens)

    async def _losses(self, starts: Mapping[Partition, int]) -> dict[Partition, Offer]:
        """Skip what retention has removed. A queue that begins beyond the end waits for that."""
        names = [(self._routes[topic][at].topic.name, at) for topic, at in starts]
        offers = {}
        for (key, first), known in zip(starts.items(), await self._search.ends(names), strict=True):
            if not isinstance(known, AegisError) and first < known[1].log_start:
                offers[key] = Offer(known[0].log, first, known[1].log_start, lost=True)
        return offers

    # ---- loading

    async def _load(
        self, topic: bytes, holder: ShareConsumer, runs: Sequence[DeliveredRun]
    ) -> None:
        """Read the batches of locked messages, and settle those that the member does not get."""
        by_log: dict[int, list[DeliveredRun]] = {}
        for run in sorted(runs, key=attrgetter("first")):
            by_log.setdefault(run.log, []).append(run)
        marks: list[SettleRange] = []
        for number, route in list(self._routes[topic].items()):
            if route.log not in by_log:
                continue
            load = Load(
                partial(self._search.read, route), *self._read.get((topic, number), (0, ()))
            )
            capacity = min(self._bytes, self._gateway.state(MemoryPool).available_for_fetches())
            await load.add(by_log[route.log], capacity, is_first=not self.loads)
            # Compaction has removed the `replaced` records, and retention the `lost` ones. Those
            # `left` did not fit or could not be read.
            marks += marks_of("ack", load.replaced) + marks_of("ack", load.lost, LOST)
            marks += marks_of("release", load.left if self._is_wanted else load.left + load.read)
            if load.read and self._is_wanted:
                holder.hold(load.read)
                self.loads[topic, number] = load
                self._bytes -= load.size
                self._want -= sum(run.end - run.first for run in load.read)
            elif load.error is not None:
                self._gateway.state(LeaderCache).invalidate(route, load.error)
                self._fail(topic, [number], fetch_code_of(load.error))
        await holder.settle(marks)

    async def _give_up_moved(self) -> None:
        """Clients drop their acknowledgements when a leader changes, so others get the records."""
        session = self._session
        moved = [
            key for key, code in self.codes.items() if code == ErrorCode.NOT_LEADER_OR_FOLLOWER
        ]
        for (topic, _), route in (await session.routes(moved)).items():
            holder = session.holders.get(topic)
            if holder is not None and isinstance(route, Route):
                with contextlib.suppress(AegisError):
                    await holder.settle(holder.all_marks("release", [route.log]))
