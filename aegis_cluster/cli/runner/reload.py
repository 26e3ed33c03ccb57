"""Notices changed source files, for `--reload`.

It watches the directory instead of the imported modules, so it also notices the repair of a
program that could not be imported.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from watchfiles import awatch

_SKIPPED: Final = {"__pycache__", "node_modules", "site-packages"}

logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it would log every change


class Sources:
    """The Python files below a directory, and some other files."""

    def __init__(self, root: Path, others: Sequence[Path] = ()) -> None:
        self._root = root
        self._others = {Path(os.path.realpath(path)) for path in others}

    async def watch(self, changed: Callable[[str], None]) -> None:
        """Call `changed` with the name of a changed file, once no other one is being written."""

        async def follow(folder: Path) -> None:
            async for changes in awatch(
                folder,
                watch_filter=lambda _, path: self._includes(Path(path)),
                recursive=folder == self._root,
                ignore_permission_denied=True,
            ):
                changed(min(path for _, path in changes).removeprefix(f"{self._root}{os.sep}"))

        # An editor may replace a file, which would end a watch of the file itself.
        outside = {path.parent for path in self._others if not path.is_relative_to(self._root)}
        await asyncio.gather(*map(follow, [self._root, *filter(Path.is_dir, outside)]))

    def _includes(self, path: Path) -> bool:
        if path in self._others:
            return True
        if path.suffix != ".py" or not path.is_relative_to(self._root):
            return False
        parts = path.relative_to(self._root).parts
        return not any(part.startswith(".") or part in _SKIPPED for part in parts)
