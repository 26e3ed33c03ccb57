"""An archive in memory."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from aegis_cluster.archives.archive import ArchiveEntry, no_check


class MemoryArchive:
    """See `Archive`. Its times are simulated within a simulation."""

    parallel_reads = 1  # a simulation has no threads
    has_cold_storage = False

    def __init__(self) -> None:
        self.files: dict[str, tuple[bytes, float]] = {}
        self.before_change: Callable[[str], None] = lambda _: None
        """Gets the name of a file that is about to be written or removed."""

    def __str__(self) -> str:
        return "memory"

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        for name, (data, modified_s) in list(self.files.items()):
            if name.startswith(f"{folder}/"):
                yield ArchiveEntry(name, len(data), modified_s)

    def read(self, name: str) -> bytes | None:
        return self.files[name][0] if name in self.files else None

    def folders(self, folder: str) -> list[str]:
        names = (entry.name.removeprefix(f"{folder}/") for entry in self.entries(folder))
        return sorted({name.partition("/")[0] for name in names if "/" in name})

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        return self.files[name][0][start : start + size] if name in self.files else None

    def forget_folder(self, folder: str) -> None:
        """Memory has no empty folders."""

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        check()
        self.before_change(name)
        self.files[name] = (bytes(data), time.time())

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        for name in names:
            check()
            self.before_change(name)
            self.files.pop(name, None)

    def stop_retries(self) -> None:
        """Memory makes no retries."""
