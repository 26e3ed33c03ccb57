"""Decides which events of one process reach the audit topic, and when. It has no clock.

The idea: a refusal is recorded at once, and its repeats as one entry with their number every
`REPEAT_MS`. Refusals and administrative changes have separate queues and rates, and each user only
a part of each queue.

The rule it protects: memory and rate are bounded, and every event is counted in some entry.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from aegis_cluster.security.acl.authorizer import AccessResult, AuditEvent
from aegis_cluster.wire.messages.audit import (
    DETAIL_CHARS_MAX,
    ENTRIES_MAX,
    TEXT_CHARS_MAX,
    AuditEntry,
    AuditKind,
    Event,
)

REPEAT_MS: Final = 10_000
REFUSALS_PER_S: Final = 20
REFUSALS_MAX: Final = 1_000
CHANGES_PER_S: Final = 200
CHANGES_MAX: Final = 20_000
# `LATER_CANCEL` is the request that cancels a delayed message.
ROUTINE: Final = ("LATER_CANCEL", "OffsetCommit")
"""Changes that applications make all day. Their repeats are summed, as those of refusals are."""
USER_SHARE: Final = 4
"""One user can fill a quarter of a queue."""


@dataclass(slots=True)
class _RepeatedEvent:
    """A repeated event.

    times: since the last entry.
    due_ms: the earliest time for the next one.
    """

    times: int
    first_ms: int
    due_ms: int


class _LimitedQueue:
    def __init__(self, per_s: int, most: int, repeat_ms: int) -> None:
        self.seen: dict[Event, _RepeatedEvent] = {}
        self._per_s = per_s
        self._most = most
        self._repeat_ms = repeat_ms
        self._by_user: Counter[str] = Counter()
        self._second = -1
        self._taken = 0

    def add(self, event: Event, times: int, at_ms: int) -> bool:
        seen = self.seen.get(event)
        if seen is None:
            is_full = len(self.seen) >= self._most
            if is_full or self._by_user[event.user] >= self._most // USER_SHARE:
                return False
            seen = self.seen[event] = _RepeatedEvent(0, at_ms, at_ms)
            self._by_user[event.user] += 1
        if not seen.times:
            seen.first_ms = at_ms
        seen.times += times
        return True

    def take(self, most: int, now_ms: int) -> list[AuditEntry]:
        if now_ms // 1_000 != self._second:
            self._second = now_ms // 1_000
            self._taken = 0
        most = min(most, self._per_s - self._taken)
        entries: list[AuditEntry] = []
        if most > 0:
            for event, seen in list(self.seen.items()):
                if seen.due_ms > now_ms:
                    continue
                if seen.times and len(entries) == most:
                    break
                del self.seen[event]
                if seen.times:
                    entries.append(AuditEntry(event, seen.times, max(0, now_ms - seen.first_ms)))
                if seen.times and self._repeat_ms:
                    self.seen[event] = _RepeatedEvent(0, now_ms, now_ms + self._repeat_ms)
                elif (count := self._by_user.pop(event.user)) > 1:
                    self._by_user[event.user] = count - 1
        self._taken += len(entries)
        return entries


class AuditQueue:
    """The events that wait for the audit topic."""

    def __init__(self) -> None:
        self._changes = _LimitedQueue(CHANGES_PER_S, CHANGES_MAX, 0)
        self._refusals = _LimitedQueue(REFUSALS_PER_S, REFUSALS_MAX, REPEAT_MS)
        self._left_out = _LimitedQueue(len(AuditKind), 100, REPEAT_MS)

    def __bool__(self) -> bool:
        return bool(self._changes.seen or self._refusals.seen or self._left_out.seen)

    def record(self, event: Event, now_ms: int, times: int = 1) -> None:
        texts = (_cut(text, TEXT_CHARS_MAX) for text in event[1:-1])
        event = Event(event.kind, *texts, _cut(event.detail, DETAIL_CHARS_MAX))  # type: ignore[call-arg]
        is_single = event.kind is AuditKind.CHANGE and event.request not in ROUTINE
        queue = self._changes if is_single else self._refusals
        if event.kind is AuditKind.LEFT_OUT:
            self._left_out.add(event, times, now_ms)
        elif not queue.add(event, times, now_ms):
            self._left_out.add(
                Event(AuditKind.LEFT_OUT, "", "", detail=event.kind.value), times, now_ms
            )

    def take(self, now_ms: int) -> list[AuditEntry]:
        """Return the entries that are due, as many as fit one request."""
        entries = self._left_out.take(ENTRIES_MAX, now_ms)
        entries += self._refusals.take(ENTRIES_MAX - len(entries), now_ms)
        return entries + self._changes.take(ENTRIES_MAX - len(entries), now_ms)


def event_of(event: AuditEvent, listener: str) -> Event:
    """The event for what an authorizer has reported."""
    kind = (
        AuditKind.CHANGE if event.outcome is AccessResult.DONE else AuditKind(event.outcome.value)
    )
    (user, host, _) = event.caller
    need = event.need
    detail = event.detail or (f"by the ACL: {event.rule}" if event.rule else "")
    operation = need.operation.value
    resource = need.kind.value
    return Event(
        kind,
        user,
        event.listener or listener,
        host,
        event.request,
        operation,
        resource,
        need.name,
        detail,
    )


def _cut(text: str, most: int) -> str:
    text = text if len(text) <= most else text[: most - 1] + "…"
    return text if text.isascii() else text.encode(errors="replace").decode()
