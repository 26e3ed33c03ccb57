"""The program of `aegis worker`: a user's parts, or a function that makes or runs them."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.loading import load_variable, users_code
from aegis_cluster.cli.runner.program import Program, with_engine
from aegis_cluster.client.portal import portal_of

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, sync
    from aegis_cluster.background.discovery import FoundParts
    from aegis_cluster.background.parts import Runnable
    from aegis_cluster.cli.runner.program import Host, Main

_WANTED: Final = "a Worker, a list of what Background runs, or a function of the engine"


class WorkerProgram(Program):
    """Runs a user's parts. The methods import the client, which the parent does not need."""

    restarts = True

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self.stop_note = f"{target} is finishing its running tasks; a second signal ends them."
        self._loaded: Any = None
        self._blocking: sync.StreamingEngine | None = None

    def load(self) -> None:
        from aegis_cluster.background.parts import is_task_function
        from aegis_cluster.client.service import BackgroundPart

        self._loaded = load_variable(self.name, example="app:jobs", kind=BackgroundPart)
        if is_task_function(self._loaded):
            raise click.BadParameter(f"{self.name} is one task; name its TaskQueue instead")
        if not callable(self._loaded):
            self._parts_in(self._loaded)

    def run_loop(self, engine: StreamingEngine, main: Main) -> None:
        """Blocking objects belong to the event loop of a blocking engine."""
        from aegis_cluster import sync
        from aegis_cluster.background.parts import flatten_runnables
        from aegis_cluster.client.portal import Blocking
        from aegis_cluster.client.user_functions import is_async
        from aegis_cluster.sync.engine import portal_and_engine

        blocking = [
            given for given in flatten_runnables([self._loaded]) if isinstance(given, Blocking)
        ]
        with users_code(self.name):
            if callable(self._loaded) and not is_async(self._loaded):
                with sync.StreamingEngine(engine) as self._blocking:
                    portal_and_engine(self._blocking)[0].run(main(engine))
            elif blocking:
                portal_of(blocking[0]).run(with_engine(engine, main))
            else:
                super().run_loop(engine, main)

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        loaded = self._loaded
        if callable(loaded):
            loaded = await self._call(loaded, engine)
            if loaded is None and host.reporter.status.queues:  # it has run them itself
                return
        await host.serve(engine, self._parts_in(loaded))

    async def find_parts(self, engine: StreamingEngine) -> FoundParts:
        from aegis_cluster.background.discovery import FoundParts

        async def declared() -> object:
            loaded = await self._call(self._loaded, engine)
            return None if loaded is None else self._listed(loaded)

        found = FoundParts()
        with users_code(self.name):
            if callable(self._loaded):
                await found.add_results(self.name, declared(), engine)
            else:
                await found.add(self._listed(self._loaded), engine)
        return found

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        return 0

    async def _call(self, function: Any, engine: StreamingEngine) -> object:
        from aegis_cluster.background.parts import accepts_arguments
        from aegis_cluster.client.session import CURRENT_FUNCTION_NAME

        given = [self._blocking or engine] if accepts_arguments(function, engine) else []
        before = CURRENT_FUNCTION_NAME.set(self.name)
        try:
            loaded = (
                await asyncio.to_thread(function, *given) if self._blocking else function(*given)
            )
            while inspect.isawaitable(loaded):
                loaded = await loaded
        finally:
            CURRENT_FUNCTION_NAME.reset(before)
        return loaded

    def _parts_in(self, loaded: object) -> list[Runnable]:
        return [_with_own_run(part) for part in self._listed(loaded)]

    def _listed(self, loaded: object) -> list[Runnable]:
        """Return the parts in a user's value. Raises `BadParameter`, `Misuse`."""
        from aegis_cluster.background.parts import checked_runnables, flatten_runnables, is_runnable
        from aegis_cluster.sync.background import asyncio_form

        listed = [asyncio_form(given) for given in flatten_runnables([loaded])]
        if not listed or not all(map(is_runnable, listed)):
            from aegis_cluster.event import Projection

            text = f"{self.name} gives {loaded!r:.60}, not {_WANTED}"
            kinds = (given if isinstance(given, type) else type(given) for given in listed)
            if any(issubclass(kind, Projection) for kind in kinds):
                text += ". For a projection, name a function that returns its ProjectionRunner"
            raise click.BadParameter(text)
        if any(map(inspect.iscoroutine, listed)):
            raise click.BadParameter("a coroutine cannot restart; list `work`, not `work()`")
        return checked_runnables(listed)


def _with_own_run(part: Runnable) -> Runnable:
    """Run an application's subclass of `Worker` or `Schedule` by the `run` that it defines."""
    from aegis_cluster import Schedule, Worker

    if isinstance(part, Worker | Schedule):
        run = type(part).run
        if not run.__module__.startswith("aegis_cluster."):
            return partial(run, part)  # type: ignore[arg-type]
    return part
