"""Finds the parts of an application without starting them. It needs a dry run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.background.parts import Setup, flatten_runnables, is_runnable, run_function
from aegis_cluster.client.connection.dry_run import StartInDryRun, WriteInDryRun
from aegis_cluster.client.portal import Blocking, async_object_of
from aegis_cluster.client.service import BackgroundPart

if TYPE_CHECKING:
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.engine import StreamingEngine

SETUP_TIMEOUT_S: Final = 30.0
FUNCTION_TIMEOUT_S: Final = 3.0
"""Most functions among the parts work until they are cancelled."""


@dataclass
class FoundParts:
    """The planners of an application, and remarks on the parts that may be missing."""

    planners: list[Planner] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    async def add(self, parts: Iterable[object], engine: StreamingEngine) -> None:
        """Add these parts, and those that the functions among them return or start."""
        for given in flatten_runnables(parts):
            part: Any = async_object_of(given) if isinstance(given, Blocking) else given
            if isinstance(part, Setup):
                work = run_function(part.function, engine)
                await self.add_results(_name_of(part.function), work, engine)
            elif hasattr(part, "_planners"):
                self.planners += part._planners()  # noqa: SLF001
            elif is_runnable(part) and not isinstance(part, BackgroundPart):
                work = run_function(part, engine)
                await self.add_results(_name_of(part), work, engine, declares_parts=False)

    async def add_results(
        self,
        name: str,
        work: Awaitable[object],
        engine: StreamingEngine,
        *,
        declares_parts: bool = True,
    ) -> None:
        """Await a function of the application, and add the parts that it returns or starts.

        declares_parts: that is its purpose, so it gets a warning if it does not come that far.
        """
        remarks = self.warnings if declares_parts else self.notes
        timeout = asyncio.timeout(SETUP_TIMEOUT_S if declares_parts else FUNCTION_TIMEOUT_S)
        parts: list[object] = []
        try:
            async with timeout:
                parts.append(await work)
        except* StartInDryRun as starts:
            parts += (start.parts for start in _leaves(starts))
            self.notes.append(
                f"{name} starts parts itself. Any that it starts later are not shown."
            )
        except* WriteInDryRun:
            remarks.append(f"{name} was stopped at its first write, so its parts are not shown.")
        except* TimeoutError:
            if not timeout.expired():
                raise
            remarks.append(f"{name} has not returned, so any parts that it returns are not shown.")
        await self.add(parts, engine)


def _leaves(error: BaseException) -> list[Any]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]


def _name_of(function: Any) -> str:
    function = function.func if isinstance(function, partial) else function
    return f"{getattr(function, '__name__', function)}()"
