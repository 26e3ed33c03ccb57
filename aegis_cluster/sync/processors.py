"""Stream processors for code that blocks.

The asyncio objects (`inner`) live on the engine's event loop thread. A *portal* runs calls there
and waits; `blocking`, `on_event_loop`, `blocking_health_check` and `blocking_close` make such
methods. A *branch* is the portal of one object, and `keep` holds the engine open for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Self

from aegis_cluster import stream
from aegis_cluster.client.portal import (
    NO_PORTAL,
    Blocking,
    blocking,
    blocking_close,
    blocking_health_check,
    on_event_loop,
    portal_of,
)
from aegis_cluster.stream import running
from aegis_cluster.sync.engine import StreamingEngine, portal_and_engine

if TYPE_CHECKING:
    from typing import Unpack

    from aegis_cluster.stream.deployments.plan import Plan
    from aegis_cluster.stream.runtime.notices import Totals
    from aegis_cluster.stream.runtime.worker import WorkerStats
    from aegis_cluster.stream.settings import ProcessorOptions
    from aegis_cluster.stream.stores.changelog import Progress


class Running(Blocking[running.Running]):
    """See `aegis_cluster.stream.running.Running`; the processor works in the background."""

    stop = blocking_close(running.Running.stop)
    finish = blocking(running.Running.finish)
    wait = blocking(running.Running.wait)
    healthy = blocking_health_check(running.Running.healthy)
    pause = blocking(running.Running.pause)
    resume = on_event_loop(running.Running.resume)
    replay = blocking(running.Running.replay)
    query = blocking(running.Running.query)
    range = blocking(running.Running.range)

    @property
    def standbys(self) -> tuple[str, ...]:
        """See `aegis_cluster.stream.running.Running.standbys`."""
        return self._inner.standbys

    @property
    def stats(self) -> WorkerStats:
        """See `aegis_cluster.stream.running.Running.stats`."""
        return self._inner.stats

    @property
    def totals(self) -> Totals:
        """See `aegis_cluster.stream.running.Running.totals`."""
        return self._inner.totals

    @property
    def restoring(self) -> Mapping[str, Progress]:
        """See `aegis_cluster.stream.running.Running.restoring`."""
        return self._inner.restoring

    @property
    def rebuilding(self) -> Mapping[str, int]:
        """See `aegis_cluster.stream.running.Running.rebuilding`."""
        return self._inner.rebuilding

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class StreamProcessor(stream.StreamProcessor):
    """See `aegis_cluster.stream.StreamProcessor`; its steps are built in the same way.

    Their functions run on the engine's thread, where no call of `aegis_cluster.sync` may wait.
    """

    def __init__(
        self,
        engine: StreamingEngine | str | None = None,
        application_id: str = "",
        **settings: Unpack[ProcessorOptions],
    ) -> None:
        """See `aegis_cluster.stream.StreamProcessor`."""
        self._blocking_engine = None if isinstance(engine, str) else engine
        inner = engine if isinstance(engine, str | None) else portal_and_engine(engine)[1]
        super().__init__(inner, application_id, **settings)

    def start(  # type: ignore[override]  # the same promise, kept before it returns
        self,
        engine: StreamingEngine | None = None,
        *,
        on_restore: Callable[[str, Progress], object] | None = None,
    ) -> Running:
        """See `aegis_cluster.stream.StreamProcessor.start`."""
        chosen = self._blocking_engine if engine is None else engine
        portal, inner = (NO_PORTAL, None) if chosen is None else portal_and_engine(chosen)
        starting = super().start(self._chosen(inner), on_restore=on_restore)
        started = Running(portal.branch(), portal.run(starting))
        portal_of(started).keep()
        return started

    def plan(self, engine: StreamingEngine | None = None) -> Plan:  # type: ignore[override]  # as `start`
        """See `aegis_cluster.stream.StreamProcessor.plan`."""
        chosen = self._blocking_engine if engine is None else engine
        portal, inner = (NO_PORTAL, None) if chosen is None else portal_and_engine(chosen)
        return portal.run(super().plan(self._chosen(inner)))


class MaterializedView(Blocking[stream.MaterializedView]):
    """See `aegis_cluster.stream.MaterializedView`; uses an engine of `aegis_cluster.sync`."""

    freshness = blocking(stream.MaterializedView.freshness)
    wait = blocking(stream.MaterializedView.wait)

    def __init__(self, engine: StreamingEngine, name: str) -> None:
        """See `aegis_cluster.stream.MaterializedView`."""
        portal, inner = portal_and_engine(engine)
        super().__init__(portal, stream.MaterializedView(inner, name))
        self._recreate = partial(MaterializedView, engine, name)
        self.name = name
