"""Change data capture for code that blocks.

Each class wraps its asyncio namesake (`_inner`). `blocking`, `blocking_health_check` (health
checks) and `blocking_close` make methods that run on the engine's event loop thread, through its
*portal*, and wait. `_recreate` recreates an object in a forked process.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster import cdc
from aegis_cluster.client.portal import (
    BlockingJob,
    BlockingReader,
    blocking,
    blocking_close,
    blocking_fork_safe,
    blocking_health_check,
)
from aegis_cluster.sync.engine import StreamingEngine, portal_and_engine

if TYPE_CHECKING:
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.topics import TopicConfig


class ChangeSubscription(BlockingReader[cdc.ChangeSubscription]):
    """See `aegis_cluster.cdc.ChangeSubscription`; `next()` blocks until there is a change."""

    close = blocking_close(cdc.ChangeSubscription.close)

    def _planners(self) -> Sequence[Planner]:
        """See `aegis_cluster.cdc.ChangeSubscription._planners`."""
        return self._inner._planners()  # noqa: SLF001

    def ack(self, change: cdc.ChangeEvent | cdc.ChangeTransaction) -> None:
        """Call `change.ack()` or `transaction.ack()`."""
        self._portal.run(change.ack())

    def transactions(self) -> Iterator[cdc.ChangeTransaction]:
        """See `aegis_cluster.cdc.ChangeSubscription.transactions`."""
        return self._stepped(self._fork_safe_inner.transactions())

    def __iter__(self) -> Iterator[Any]:
        return self._iterator(self.__next__)

    def __next__(self) -> Any:
        return self._step(lambda: self._inner)


class Mirror(BlockingJob[cdc.Mirror]):
    """See `aegis_cluster.cdc.Mirror`; it works in the background from entering to leaving."""

    caught_up = blocking(cdc.Mirror.caught_up)
    stopped = blocking(cdc.Mirror.stopped)
    wait = blocking(cdc.Mirror.wait)
    healthy = blocking_health_check(cdc.Mirror.healthy)
    close = blocking_close(cdc.Mirror.close)

    def _planners(self) -> Sequence[Planner]:
        """See `aegis_cluster.cdc.Mirror._planners`."""
        return self._inner._planners()  # noqa: SLF001

    @property
    def applied(self) -> int:
        """See `aegis_cluster.cdc.Mirror.applied`."""
        return self._inner.applied

    @property
    def target(self) -> Target:
        """See `aegis_cluster.cdc.Mirror.target`."""
        return self._inner.target


class OutboxRouter(BlockingJob[cdc.OutboxRouter]):
    """See `aegis_cluster.cdc.OutboxRouter`; it works in the background."""

    stopped = blocking(cdc.OutboxRouter.stopped)
    wait = blocking(cdc.OutboxRouter.wait)
    healthy = blocking_health_check(cdc.OutboxRouter.healthy)
    close = blocking_close(cdc.OutboxRouter.close)

    def _planners(self) -> Sequence[Planner]:
        """See `aegis_cluster.cdc.OutboxRouter._planners`."""
        return self._inner._planners()  # noqa: SLF001

    @property
    def published(self) -> int:
        """See `aegis_cluster.cdc.OutboxRouter.published`."""
        return self._inner.published


class DebeziumPublisher(BlockingJob[cdc.DebeziumPublisher]):
    """See `aegis_cluster.cdc.DebeziumPublisher`; it works in the background."""

    stopped = blocking(cdc.DebeziumPublisher.stopped)
    wait = blocking(cdc.DebeziumPublisher.wait)
    healthy = blocking_health_check(cdc.DebeziumPublisher.healthy)
    close = blocking_close(cdc.DebeziumPublisher.close)

    def _planners(self) -> Sequence[Planner]:
        """See `aegis_cluster.cdc.DebeziumPublisher._planners`."""
        return self._inner._planners()  # noqa: SLF001

    @property
    def published(self) -> int:
        """See `aegis_cluster.cdc.DebeziumPublisher.published`."""
        return self._inner.published


class CDCEngine(BlockingJob[cdc.CDCEngine]):
    """See `aegis_cluster.cdc.CDCEngine`; uses an engine of `aegis_cluster.sync`."""

    snapshot = blocking(cdc.CDCEngine.snapshot)
    verify = blocking(cdc.CDCEngine.verify)
    skipped = blocking(cdc.CDCEngine.skipped)
    stopped = blocking(cdc.CDCEngine.stopped)
    wait = blocking(cdc.CDCEngine.wait)
    healthy = blocking_health_check(cdc.CDCEngine.healthy)
    close = blocking_close(cdc.CDCEngine.close)
    subscribe = blocking_fork_safe(ChangeSubscription, cdc.CDCEngine.subscribe)
    apply_to = blocking_fork_safe(Mirror, cdc.CDCEngine.apply_to)
    outbox = blocking_fork_safe(OutboxRouter, cdc.CDCEngine.outbox)
    debezium = blocking_fork_safe(DebeziumPublisher, cdc.CDCEngine.debezium)

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        *,
        connector: bool = True,
        topic: TopicConfig | None = None,
        tables: Mapping[str, cdc.CDCConfig] | None = None,
        skip: str | Sequence[str] = (),
        verify: cdc.VerifyConfig | None = None,
    ) -> None:
        """See `aegis_cluster.cdc.CDCEngine`."""
        portal, inner = portal_and_engine(engine)
        capture = cdc.CDCEngine(
            inner, source, connector=connector, topic=topic, tables=tables, skip=skip, verify=verify
        )
        super().__init__(portal, capture)
        self._recreate = lambda: CDCEngine(
            engine,
            source,
            connector=connector,
            topic=topic,
            tables=tables,
            skip=skip,
            verify=verify,
        )

    @property
    def feed(self) -> str:
        """See `aegis_cluster.cdc.CDCEngine.feed`."""
        return self._inner.feed

    @property
    def state(self) -> cdc.ConnectorState | None:
        """See `aegis_cluster.cdc.CDCEngine.state`."""
        return self._inner.state

    def _planners(self) -> Sequence[Planner]:
        """See `aegis_cluster.cdc.CDCEngine._planners`."""
        return self._inner._planners()  # noqa: SLF001

    def progress(self) -> cdc.SnapshotProgress | None:
        """See `aegis_cluster.cdc.CDCEngine.progress`."""
        return self._inner.progress()
