"""How the commands that change an archive keep out of each other's way, without a lock.

The idea: each writes a file of its own, renews it, and only then looks for those of the others. So
of two commands, at least one sees the other. The file of a killed command grows old. Ages are taken
from the archive's clock.

The rule it protects: no chunk is removed while a backup that may use it is being taken.
"""

from __future__ import annotations

import asyncio
import uuid
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.tasks import meanwhile
from aegis_cluster.errors import StorageFailed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from aegis_cluster.backup.archive import Archive

FOLDER: Final = "running"
CREATING: Final = "create"
REMOVING: Final = "remove"
RENEW_S: Final = 3.0
DEAD_S: Final = 30.0
LOOK_S: Final = 0.5


class Presence:
    """The file of this command."""

    def __init__(self, archive: Archive, kind: str) -> None:
        self._archive = archive
        self._name = f"{FOLDER}/{kind}-{uuid.uuid4().hex[:8]}"
        self._now = asyncio.get_running_loop().time
        self._renewed_s = self._now()
        self._has_lapsed = False
        self._stop = asyncio.Event()

    @property
    def has_lapsed(self) -> bool:
        """Whether others may have taken this command for dead, now or earlier."""
        return self._has_lapsed or self._now() - self._renewed_s > DEAD_S / 2

    @asynccontextmanager
    async def kept(self) -> AsyncIterator[Presence]:
        """Raises `StorageFailed`."""
        await self._write()
        async with meanwhile(self._renew()) as (renewing,):
            try:
                yield self
            finally:
                self._stop.set()
                await renewing  # a write that is under way would bring the file back
                with suppress(StorageFailed):
                    await asyncio.to_thread(self._archive.delete, self._name)

    async def _renew(self) -> None:
        while not self._stop.is_set():
            try:
                await asyncio.wait_for(self._stop.wait(), RENEW_S)
            except TimeoutError:
                with suppress(StorageFailed):  # the command meets the failure itself
                    await self._write()

    async def _write(self) -> None:
        begun_s = self._now()
        await asyncio.to_thread(self._archive.write, self._name, b"")
        self._has_lapsed, self._renewed_s = self.has_lapsed, begun_s

    async def others(self, kind: str) -> dict[str, float]:
        """Return the living commands of a kind, each with the time of its file."""
        return await asyncio.to_thread(self._others, kind)

    def _others(self, kind: str) -> dict[str, float]:
        times = {entry.name: entry.modified_s for entry in self._archive.entries(FOLDER)}
        now_s, living = times.pop(self._name, float("-inf")), {}
        for name, time_s in times.items():
            if name.startswith((f"{FOLDER}/{CREATING}-", f"{FOLDER}/{REMOVING}-")):
                if now_s - time_s > DEAD_S:
                    self._archive.delete(name)
                elif name.startswith(f"{FOLDER}/{kind}-"):
                    living[name] = time_s
        return living

    async def outlast(self, kind: str) -> None:
        """Wait until no command of a kind is at work."""
        while await self.others(kind):  # noqa: ASYNC110 - other processes end
            await asyncio.sleep(LOOK_S)
