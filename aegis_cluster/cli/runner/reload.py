"""Notices changed source files, for `--reload`.

It looks at the directory instead of the imported modules, so it also notices the repair of a
program that could not be imported.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

LOOK_S: Final = 0.3
PAUSE_PER_SCAN: Final = 10
"""A large directory is looked at less often, so that this takes a tenth of a core at most."""
_SKIPPED: Final = {"__pycache__", "node_modules", "site-packages"}
_ENVIRONMENTS: Final = {"pyvenv.cfg", "conda-meta"}
"""A directory with one of these entries holds installed packages."""

Stamps = dict[str, tuple[int, int]]
"""The time and size of each file."""


class Sources:
    """The Python files below a directory, and some other files."""

    def __init__(self, root: Path, others: Sequence[Path] = ()) -> None:
        self._root = root
        self._others = others
        self._known = self._scan()

    async def watch(self, changed: Callable[[str], None]) -> None:
        """Call `changed` with the name of a changed file, once no other one is being written."""
        now = asyncio.get_running_loop().time
        last = self._known
        while True:
            begun = now()
            found = await asyncio.to_thread(self._scan)
            if found == last and found != self._known:
                path, _ = min(found.items() ^ self._known.items())
                self._known = found
                changed(path.removeprefix(f"{self._root}{os.sep}"))
            last = found
            await asyncio.sleep(max(LOOK_S, PAUSE_PER_SCAN * (now() - begun)))

    def _scan(self) -> Stamps:
        stamps = {}
        for path in (*self._python_files(), *map(os.path.abspath, self._others)):
            with suppress(OSError):  # an editor is replacing it
                found = os.stat(path)
                stamps[path] = found.st_mtime_ns, found.st_size
        return stamps

    def _python_files(self) -> Iterator[str]:
        for folder, folders, files in os.walk(self._root):
            if folder != str(self._root) and not _ENVIRONMENTS.isdisjoint([*folders, *files]):
                folders.clear()
                continue
            folders[:] = [name for name in folders if name[0] != "." and name not in _SKIPPED]
            for name in files:
                if name.endswith(".py") and name[0] != ".":
                    yield os.path.join(folder, name)
