"""The processes around a database and its feed, which are restarted when they die."""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    import subprocess
    from collections.abc import Callable, Iterator

    Start = Callable[[], subprocess.Popen[bytes]]

END_S: Final = 30.0
"""The time that a process has to end gracefully."""


@dataclass(slots=True)
class _RestartedProcess:
    start: Start
    process: subprocess.Popen[bytes]


class Programs:
    """All processes by kind: connectors, mirrors, writers, …

    They die with the thread that starts them, so call `begin` and `keep_up` from the main thread.
    """

    def __init__(self) -> None:
        self._kept: dict[str, list[_RestartedProcess]] = defaultdict(list)
        self._resting: set[str] = set()

    def begin(self, kind: str, *starts: Start) -> None:
        """Start a process with each of these functions, and keep it running."""
        self._kept[kind] += [_RestartedProcess(start, start()) for start in starts]

    def keep_up(self) -> None:
        """Restart all processes that have ended."""
        for kind in self._kept.keys() - self._resting:
            for kept in self._kept[kind]:
                if kept.process.poll() is not None:
                    kept.process = kept.start()

    def kill(self, kind: str, rng: random.Random) -> None:
        """Kill one process of a kind."""
        process = rng.choice(self._kept[kind]).process
        process.kill()
        process.wait()

    @contextmanager
    def resting(self, *kinds: str) -> Iterator[None]:
        """Stop all processes of these kinds gracefully; after the block, `keep_up` restarts
        them."""
        self._resting |= {*kinds}
        try:
            processes = [kept.process for kind in kinds for kept in self._kept.get(kind, ())]
            for process in processes:
                process.terminate()
            for process in processes:
                process.wait(END_S)
            yield
        finally:
            self._resting -= {*kinds}

    def end(self, *kinds: str) -> None:
        """Kill all processes of these kinds, or of all kinds, for good."""
        for kind in kinds or [*self._kept]:
            for kept in self._kept.pop(kind, []):
                kept.process.kill()
                kept.process.wait()
