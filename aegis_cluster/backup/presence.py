"""Heartbeat files, by which commands that change a backup archive exclude each other.

The idea: each writes a file of its own, renews it, and only then looks for those of the others. So
of two commands, at least one sees the other. The file of a killed command grows old. Ages are taken
from the archive's clock.

The rule it protects: no data file is removed while a backup that may use it is being taken.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.errors import StorageFailed

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive

FOLDER: Final = "running"
CREATING: Final = "create"
REMOVING: Final = "remove"
RENEW_S = 3.0
DEAD_S = 30.0
LOOK_S: Final = 0.5
"""The interval at which the files of other commands are polled."""

log = logging.getLogger(__name__)


class ArchiveLockFile:
    """The file of this command. The plain methods block."""

    def __init__(self, archive: Archive, kind: str) -> None:
        self._archive = archive
        self._name = f"{FOLDER}/{kind}-{uuid.uuid4().hex[:8]}"
        self._renewed_s = time.time()
        """The last renewal, by the wall clock, which goes on while the machine is suspended."""
        self._has_lapsed = False
        self._stop = asyncio.Event()
        self._seen: dict[tuple[str, float], float] = {}
        """When each file and its time were first listed, by this machine's clock."""
        self.is_announced = True
        """False if the archive has rejected the file, so that others may not see this command."""

    @property
    def has_lapsed(self) -> bool:
        """Whether others may have taken this command for dead, now or earlier."""
        return self._has_lapsed or abs(time.time() - self._renewed_s) > DEAD_S / 2

    @asynccontextmanager
    async def kept(self, *, is_optional: bool = False) -> AsyncIterator[ArchiveLockFile]:
        """Keep the file during a block. Raises `StorageFailed`, unless the file is optional."""
        try:
            await asyncio.to_thread(self.renew)
        except asyncio.CancelledError:
            self._archive.stop_retries()
            raise
        except StorageFailed:
            if not is_optional:
                raise
            self.is_announced = False
        async with background_tasks(self._keep_renewing()) as (renewing,):
            try:
                yield self
            finally:
                self._stop.set()
                self._archive.stop_retries()
                await renewing  # a write that is under way would bring the file back
                with suppress(StorageFailed):
                    await asyncio.to_thread(self._archive.delete, self._name)

    async def _keep_renewing(self) -> None:
        while not self._stop.is_set():
            try:
                await asyncio.wait_for(self._stop.wait(), RENEW_S)
            except TimeoutError:
                with suppress(StorageFailed):  # the command meets the failure itself
                    await asyncio.to_thread(self.renew)

    def renew(self) -> None:
        attempts_s: list[float] = []
        self._archive.write(self._name, b"", lambda: attempts_s.append(time.time()))
        self._has_lapsed = self.has_lapsed
        self._renewed_s = attempts_s[-1]

    def begin_again(self) -> None:
        """Forget a lapse, for a command that then looks for the others again."""
        try:
            self.renew()
        except StorageFailed:
            self.is_announced = False
        self._has_lapsed = False

    def others(self, kind: str) -> dict[str, float]:
        """Return the living commands of a kind, each with the time of its file."""
        times = {entry.name: entry.modified_s for entry in self._archive.entries(FOLDER)}
        now_s = times.pop(self._name, float("-inf"))
        local_s = time.monotonic()
        living = {}
        dead = []
        for name, time_s in times.items():
            if name.startswith((f"{FOLDER}/{CREATING}-", f"{FOLDER}/{REMOVING}-")):
                # Without a file of our own the archive's time is unknown, so we watch the others.
                unchanged_s = local_s - self._seen.setdefault((name, time_s), local_s)
                if now_s - time_s > DEAD_S or (unchanged_s > DEAD_S and not self.is_announced):
                    dead.append(name)
                elif name.startswith(f"{FOLDER}/{kind}-"):
                    living[name] = time_s
        with suppress(StorageFailed):  # credentials for backups often may not delete
            self._archive.delete(*dead)
        return living

    async def wait_for_others(self, kind: str) -> None:
        """Wait until no command of a kind is at work."""
        if await asyncio.to_thread(self.others, kind):
            log.warning("Waiting for a removal from %s, which runs or was killed.", self._archive)
        while await asyncio.to_thread(self.others, kind):  # noqa: ASYNC110 - other processes end
            await asyncio.sleep(LOOK_S)
