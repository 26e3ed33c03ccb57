"""Small values that expire, and that all gateways of a cluster share through its metadata.

The dashboard is needed most while the cluster is broken. So a note that the controller does not
take in time, or before `finalize`, holds on this gateway alone until it does.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.errors import AegisError, Refused
from aegis_cluster.limits import NOTES_MAX
from aegis_cluster.versions import GATEWAY_NOTES, supports_feature
from aegis_cluster.wire.messages.notes import AskNote, Note, SetNote

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.session import Session

ANSWER_S: Final = 2.0
RETRY_S: Final = 5.0


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Notes:
    """The notes as one gateway sees them.

    session: None keeps all notes in this process.
    """

    def __init__(self, session: Session | None) -> None:
        self._session = session
        self._own: dict[str, Note] = {}
        """Those that the cluster lacks, the oldest first. An empty value hides the cluster's."""
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.close()

    async def get(self, key: str) -> bytes | None:
        """Return the value of a note. Raises `Unavailable` if no node answers."""
        note = self._own.get(key) or await self._ask(key)
        return note.value or None if note is not None and note.expires_ms > now_ms() else None

    async def add(self, note: Note) -> bool:
        """Store a note unless its key has one. Returns whether it was stored."""
        if self._has_own(note.key):
            return False
        try:
            is_shared = await self._send(note, replaces=False)
        except Refused:
            return False
        if is_shared:
            self._own.pop(note.key, None)
        elif self._has_own(note.key):  # meanwhile
            return False
        else:
            self._keep(note)
            self._tasks.once("share", self._share_later)
        return True

    async def replace(self, note: Note) -> None:
        """Store a note; an empty value removes it. If the controller does not answer, it is told
        later."""
        self._keep(note)
        if not await self._share(note):
            self._tasks.once("share", self._share_later)

    def _has_own(self, key: str) -> bool:
        note = self._own.get(key)
        return note is not None and bool(note.value) and note.expires_ms > now_ms()

    def _keep(self, note: Note) -> None:
        self._own.pop(note.key, None)
        self._own[note.key] = note
        while (oldest := next(iter(self._own.values()))) is not note:
            if len(self._own) <= NOTES_MAX and oldest.expires_ms > now_ms():
                break
            del self._own[oldest.key]

    async def _share(self, note: Note) -> bool:
        sent = note if note.value else note._replace(expires_ms=0)
        is_shared = await self._send(sent, replaces=True)
        if is_shared and self._own.get(note.key) is note:
            del self._own[note.key]
        return is_shared

    async def _share_later(self) -> None:
        while self._own and self._session is not None:
            note = next(iter(self._own.values()))
            if note.expires_ms <= now_ms():
                del self._own[note.key]
            elif not await self._share(note):
                await asyncio.sleep(RETRY_S)

    async def _cluster(self) -> ClusterClient | None:
        """Return the cluster, if it stores notes. Raises `Unavailable`."""
        if self._session is None:
            return None
        cluster = self._session.cluster
        if not supports_feature(GATEWAY_NOTES, cluster.metadata.release):
            await cluster.refresh([], cluster.deadline_in(ANSWER_S))  # it may have been finalized
        return cluster if supports_feature(GATEWAY_NOTES, cluster.metadata.release) else None

    async def _send(self, note: Note, *, replaces: bool) -> bool:
        """Return whether the cluster has taken a note. Raises `Refused` if its key has another."""
        try:
            if (cluster := await self._cluster()) is None:
                return False
            await cluster.ask_controller(
                SetNote(note, now_ms(), replaces), cluster.deadline_in(ANSWER_S)
            )
        except AegisError as error:
            if "key" in error.details:
                raise
            return False
        return True

    async def _ask(self, key: str) -> Note | None:
        if (cluster := await self._cluster()) is None:
            return None
        note = (await cluster.ask_any(AskNote(key), cluster.deadline_in(ANSWER_S))).note
        if note is None:  # that node may lag behind
            with suppress(AegisError):
                deadline = cluster.deadline_in(ANSWER_S)
                note = (await cluster.ask_controller(AskNote(key), deadline)).note
        return note
