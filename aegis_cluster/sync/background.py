"""Background work for code that blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster import background
from aegis_cluster.background import worker
from aegis_cluster.background.parts import Setup as Setup
from aegis_cluster.background.parts import flatten_runnables
from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.portal import (
    Blocking,
    BlockingJob,
    Portal,
    async_object_of,
    blocking_close,
    blocking_health_check,
    portal_of,
)
from aegis_cluster.errors import Misuse
from aegis_cluster.host import process_end
from aegis_cluster.sync.engine import StreamingEngine, portal_and_engine
from aegis_cluster.sync.queues import PersistentSubscription

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Unpack

    from aegis_cluster.background.parts import Runnable
    from aegis_cluster.basics.payload_types import NO_TYPE, TypeOf
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.sync.queues import LeasedMessage

    type _One = Runnable | Blocking[Any]
    type BlockingParts = _One | Sequence[_One | Sequence[_One]]


class Worker(worker.Worker[ModelT]):
    """See `aegis_cluster.Worker`."""

    if TYPE_CHECKING:

        def __init__(
            self,
            topic: str,
            name: str,
            handler: Callable[[LeasedMessage[ModelT]], object],
            *,
            type: TypeOf[ModelT] = NO_TYPE,
            **options: Unpack[worker.WorkerOptions],
        ) -> None: ...

    def run(self, engine: StreamingEngine) -> Any:  # type: ignore[override]
        """Open the queue, and block while it handles messages; see `PersistentSubscription.run`."""
        end_dry_run_at(self)
        given: Any = engine
        if not isinstance(given, StreamingEngine):  # as in `aegis worker`
            return super().run(given)
        queue = engine.persistent_subscription(self.topic, self.name, **self._of_queue)
        queue._name_handler(self._identity)  # noqa: SLF001
        with queue as jobs:
            return jobs.run(self.handler, **self._of_run)


class Background(BlockingJob[background.Background]):
    """See `aegis_cluster.Background`. Async functions run on the engine's event loop, and get its
    asyncio form."""

    healthy = blocking_health_check(background.Background.healthy)
    close = blocking_close(background.Background.close)

    def __init__(
        self,
        engine: StreamingEngine,
        *parts: BlockingParts,
        restart: bool = False,
        grace: Seconds = "20s",
    ) -> None:
        portal, inner = portal_and_engine(engine)
        block = background.Background(
            inner, inner_parts(portal, parts), restart=restart, grace=grace
        )
        super().__init__(portal, block)
        self._recreate = lambda: Background(engine, *parts, restart=restart, grace=grace)

    def wait(self) -> None:
        """See `aegis_cluster.Background.wait`."""
        with process_end.stopped_by_sigterm(self.stop):
            self._portal.run(self._inner.wait())

    def stop(self) -> None:
        """See `aegis_cluster.Background.stop`."""
        self._inner.stop()

    def running(self, part: object) -> Any:
        """See `aegis_cluster.Background.running`."""
        found = self._inner.running(asyncio_form(part))
        if isinstance(part, worker.Worker):
            jobs: PersistentSubscription = PersistentSubscription(self._portal, found)
            portal_of(jobs).release()  # the block closes it
            return jobs
        if found is asyncio_form(part):
            return part
        from aegis_cluster.sync.processors import Running  # only processors need its imports

        return Running(self._portal.branch(), found)


def inner_parts(portal: Portal, parts: tuple[object, ...]) -> list[Any]:
    """The asyncio forms of parts that are to run on the event loop of this portal."""
    given = list(flatten_runnables(parts))
    for part in given:
        if isinstance(part, Blocking) and portal_of(part).loop is not portal.loop:
            raise Misuse(f"{part!r} belongs to another engine; run it in a Background there.")
    return list(map(asyncio_form, given))


def asyncio_form(part: object) -> object:
    return async_object_of(part) if isinstance(part, Blocking) else part
