"""Warnings about a state that lasts: the first one at once, then at most one a minute."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from logging import Logger

EVERY_S: Final = 60.0


class RepeatedWarning:
    """Logs the warnings of one object, on its event loop or in a helper thread."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._next_at: dict[str, float] = {}

    def warn(self, kind: str, text: str) -> None:
        """Log a warning, unless there was one of this kind in the last minute."""
        try:
            now = asyncio.get_running_loop().time()  # simulations have their own clock
        except RuntimeError:
            now = time.monotonic()
        if now >= self._next_at.get(kind, now):
            self._next_at[kind] = now + EVERY_S
            self._log.warning("%s", text)
