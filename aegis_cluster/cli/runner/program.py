"""The interface between the runner and a long-running command."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.errors import Unavailable

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from aegis_cluster.background.discovery import FoundParts
    from aegis_cluster.background.parts import Runnable
    from aegis_cluster.cli.runner.reporter import Reporter

SIGNALLED: Final = 128
"""Shells add a signal's number to this, for the exit code of a program that it has ended."""

Main = Callable[["StreamingEngine"], Coroutine[Any, Any, None]]


class Host(Protocol):
    """The process in which a program runs."""

    reporter: Reporter

    async def serve(
        self, engine: StreamingEngine, parts: Sequence[Runnable], helpers: Sequence[Runnable] = ()
    ) -> None:
        """Run parts until the command is stopped. Unless the program `restarts`, also until all
        have ended or one has failed.

        helpers: run beside them, and always restart.
        """


class Program(ABC):
    """The work that a command runs in each of its processes.

    name: what messages call it.
    restarts: whether failed parts and processes start again. Otherwise they end the command.
    stop_note: what to say at the first signal.
    files: those that `--reload` watches, besides Python files.
    """

    restarts = False
    stop_note = ""
    files: Sequence[Path] = ()

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def load(self) -> None:
        """Import the user's code, or read the settings. If this fails, a restart is called off."""

    @abstractmethod
    async def run(self, engine: StreamingEngine, host: Host) -> None:
        """Make the parts, and have the host serve them."""

    async def find_parts(self, engine: StreamingEngine) -> FoundParts:
        """Return the parts for `aegis plan`, without starting them."""
        raise NotImplementedError

    def run_loop(self, engine: StreamingEngine, main: Main) -> None:
        """In a child, open the engine and run `main` on its event loop."""
        asyncio.run(with_engine(engine, main))

    def report(self) -> None:  # noqa: B027 - most programs have no result
        """Print the result, once the engine is closed."""

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        """Return the exit code of a command that a signal has stopped."""
        return 0 if was_ready else SIGNALLED + signal


async def with_engine(engine: StreamingEngine, main: Main) -> None:
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(engine)
        except Unavailable as error:
            error.add_note("With --wait-for-cluster, this command waits until the cluster answers.")
            raise
        await main(engine)
