"""Checks a topology against the catalogs of its feeds, and gives these to its tasks.

The rule it protects: a task has a catalog that is at least as new as the records which it gets.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.errors import AegisError, ConfigError, TopicNotFound
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.schemas.catalog import POSTGRES, may_be_indirect
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.security.acl.feed_topics import how_to_allow
from aegis_cluster.stream.stores.state import NEVER
from aegis_cluster.stream.tables.captured import TableReadPlan
from aegis_cluster.stream.tables.shapes import Refusal, Shapes

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.topology import Node, Topology

LOG = logging.getLogger(__name__)
ASK_EVERY_S: Final = 0.5
ASK_TIMEOUT_S: Final = 2.0
NOTICED_S: Final = 1.0
NOTICED_IN_POSTGRES_S: Final = 6.5
"""The time after which a running connector has stored a migration. PostgreSQL logs none."""
MIGRATION_S: Final = 15.0
"""How long a worker waits for the rest of a migration that has taken away what it reads."""


async def check_catalogs(
    engine: StreamingEngine, topology: Topology, *, is_preview: bool = False
) -> Catalogs:
    """Return the catalogs of a topology. Raises `ConfigError` if it does not fit them."""
    catalogs = Catalogs(engine, topology, is_preview=is_preview)
    begun = engine.cluster.now()
    while True:
        with suppress(TopicNotFound):  # which `ensure_layout` explains
            await catalogs.read_all()
        refusals = catalogs.refusals
        if not refusals:
            return catalogs
        if engine.cluster.now() - begun >= min(map(catalogs.timeout_s, refusals)):
            raise _refused(refusals)
        await asyncio.sleep(ASK_EVERY_S)


def _refused(refusals: Iterable[Refusal]) -> ConfigError:
    return ConfigError(" ".join(dict.fromkeys(refusal.text for refusal in refusals)), key="table")


class Catalogs:
    """The newest catalogs of a topology's feeds, and what follows from them."""

    def __init__(
        self, engine: StreamingEngine, topology: Topology, *, is_preview: bool = False
    ) -> None:
        self._is_preview = is_preview
        self._engine = engine
        self._cluster = engine.cluster
        self._topology = topology
        readers = (node.spec.reader for node in topology.nodes if not node.inputs)
        self._sources = [reader for reader in readers if reader and reader.is_feed]
        feeds = sorted({source.topic for source in self._sources})
        self._readers = {feed: CatalogReader(engine.cluster, feed) for feed in feeds}
        self._catalogs: dict[str, Catalog] = {}
        self._shapes = Shapes(topology, {}, {})
        self._readings: dict[int, TableReadPlan] = {}
        self._partitions: dict[str, int] = {}
        self._given: WeakKeyDictionary[Task, object] = WeakKeyDictionary()
        self._covered: WeakKeyDictionary[Task, int] = WeakKeyDictionary()
        self._ask_at = 0.0
        self._refused_at: float | None = None
        self._logged: set[str] | None = None

    @property
    def refusals(self) -> list[Refusal]:
        unreadable = [
            Refusal(
                f"Table {name} of feed {source.topic} seems to have partitions, heirs or a replica"
                f" identity, so it needs the feed's catalog. {self._remedy(source.topic)}"
            )
            for source in self._sources
            if (note := self._readers[source.topic].hidden)
            for name in source.parts
            if may_be_indirect(name, note.indirect, needs_key=source.is_table)
        ]
        of_views = [
            Refusal(f"View {node.name} needs the catalog of feed {feed}. {self._remedy(feed)}")
            for node in self._topology.views
            for feed in node.spec.feeds
            if self._readers[feed].hidden
        ]
        return [*unreadable, *of_views, *self._shapes.refusals]

    @property
    def _common_refusals(self) -> list[Refusal]:
        """Return the refusals that stop a running worker. The others stay with their views."""
        return [refusal for refusal in self.refusals if not refusal.views]

    def _remedy(self, feed: str) -> str:
        if not (user := self._cluster.metadata.user):
            return (
                "Its control topic lacks it. Check `aegis cdc status`, and restart the connector."
            )
        return f"That takes a permission. {how_to_allow(user, feed, 'read')}"

    @property
    def warnings(self) -> list[str]:
        hidden = [
            f"Names and joins are not checked, and enums and intervals are plain text, until it can"
            f" read the catalog of feed {feed}. {self._remedy(feed)}"
            for feed, reader in self._readers.items()
            if reader.hidden
        ]
        return [*hidden, *dict.fromkeys(self._shapes.warnings)]

    def check_new_views(self, stored: Collection[str]) -> None:
        """Raise `ConfigError` for a new view that would give another answer than its database."""
        if texts := [
            text for name, text in self._shapes.unless_stored.items() if name not in stored
        ]:
            raise ConfigError(" ".join(texts), key="dialect")

    async def ways(self) -> dict[str, str]:
        """Return how each view follows changes. Raises `ConfigError` for a wrong one."""
        ways = {**self._shapes.ways}
        for node in (node for node in self._topology.views if node.spec.topics):
            from aegis_cluster.stream.views.checks import way_of  # it needs the extra `sql`

            with suppress(TopicNotFound):  # which `ensure_layout` explains
                ways[node.name] = await way_of(self._engine, node.name, node.spec, self._catalogs)
        return ways

    def full_name(self, node: Node) -> str:
        """Return the name of a captured table with its schema; empty if that is not known."""
        table = self._shapes.tables.get(node.number)
        return table.full_name if table else ""

    def timeout_s(self, refusal: Refusal) -> float:
        """Return how long a refusal may be due to a migration that is not in the catalog yet."""
        if refusal.feed not in self._catalogs:
            return 0.0
        is_polled = self._catalogs[refusal.feed].connector == POSTGRES
        return NOTICED_IN_POSTGRES_S if is_polled else NOTICED_S

    async def read_all(self) -> None:
        for feed in self._readers:
            await self._read(feed, 0, self._engine.deadline(None))

    async def _read(self, feed: str, partition: int, deadline: float) -> int | None:
        """Return the offset from which a partition fits the catalog; None if it has none."""
        found = await self._readers[feed].read(deadline, partition)
        known = self._catalogs.get(feed)
        if found is None:
            if self._catalogs.pop(feed, None):
                await self._derive(deadline)
            return None
        # The start that is previewed has its connector read the rows that its views need.
        catalog = found.catalog.with_rows if self._is_preview else found.catalog
        if catalog is not known:
            self._catalogs[feed] = catalog
            await self._derive(deadline)
        return NEVER if found.since is None else found.since

    async def _derive(self, deadline: float) -> None:
        topics = self._cluster.metadata.topics
        nodes = self._topology.nodes
        partitions = {feed: len(topics[feed].partitions) for feed in self._catalogs.keys() & topics}
        derive = partial(Shapes, self._topology, self._catalogs, partitions)
        # Each view takes DuckDB a moment.
        self._shapes = await in_thread_to_end(derive) if self._topology.views else derive()
        self._partitions = partitions
        self._readings = {
            number: TableReadPlan.of(self._catalogs[nodes[number].spec.feed], table)
            if table
            else TableReadPlan()
            for number, table in self._shapes.tables.items()
        }

    # ---- in a worker

    def hurry(self) -> None:
        """Let the next `maintain` ask."""
        self._ask_at = 0.0

    async def maintain(self, tasks: Iterable[Task]) -> list[Task]:
        """Follow migrations that no record shows. Returns the tasks that have changed. Raises
        `ConfigError` once the topology has not fitted its catalogs for some time."""
        if not self._readers:
            return []
        now = self._cluster.now()
        tasks = [*tasks]
        changed = []
        if is_time := now >= self._ask_at:
            self._ask_at = now + ASK_EVERY_S
            for feed in sorted(self._readers.keys() - {task.source.topic for task in tasks}):
                with _until_next_round():
                    await self._read(feed, 0, self._cluster.deadline(ASK_TIMEOUT_S))
        for task in tasks:
            if is_time or task not in self._given:
                with _until_next_round():
                    changed += [task] * await self.give(task, ASK_TIMEOUT_S)
        if is_time:
            if self._ask_at:  # the pause begins now, so that slow answers leave time for records
                self._ask_at = self._cluster.now() + ASK_EVERY_S
            self._check_topology(now)
        return changed

    def _check_topology(self, now: float) -> None:
        name = self._topology.application_id
        warnings = self.warnings
        if self._logged is not None:
            for warning in sorted({*warnings} - self._logged):
                LOG.warning("%s: %s", name, warning)  # the start has logged the first ones
        self._logged = {*warnings}
        if not (refusals := self._common_refusals):
            self._refused_at = None
        elif self._refused_at is None:
            self._refused_at = now
            LOG.warning("%s holds results back. %s", name, _refused(refusals))
        elif now - self._refused_at >= MIGRATION_S:
            raise _refused(refusals)

    async def give_for(self, task: Task, end: int, fetched: int) -> None:
        """As `give`, for records up to `end`, unless they were fetched before the last call.

        fetched: the offset up to which the worker has records now.
        """
        if end > self._covered.get(task, 0):
            await self.give(task)
            self._covered[task] = fetched

    async def give(self, task: Task, timeout_s: float | None = None) -> bool:
        """Bring a task up to date; call it between the reading and the processing of records.
        Returns whether the task has changed."""
        feed = task.source.topic
        since = None
        if feed in self._readers:
            since = await self._read(feed, task.source.partition, self._engine.deadline(timeout_s))
        for other in sorted(
            {feed_name for view in task.views for feed_name in view.node.spec.feeds}
        ):
            if other not in self._catalogs:
                await self._read(other, 0, self._engine.deadline(timeout_s))
        known = self._shapes, since, bool(self.refusals)
        if not self._readers or self._given.get(task) == known:
            return False
        self._given[task] = known
        for sink in task.table_sinks:
            sink.shape = self._shapes.of_input(sink.node)
        consistency = task.context.consistency
        # A refused task holds its results back.
        consistency.is_refused = bool((task.captured or task.views) and self._common_refusals)
        if task.view_set:
            task.context.catalogs = {**self._catalogs}
            task.context.refusals = {
                view: refusal.text for refusal in self.refusals for view in refusal.views
            }
            # Make the views compute their results again.
            consistency.is_settled = False
        if feed not in self._readers:
            return False
        catalog = self._catalogs.get(feed)
        await task.adopt(
            catalog,
            self._readings,
            since or 0,
            is_shared=self._partitions.get(feed, 1) > 1 and not task.rebuild.is_suspended,
        )
        return bool(task.captured) and task.has_done_something


@contextmanager
def _until_next_round() -> Iterator[None]:
    try:
        yield
    except AegisError as error:
        if not (is_transient(error) or isinstance(error, TopicNotFound)):
            raise
