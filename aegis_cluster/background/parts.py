"""The kinds of work that a `Background` accepts, and how it runs an application's own functions.

Each item of work is a *part*. A `Service` is the running form of one. A `Background` is the
async context manager that runs parts during its block.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics import signatures
from aegis_cluster.client.connection.in_flight import IN_FLIGHT, RequestCount
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.session import CURRENT_FUNCTION_NAME
from aegis_cluster.client.user_functions import call, is_async, keep_finished_result
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition


class Setup:
    """Runs an async function to its end, and then starts the parts that it returns, if any:
    `async with Background(engine, Setup(parts)):`. Later parts and the block begin after that.
    Entering the block raises the function's error.

    function: takes the engine or nothing. It is not called again when a part restarts.

    Raises `Misuse` for anything else.
    """

    def __init__(
        self,
        function: Callable[[StreamingEngine], Awaitable[object]] | Callable[[], Awaitable[object]],
    ) -> None:
        if not (
            is_async(function)
            and (accepts_arguments(function) or accepts_arguments(function, "engine"))
        ):
            raise Misuse(
                f"Setup got {function!r:.60}; give an async function that takes the engine or"
                " nothing, without calling it."
            )
        self.function: Any = function

    def __repr__(self) -> str:
        return f"<Setup {getattr(self.function, '__name__', self.function)}>"


type Runnable = (
    BackgroundPart
    | Setup
    | Callable[[StreamingEngine], Awaitable[object]]
    | Callable[[], Awaitable[object]]
    | Coroutine[Any, Any, object]
)
type Runnables = Runnable | Sequence[Runnable | Sequence[Runnable]]


def flatten_runnables(parts: Iterable[object]) -> Iterator[Any]:
    for part in parts:
        yield from flatten_runnables(part) if isinstance(part, list | tuple) else [part]


def is_task_function(given: object) -> bool:
    """Whether this is a decorated task, which must not be called with the engine."""
    return hasattr(type(given), "enqueue_blocking")


def is_runnable(given: object) -> bool:
    if is_task_function(given):
        return False
    is_function = is_async(given) and (
        accepts_arguments(given) or accepts_arguments(given, "engine")
    )
    return isinstance(given, BackgroundPart | Setup) or is_function or inspect.iscoroutine(given)


def checked_runnables(parts: Iterable[object]) -> list[Runnable]:
    """Return the parts in these values and lists. Raises `Misuse`."""
    listed = list(flatten_runnables(parts))
    for given in listed:
        if not is_runnable(given):
            raise Misuse(
                f"{given!r:.60} cannot run in this Background. Give a Worker, Schedule,"
                " StreamProcessor, ProjectionRunner, CDCEngine, outbox or mirror that is not"
                " started yet, or an async function that takes the engine or nothing. Blocking"
                " objects need aegis_cluster.sync.Background."
            )
    for kind in dict.fromkeys(type(given) for given in listed if isinstance(given, BackgroundPart)):
        kind._check_together([given for given in listed if isinstance(given, kind)])  # noqa: SLF001
    for given in listed:
        if isinstance(given, BackgroundPart):
            given._meet(listed)  # noqa: SLF001
    return listed


async def parts_after(setup: Setup, engine: StreamingEngine) -> list[Runnable]:
    """Run the function, and return its parts. Raises `Misuse` for other results."""
    result = await run_function(setup.function, engine)
    return [] if result is None else checked_runnables([result])


async def run_function(work: Any, engine: StreamingEngine) -> Any:
    """Run a coroutine, or an async function that takes the engine or nothing."""
    if inspect.iscoroutine(work):
        return await call(keep_finished_result, lambda: work)
    return await call(keep_finished_result, work, *(() if accepts_arguments(work) else (engine,)))


def accepts_arguments(function: Any, *arguments: object) -> bool:
    try:
        signatures.signature(function).bind(*arguments)
    except TypeError:
        return False
    return True


class Function(Service):
    """Runs an async function, or a coroutine.

    adopt: runs the parts that it returns.
    """

    def __init__(self, work: Any, adopt: Callable[[list[Runnable]], Awaitable[None]]) -> None:
        name = getattr(work.func if isinstance(work, partial) else work, "__name__", None)
        super().__init__(f"{name}()" if name else repr(work))
        self._work = work
        self._adopt = adopt
        self._requests = RequestCount()

    async def start(self, engine: StreamingEngine) -> None:
        self._engine = engine

    async def wait(self) -> None:
        CURRENT_FUNCTION_NAME.set(self.name)
        IN_FLIGHT.set(self._requests)
        result = await run_function(self._work, self._engine)
        if any(isinstance(given, BackgroundPart | Setup) for given in flatten_runnables([result])):
            await self._adopt(checked_runnables([result]))

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        """Whether it waits for no request, as it does before it subscribes."""
        return not (self._requests.count or self._engine.session.is_writing())
