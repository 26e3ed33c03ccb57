"""The fetch request, which returns committed frames or waits for them.

Reading needs no quorum, because what is committed stays committed. The exception is an offset above
our high watermark. A leader that was replaced without noticing would deny offsets that clients have
already read elsewhere, so it first confirms that it still leads. Recent frames come from memory,
and a helper thread reads the others.

A client whose unsent answers fill its share (`Clients.capacity`) gets no more data read. Its
fetches wait until some of these answers are sent, or until they time out.

A long poll of a user at its quota waits in the same way; see `quotas.delays`.

A fetch in a session (`sessions`) looks only at the partitions that have changed.

A partition whose frames are on their way from remote storage has no news until they are here.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.network.exchange import error_result
from aegis_cluster.broker.records.sessions import FetchSession, FetchSessions
from aegis_cluster.broker.replica.producers import aborted_for_fetch
from aegis_cluster.broker.tiering.cache import Loading
from aegis_cluster.broker.tiering.reads import REMOTE_WAIT_MS
from aegis_cluster.errors import AegisError, Corruption, Forbidden, NotLeader, OffsetOutOfRange
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.limits import (
    FETCH_BYTES_MAX,
    FETCH_WAIT_MS_MAX,
    FETCHES_PER_TURN,
    FRAME_BYTES_MAX,
    RAFT_TICK_MS,
)
from aegis_cluster.wire.gap import without_gaps
from aegis_cluster.wire.messages.quotas import Budget, Direction
from aegis_cluster.wire.messages.records import Fetch, FetchItem, InSession
from aegis_cluster.wire.protocol import Isolation, WireBuffer

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Client, Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.quotas.delays import QuotaThrottle
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.reads import RemoteReads
    from aegis_cluster.storage.types import ReadResult


CONFIRM_MS: Final = 1_000
"""The least time for a leader to confirm its leadership, even if the client waits for less."""


@dataclass(slots=True, eq=False)
class FetchCall:
    """One pending fetch request.

    strict: only leaders answer it.
    committed: it ends below the first undecided transaction.
    size: the partitions that count against its client's share.
    items: in a session, none until it is answered; then those that have records or an error.
    """

    exchange: Exchange
    items: list[FetchItem]
    deadline_ms: int
    strict: bool
    committed: bool
    size: int
    session: FetchSession | None = None
    bytes_max: int = FETCH_BYTES_MAX
    done: bool = False
    number: int = 0
    first: int = 0
    """Outside a session, the item from which the budget is spent. A fixed one would starve the
    last partitions of a reader that names them in the same order each time."""
    asked: set[LogId] = field(default_factory=set)
    """Partitions that are confirming their leadership before they deny the offset."""
    confirmed: set[LogId] = field(default_factory=set)
    """Partitions that have confirmed their leadership."""
    loading: set[LogId] = field(default_factory=set)
    """Partitions that wait for remote storage."""
    reported: dict[LogId, list[Any]] = field(default_factory=dict)
    """In a session, the results of partitions that stay in it."""
    kept: int = 0
    """The number of partitions that stay in the session after the answer."""
    quota: Budget | None = None
    """The quota that must have capacity before the fetch gets records."""
    counted: int = 0
    """The bytes that were taken from its quota before its frames were read."""

    @property
    def client(self) -> Client:
        return self.exchange.client


class _Answer(NamedTuple):
    """The result of one partition. If data is None, the frames still have to be read from disk."""

    fields: list[Any]
    data: bytes | None
    first: LogIndex = LogIndex(0)
    last: LogIndex = LogIndex(0)
    bytes_max: int = 0


def _is_news(answer: _Answer) -> bool:
    """Whether it has records or an error."""
    return answer.fields[0] != 0 or answer.data != b""


def _size(answer: _Answer) -> int:
    return answer.bytes_max if answer.data is None else len(answer.data)


def _for_clients(log_id: LogId, read: ReadResult) -> ReadResult:
    # Clients do not know gaps, the placeholders for frames that compaction has removed.
    return read._replace(data=without_gaps(log_id, read.data)) if read.may_have_gaps else read


class Fetches:
    """Answers fetch requests, and keeps those that wait for data by partition."""

    def __init__(
        self,
        env: Environment,
        clients: Clients,
        delays: QuotaThrottle,
        rng: random.Random,
        remote: RemoteReads,
    ) -> None:
        self._env = env
        self._remote = remote
        remote.on_loaded = self.wake
        self._delays = delays
        self._rng = rng
        self._over_quota: dict[Budget, dict[int, FetchCall]] = {}
        self._clients = clients
        self._short_of_capacity: dict[Client, dict[int, FetchCall]] = {}
        """Fetches, by number, that wait for earlier answers to be sent."""
        self.woken: dict[int, FetchCall] = {}
        """Fetches, by number, whose partitions have changed."""
        self._by_log: defaultdict[LogId, dict[int, FetchCall]] = defaultdict(dict)
        """Fetches outside of sessions."""
        self._sessions = FetchSessions()
        self._in_sessions: dict[int, FetchCall] = {}
        """The waiting request of each session, by number."""
        self._deadlines: list[tuple[int, int, FetchCall]] = []
        self._short_wait_until_ms = 0
        """The latest deadline of a fetch that waits for less than a tick."""
        self.due_ms: int | None = None
        """When `expire` is due, if that cannot wait for the next tick."""
        self._count = 0
        self._acl_version = 0
        env.registry.register(
            handlers={Fetch: self.handle},
            tick=self.tick,
            on_metadata=self._follow_acls,
            sizes={"fetch_session_partitions": self._sessions.count_partitions},
        )

    def _follow_acls(self) -> None:
        """Look at all waiting fetches again after a change of the ACLs."""
        version = self._env.metadata.acls.version
        if version != self._acl_version:
            self._acl_version = version
            for log_id in self._env.partitions:
                self.wake(log_id)

    def handle(self, exchange: Exchange, request: Fetch, *, strict: bool = True) -> None:
        """Answer at once if there is data or an error; otherwise when there is, or after the wait
        time.

        strict: see `FetchCall`.
        """
        items = request.items
        committed = request.isolation is not Isolation.UNCOMMITTED
        wait_ms = min(request.wait_ms, FETCH_WAIT_MS_MAX, exchange.request.ms_left)
        now_ms = self._env.now_ms
        call = FetchCall(exchange, items, now_ms + wait_ms, strict, committed, len(items))
        if exchange.send_later is not None:
            self._limit(call, request)
        if isinstance(request.session, InSession):
            self._enter(call, request.session)
        else:
            self._clients.take_fetch(exchange.client, call.size)
            if len(items) > 1:
                call.first = self._rng.randrange(len(items))
        self._start(call, now_ms)

    def _limit(self, call: FetchCall, request: Fetch) -> None:
        """Choose how a quota applies. The caller of a single read takes an empty answer for the
        end of the partition, so its answer is delayed instead, and kept small."""
        quota = self._delays.budget(call.client, Direction.READ)
        if isinstance(request.session, InSession):
            call.quota = quota
            call.exchange.send_later = None
        elif quota is not None:
            call.bytes_max = max(quota.rate // 10, 1)

    def _enter(self, call: FetchCall, step: InSession) -> None:
        """Make a call the request of its session. The one that has waited so far gets nothing."""
        session = self._sessions.of(call.client, step)
        call.size = self._sessions.size_after(session, step, call.items)
        earlier = self._in_sessions.get(session.call)
        if earlier is not None:
            self._leave(earlier, session, [], [])
            session = self._sessions.of(call.client, step)  # the cache may have had no capacity
        self._clients.take_fetch(call.client, call.size)
        self._sessions.change(session, step, call.items)
        call.session = session
        call.items = []
        call.bytes_max = step.bytes_max

    def _start(self, call: FetchCall, now_ms: int) -> None:
        if self._try_answer(call) or call.done:
            return
        if call.asked:
            call.deadline_ms = max(call.deadline_ms, now_ms + CONFIRM_MS)
        if call.loading and call.session is None:  # an empty answer could be taken for the end
            wait_ms = min(REMOTE_WAIT_MS, call.exchange.refusal_timeout_ms)
            call.deadline_ms = max(call.deadline_ms, now_ms + wait_ms)
        if call.deadline_ms <= now_ms:
            self._answer_empty(call)
            return
        self._count += 1
        call.number = self._count
        for item in call.items:
            self._by_log[item.log_id][call.number] = call
        if call.session is not None:
            call.session.call = call.number
            self._in_sessions[call.number] = call
        heapq.heappush(self._deadlines, (call.deadline_ms, call.number, call))
        if call.deadline_ms < now_ms + RAFT_TICK_MS:
            self._short_wait_until_ms = max(self._short_wait_until_ms, call.deadline_ms)
            self.due_ms = self._deadlines[0][0]
        if self._clients.capacity(call.client) <= 0:
            self._wait_for_capacity(call)
        elif call.quota is not None:
            self.woken[call.number] = call  # it can wait for its quota only with a number

    def wake(self, log_id: LogId) -> None:
        """Mark the partition's fetches to be checked, after new data or a change of its role."""
        waiting = self._by_log.get(log_id)
        if waiting:
            self.woken.update(waiting)
        for number in self._sessions.wake(log_id):
            self.woken[number] = self._in_sessions[number]

    def turn(self) -> None:
        """Check a limited number of changed fetches, so that heartbeats are not delayed."""
        for _ in range(min(len(self.woken), FETCHES_PER_TURN)):
            number = next(iter(self.woken))
            call = self.woken.pop(number)
            waits = number in self._short_of_capacity.get(call.client, ())
            if not waits and (call.done or self._try_answer(call)):
                self._forget(call)

    def tick(self) -> None:
        """Continue fetches whose clients have capacity again, and answer those that have timed
        out."""
        self.capacity_freed()
        self._sessions.expire(self._env.now_ms)
        self.expire()

    def expire(self) -> None:
        """Answer the fetches that have timed out."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][0] <= self._env.now_ms:
            _, _, call = heapq.heappop(deadlines)
            self._forget(call)
            if not call.done:
                self._answer_empty(call)
        has_short_wait = deadlines and deadlines[0][0] <= self._short_wait_until_ms
        self.due_ms = deadlines[0][0] if has_short_wait else None

    def capacity_freed(self) -> None:
        """Continue fetches, in order, whose clients have capacity for answers again."""
        for client, calls in list(self._short_of_capacity.items()):
            while calls and self._clients.capacity(client) > 0:
                call = calls.pop(next(iter(calls)))
                if call.done or self._try_answer(call):
                    self._forget(call)
            if not calls:
                self._short_of_capacity.pop(client, None)

    def _wait_for_capacity(self, call: FetchCall) -> None:
        self._short_of_capacity.setdefault(call.client, {})[call.number] = call

    def _forget(self, call: FetchCall) -> None:
        self._short_of_capacity.get(call.client, {}).pop(call.number, None)
        self.woken.pop(call.number, None)
        if call.quota is not None:
            self._over_quota.get(call.quota, {}).pop(call.number, None)
        for item in call.items:
            waiting = self._by_log.get(item.log_id)
            if waiting is not None:
                waiting.pop(call.number, None)
                if not waiting:
                    del self._by_log[item.log_id]

    def _try_answer(self, call: FetchCall) -> bool:
        """Answer if any partition has data or an error and the client has capacity for the
        answer."""
        budget = min(FETCH_BYTES_MAX, call.bytes_max, self._clients.capacity(call.client))
        if budget <= 0:
            if call.number:
                self._wait_for_capacity(call)
            return False
        if call.quota is not None:
            call.quota = self._delays.budget(call.client, Direction.READ)  # it may have changed
        if call.quota is not None:
            budget = min(budget, max(1, self._delays.pacer.capacity(call.quota, self._env.now_ms)))
        if call.session is not None:
            return self._try_due(call, call.session, budget)
        answers: list[_Answer] = []
        ready = False
        for item in call.items[call.first :] + call.items[: call.first]:
            answer = self._check_partition(call, item, min(item.bytes_max, budget))
            ready |= _is_news(answer)
            budget = max(budget - _size(answer), 0)
            answers.append(answer)
        answers = answers[-call.first :] + answers[: -call.first]
        logs = [item.log_id for item in call.items] if call.quota is not None else []
        if not ready or (logs and self._exceeds_quota(call, dict(zip(logs, answers, strict=True)))):
            return False
        self._answer(call, answers)
        return True

    def _try_due(self, call: FetchCall, session: FetchSession, budget: int) -> bool:
        """Look at the partitions that are due. Those beyond the budget come first next time."""
        news: dict[LogId, _Answer] = {}
        for log_id in list(session.due):
            item = session.items[log_id]
            answer = self._check_partition(call, item, min(item.bytes_max, budget))
            if _is_news(answer):
                news[log_id] = answer
                budget -= _size(answer)
                if budget <= 0:
                    break
            elif log_id not in call.asked or log_id in call.confirmed:
                del session.due[log_id]
        if not news or self._exceeds_quota(call, news):
            return False
        self._answer_changed(call, session, news)
        return True

    def _exceeds_quota(self, call: FetchCall, answers: dict[LogId, _Answer]) -> bool:
        """Whether these answers have to wait. If not, their expected size is counted."""
        quota = call.quota
        pacer = self._delays.pacer
        now_ms = self._env.now_ms
        if quota is None:
            return False
        sizes = [self._expected(log_id, answer) for log_id, answer in answers.items()]
        first = next(filter(None, sizes), 0)
        if first <= pacer.capacity(quota, now_ms):
            call.counted = sum(sizes)
            pacer.spend(quota, call.counted, now_ms)
            return False
        if call.number:
            self._over_quota.setdefault(quota, {})[call.number] = call
        else:
            self._delays.notify(call.client, [])
        pacer.want(quota, first, partial(self._quota_has_capacity, quota), now_ms)
        return True

    def _expected(self, log_id: LogId, answer: _Answer) -> int:
        """The size of an answer. From disk, it has at least one frame, of unknown size."""
        if answer.data is not None:
            return len(answer.data)
        log = self._env.partitions[log_id].log
        frames = log.last_index - log.first_index + 1
        return max(answer.bytes_max, log.size // frames)

    def _quota_has_capacity(self, quota: Budget) -> None:
        calls = list(self._over_quota.pop(quota, {}).items())
        self._rng.shuffle(calls)  # the first may take all
        self.woken.update(calls)

    def _answer_changed(
        self, call: FetchCall, session: FetchSession, news: dict[LogId, _Answer]
    ) -> None:
        """Answer with this news, and with the offsets of the other partitions that have changed."""
        for log_id in session.unreported:
            if log_id not in news:
                answer = self._check_partition(call, session.items[log_id], 0)
                if _is_news(answer):
                    news[log_id] = answer
                else:
                    call.reported[log_id] = answer.fields
        session.unreported = {}
        items = [session.items[log_id] for log_id in news]
        self._leave(call, session, items, list(news.values()))

    def _leave(
        self, call: FetchCall, session: FetchSession, items: list[FetchItem], answers: list[_Answer]
    ) -> None:
        """End the request of a session with the answers for these partitions, which leave it."""
        for item in items:
            self._sessions.take_out(session, item.log_id)
        call.kept = len(session.items)
        call.items = items
        self._in_sessions.pop(call.number, None)
        self._sessions.rest(session, self._env.now_ms)
        self._answer(call, answers)

    def _retry(self, call: FetchCall) -> None:
        """Check a fetch again after a partition has confirmed its leadership."""
        if not call.done:
            self._try_answer(call)

    def _check_partition(self, call: FetchCall, item: FetchItem, bytes_max: int) -> _Answer:
        client = call.exchange.client
        authorization = self._env.registry.authorization
        try:
            if not client.caller.is_trusted and authorization is not None:
                authorization.check_read(client, item.log_id)
        except Forbidden as refused:
            return _Answer(error_result(refused), b"")
        try:
            find = self._env.leader if call.strict else self._env.replica
            partition = find(item.log_id)
            if not self._awaits_confirmation(call, item, partition):
                partition.check_fetch(item.offset, item.fingerprint)
            try:
                return self._find(partition, item, bytes_max, committed=call.committed)
            except Loading:
                call.loading.add(item.log_id)
                return self._find(partition, item, 0, committed=call.committed)
        except AegisError as error:
            if item.log_id in self._env.partitions:
                # A recovery from a lost majority must not reuse offsets that a reader has passed.
                self._env.partitions[item.log_id].note_wanted(item.offset)
            return _Answer(error_result(error), b"")

    def _find(
        self, partition: Partition, item: FetchItem, bytes_max: int, *, committed: bool
    ) -> _Answer:
        end = partition.readable_end(committed=committed)
        fields: list[Any] = [0, partition.high_watermark, partition.log_start_offset, end]
        remote = partition.state.remote
        if item.offset >= end or bytes_max == 0:
            fields += [[], end]
            if remote.objects:
                fields += [0, partition.local_start_offset, remote.objects[-1].end.offset]
            return _Answer(fields, b"")
        old = None
        if remote.objects and item.offset < partition.local_start_offset:
            old = self._remote.read(partition, item.offset, bytes_max)
        if committed:
            aborted = partition.state.producers.aborted_ranges if old is None else old.aborted
            fields += aborted_for_fetch(aborted, item.offset, end if old is None else old.end)
        if fence := partition.state.fence.committed:
            fields += [fence] if committed else [[], None, fence]
        if old is not None:
            return _Answer(fields, _for_clients(item.log_id, old.frames).data)
        last = partition.applied
        try:
            first = partition.log.index_of_offset(item.offset)
            if end < partition.high_watermark:
                last = LogIndex(partition.log.index_of_offset(end) - 1)
        except Corruption as error:
            raise partition.integrity.unreadable(error) from error
        hot = partition.log.read_cached(first, last, bytes_max)
        return _Answer(
            fields, _for_clients(item.log_id, hot).data if hot else None, first, last, bytes_max
        )

    def _awaits_confirmation(self, call: FetchCall, item: FetchItem, partition: Partition) -> bool:
        """Whether the leader has to confirm its leadership before it denies an offset."""
        is_beyond = item.offset > partition.high_watermark
        if not call.strict or not is_beyond or item.log_id in call.confirmed:
            return False
        if item.log_id not in call.asked:
            call.asked.add(item.log_id)
            partition.after_read_index(
                partial(self._confirmed, call, item.log_id), lambda _: self._retry(call)
            )
        return True

    def _confirmed(self, call: FetchCall, log_id: LogId) -> None:
        """Note that this replica was the leader after the fetch arrived."""
        call.confirmed.add(log_id)
        self._retry(call)

    def _answer(self, call: FetchCall, answers: list[_Answer]) -> None:
        call.done = True
        if any(map(_size, answers)):
            self._env.active_ms = self._env.now_ms
        cold = [slot for slot, answer in enumerate(answers) if answer.data is None]
        if not cold:
            self._reply(
                call,
                [answer.fields for answer in answers],
                [answer.data or b"" for answer in answers],
            )
            return
        partitions = {slot: self._env.partitions[call.items[slot].log_id] for slot in cold}
        logs = {slot: partition.log for slot, partition in partitions.items()}
        budget = sum(answers[slot].bytes_max for slot in cold)
        # A read returns at least one frame, whatever its budget.
        size = max(budget, FRAME_BYTES_MAX)
        self._clients.set_aside(call.client, size)

        def read() -> dict[int, ReadResult | AegisError]:
            results: dict[int, ReadResult | AegisError] = {}
            left = budget
            for slot in sorted(cold, key=lambda slot: slot < call.first):
                answer = answers[slot]
                if left <= 0:
                    break  # a frame exceeded its share; the next fetch returns the others
                try:
                    capacity = min(answer.bytes_max, left)
                    # `read_range` would read the next frame, too, and find that it has no capacity.
                    result = logs[slot].read(answer.first, answer.last, capacity)
                    result = _for_clients(logs[slot].log_id, result)
                except AegisError as error:
                    results[slot] = error
                else:
                    results[slot] = result
                    left -= len(result.data)
            return results

        def done(results: dict[int, ReadResult | AegisError]) -> None:
            self._clients.set_aside(call.client, -size)
            fields = [answer.fields for answer in answers]
            parts: list[WireBuffer] = [answer.data or b"" for answer in answers]
            for slot, result in results.items():
                if isinstance(result, AegisError) and not self._env.has(partitions[slot]):
                    fields[slot] = error_result(
                        NotLeader("The replica was removed during the read.")
                    )
                elif isinstance(result, OffsetOutOfRange):
                    continue  # just deleted; the next fetch gets the new log start
                elif isinstance(result, Corruption):
                    fields[slot] = error_result(partitions[slot].integrity.unreadable(result))
                elif isinstance(result, AegisError):
                    fields[slot] = error_result(result)
                else:
                    parts[slot] = result.data
            self._reply(call, fields, parts)
            self.capacity_freed()

        self._env.transport.run_in_thread(read, done)

    def _answer_empty(self, call: FetchCall) -> None:
        if call.session is not None:
            self._answer_changed(call, call.session, {})
            return
        answers = [
            _Answer(error_result(self._remote.timeout_error()), b"")
            if item.log_id in call.loading
            else self._check_partition(call, item, 0)
            for item in call.items
        ]
        call.done = True
        self._reply(call, [answer.fields for answer in answers], [b"" for _ in answers])

    def _reply(self, call: FetchCall, results: list[list[Any]], parts: list[WireBuffer]) -> None:
        self._clients.give_back_fetch(call.client, call.size)
        if call.quota is not None and call.counted:
            more = sum(map(len, parts)) - call.counted
            self._delays.pacer.spend(call.quota, more, self._env.now_ms)
        if call.session is None:
            call.exchange.reply_raw([results], parts)
            return
        reported = call.reported
        call.reported = {}
        logs = [*(item.log_id for item in call.items), *reported]
        call.exchange.reply_raw([[*results, *reported.values()], logs, call.kept], parts)
