"""A share group member's consumer of one queue, with the messages it holds at this gateway.

Kafka's acknowledgements name only offsets, so the number of each delivery is kept here. The
coordinator alone knows whether its lock still holds.

A queue holds a share group's delivery state for one topic, and is identified by a token. An `Offer`
reports to its coordinator which offsets of a log hold messages, and a *mark* (`SettleRange`)
reports the outcome for a range of them. `GATEWAY_PREFIX` distinguishes a gateway's consumers from
native ones.
"""

from __future__ import annotations

import contextlib
import itertools
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.share import queues
from aegis_cluster.limits import GROUP_NAME_CHARS_MAX, SUBSCRIPTION_IN_FLIGHT_MAX
from aegis_cluster.wire.messages.subscriptions import (
    GATEWAY_PREFIX,
    LeaveSubscription,
    Offer,
    PollSubscription,
    SettleMessages,
    SettleRange,
)

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun, OpenReply, Range

SETTLE_S: Final = 10.0
KEPT_S: Final = 60.0
"""A delivery is remembered for this time after its lock should have ended. A new coordinator
prolongs locks."""


@dataclass(eq=False)
class SharedQueue:
    """The state of a queue that the members at this gateway share.

    scans: by log, where the next offer begins, and whether it is needed now.
    """

    topic: str
    group: str
    opened: OpenReply
    scans: dict[LogId, tuple[int, bool]] = field(default_factory=dict)


class ShareConsumer:
    """A member's consumer of a queue. Its calls must not overlap. They raise `AegisError`."""

    def __init__(self, gateway: Gateway, queue: SharedQueue, member: str, client: str) -> None:
        self.queue = queue
        self._gateway = gateway
        name = f"{GATEWAY_PREFIX}{member:.200}/{uuid.uuid4().hex[:12]}"
        self._key = queue.topic, queue.group, queue.opened.token, name
        self._client = client[:GROUP_NAME_CHARS_MAX]
        self._numbers = itertools.count(1)
        self._held: dict[LogId, dict[int, tuple[int, float]]] = {}
        """The number of each delivery, and when it is forgotten."""
        self._sweep_at = self._locked_until = 0.0

    async def poll(
        self, offers: Sequence[Offer], want: int, *, whole: bool
    ) -> Sequence[DeliveredRun]:
        """Lock messages of the offers' logs. `hold` or `settle` must follow."""
        want = min(want, SUBSCRIPTION_IN_FLIGHT_MAX)
        poll = PollSubscription(*self._key, self._client, next(self._numbers), want, (), "")
        poll.offers = tuple(offers)
        poll.whole = whole
        reply = await queues.ask(self._gateway, poll)
        self.queue.opened.rules = reply.rules
        self.queue.scans.update(zip((offer.log for offer in offers), reply.scans, strict=False))
        return reply.runs

    def hold(self, runs: Iterable[DeliveredRun | SettleRange]) -> None:
        """Remember messages that the member gets."""
        now = self._gateway.cluster.now()
        lock_end = now + self.queue.opened.rules.ack_timeout_ms / 1000
        if now >= self._sweep_at:
            self._sweep_at = now + KEPT_S
            for log, held in self._held.items():
                self._held[log] = {at: entry for at, entry in held.items() if entry[1] > now}
        for run in runs:
            entries = dict.fromkeys(range(run.first, run.end), (run.count, lock_end + KEPT_S))
            self._held.setdefault(run.log, {}).update(entries)
            self._locked_until = lock_end

    @property
    def has_locks(self) -> bool:
        return self._gateway.cluster.now() < self._locked_until and any(self._held.values())

    async def keep_alive(self) -> None:
        """The coordinator lists only the consumers that it hears from."""
        await self.poll([Offer(log) for log in self._held], 0, whole=False)

    def marks(self, kind: str, log: LogId, first: int, end: int) -> list[SettleRange] | None:
        """Return the marks for these offsets; None unless the member has got them all."""
        held = self._held.get(log, {})
        if end - first > len(held) or not all(map(held.__contains__, range(first, end))):
            return None
        return _marks(kind, log, ((offset, held[offset][0]) for offset in range(first, end)))

    def all_marks(self, kind: str, logs: Iterable[LogId] | None = None) -> list[SettleRange]:
        """Return the marks for all that the member holds in these logs; None: in any."""
        marks = []
        for log in self._held if logs is None else logs:
            held = sorted(self._held.get(log, {}).items())
            marks += _marks(kind, log, ((offset, count) for offset, (count, _) in held))
        return marks

    async def settle(self, marks: Sequence[SettleRange]) -> list[Range]:
        """Pass on the outcomes of messages, and return those whose locks have ended."""
        refused: list[Range] = []
        for part in _in_parts(marks):
            request = SettleMessages(*self._key, next(self._numbers), part)
            ended = (await queues.ask(self._gateway, request, SETTLE_S)).refused
            self.hold(mark for mark in part if mark.kind == "extend")
            self.forget([*ended, *(mark for mark in part if mark.kind != "extend")])
            refused += ended
        return refused

    def forget(self, runs: Iterable[Range | SettleRange]) -> None:
        for run in runs:
            held = self._held.get(run.log, {})
            for offset in range(run.first, run.end):
                held.pop(offset, None)

    async def leave(self) -> None:
        """Give back all messages. If that fails, their locks end by themselves."""
        self._locked_until = 0.0
        with contextlib.suppress(AegisError):
            await self.settle(self.all_marks("nack"))  # a new coordinator does not know the holder
            await queues.ask(self._gateway, LeaveSubscription(*self._key))


def marks_of(kind: str, runs: Iterable[DeliveredRun], reason: str = "") -> list[SettleRange]:
    return [SettleRange(kind, run.log, run.first, run.end, run.count, 0, reason) for run in runs]


def _marks(kind: str, log: LogId, counts: Iterable[tuple[int, int]]) -> list[SettleRange]:
    """Return the marks that settle these offsets.

    counts: rising offsets, each with the number of its delivery.
    """
    marks: list[SettleRange] = []
    for offset, count in counts:
        last = marks[-1] if marks else None
        is_next = last is not None and (last.end, last.count) == (offset, count)
        if last is not None and is_next and offset - last.first < SUBSCRIPTION_IN_FLIGHT_MAX:
            last.end += 1
        else:
            marks.append(SettleRange(kind, log, offset, offset + 1, count, 0, ""))
    return marks


def _in_parts(marks: Sequence[SettleRange]) -> list[tuple[SettleRange, ...]]:
    parts: list[list[SettleRange]] = []
    capacity = 0
    for mark in marks:
        if mark.end - mark.first > capacity:
            parts.append([])
            capacity = SUBSCRIPTION_IN_FLIGHT_MAX
        parts[-1].append(mark)
        capacity -= mark.end - mark.first
    return list(map(tuple, parts))
