"""The import as a part of an application: it copies, resumes after failures, and reports."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.health import Health
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.service import Service
from aegis_cluster.errors import AegisError, OutcomeUnknown, RequestTimeout, SourceError
from aegis_cluster.migration.access import copy_access
from aegis_cluster.migration.blockers import blockers_of, observe
from aegis_cluster.migration.copying import Copier, ImportProgress
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.migration.schemas import check_schemas, copy_schemas, read_registry
from aegis_cluster.migration.status import StatusStore, TopicStatus
from aegis_cluster.migration.target import local_topics

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.copying import CopiedPartition
    from aegis_cluster.migration.source import ImportSource
    from aegis_cluster.schemas.registry import Registry

REFRESH_S: Final = 5.0
SCHEMAS_S: Final = 30.0
GIVE_UP_S: Final = 300.0
"""An import that does not follow fails if a side has been unavailable for this time."""
RETRY: Final = Backoff(0.2, 5.0)

log = logging.getLogger(__name__)


class KafkaImport(Service):
    """Copies topics from Kafka with their offsets, as `aegis kafka import` does.

    source: a `KafkaSource`.
    follow: go on after what is there now.
    on_progress: gets the offsets that are copied, and those of the source.
    """

    def __init__(
        self,
        source: ImportSource,
        options: ImportOptions | None = None,
        *,
        follow: bool = True,
        on_progress: Callable[[int, int], None] = lambda _done, _total: None,
    ) -> None:
        super().__init__(f"Import from {source.address}")
        self.partitions: dict[TopicPartition, CopiedPartition] = {}
        self.progress = ImportProgress()
        self._source = source
        self._options = options or ImportOptions()
        self._follows = follow
        self._on_progress = on_progress
        self._problem = ""
        self._blockers: dict[str, list[str]] = {}
        self._worked_at = 0.0
        self._has_failed = False

    async def start(self, engine: StreamingEngine) -> None:
        """Check the source's topics, and create their copies. Raises `SourceError`."""
        self._engine = engine
        self._store = StatusStore(engine)
        await local_topics(engine.cluster)  # an error of this cluster comes before one of Kafka
        try:
            # Wrong addresses fail at once. Later failures are outages, as of one broker.
            await self._source.topics(())
            url = self._options.schema_registry
            theirs = None if url is None else await read_registry(engine.session, self._source, url)
        except SourceError as error:
            await self._note_failure(error)
            raise
        await self._through_outages(lambda copier, _: self._prepare(copier, theirs))
        if self._follows:
            self.block.push_async_callback(self._note_stop)

    async def _prepare(self, copier: Copier, theirs: Registry | None) -> None:
        session = self._engine.session
        await self._source.groups((), must_be_all=self._options.needs_all_groups)
        if self._options.schema_registry is None:
            theirs = await read_registry(session, self._source, None)
        if theirs is not None:
            await check_schemas(session, theirs)
        await copier.refresh()
        self.partitions = copier.partitions
        if not copier.plans and not self._follows:
            raise SourceError(f"{self._source.address} has no such topic, or hides it.")
        if theirs is not None:
            await copy_schemas(session, theirs)
        for remark in await copy_access(session.cluster, self._source, self._options):
            self.progress.remark(remark)

    async def wait(self) -> None:
        await self.copy(self._engine)

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return Health.of(self._problem)

    async def copy(self, engine: StreamingEngine) -> None:
        """Copy the records, through outages of both sides. Raises `SourceError`."""
        self._engine = engine
        self._store = StatusStore(engine)
        await self._through_outages(self._run)

    async def _through_outages(
        self, work: Callable[[Copier, RetryDelays], Awaitable[None]]
    ) -> None:
        now = self._engine.cluster.now
        self._worked_at = now()
        pauses = RetryDelays(RETRY)
        while True:
            copier = self._copier()
            try:
                return await work(copier, pauses)
            except AegisError as error:
                is_passing = error.retriable or isinstance(error, OutcomeUnknown | RequestTimeout)
                is_late = now() - self._worked_at > GIVE_UP_S and not self._follows
                if is_late or not is_passing:
                    await self._note_failure(error)
                    raise
                if str(error) != self._problem:
                    log.warning("The import waits and continues automatically. %s", error)
                self._problem = str(error)
            finally:
                await copier.close()
            await pauses.wait()

    def _copier(self) -> Copier:
        return Copier(self._engine.cluster, self._source, self._options, self.progress)

    async def _run(self, copier: Copier, pauses: RetryDelays) -> None:
        now = self._engine.cluster.now
        copier.leaves_out_obstacles = self._follows
        await copier.refresh()
        self.partitions = copier.partitions
        goals = {partition: copied.source.stable for partition, copied in self.partitions.items()}
        refreshed_at = -REFRESH_S
        async with background_tasks(self._watch()) as (watching,):
            while self._follows or not self._has_reached(goals):
                if watching.done():
                    watching.result()
                if now() - refreshed_at >= REFRESH_S:
                    if refreshed_at >= 0:
                        await copier.refresh()
                        pauses.reset()
                    await self._report(is_running=True)
                    refreshed_at = self._worked_at = now()
                    self._problem = ""
                await copier.copy_some()
                self._show_progress()
        await copier.refresh()  # the source may have lost or recreated what was read meanwhile
        await self._report(is_running=False)

    def _has_reached(self, goals: dict[TopicPartition, int]) -> bool:
        return all(copied.end >= goals.get(p, 0) for p, copied in self.partitions.items())

    def _show_progress(self) -> None:
        copies = self.partitions.values()
        total = sum(copied.source.length for copied in copies)
        self._on_progress(total - sum(copied.lag for copied in copies), total)

    async def _watch(self) -> None:
        """Follow the schemas, and find what blocks a cutover. Neither delays the records."""
        now = self._engine.cluster.now
        before = None
        schemas_at = now()
        while True:
            try:
                after = await observe(self._source, list(self.partitions), self._options)
                self._blockers = blockers_of(before or after, after)
                before = after
            except AegisError as error:
                self._blockers = {partition.topic: [str(error)] for partition in self.partitions}
            if now() - schemas_at >= SCHEMAS_S:
                await self._copy_schemas()
                schemas_at = now()
            await asyncio.sleep(REFRESH_S)

    async def _copy_schemas(self) -> None:
        session = self._engine.session
        if theirs := await read_registry(session, self._source, self._options.schema_registry):
            await copy_schemas(session, theirs)

    async def _report(self, *, is_running: bool) -> None:
        by_topic: defaultdict[str, list[CopiedPartition]] = defaultdict(list)
        for partition, copied in sorted(self.partitions.items()):
            by_topic[partition.topic].append(copied)
        await self._store.write(
            {
                topic: TopicStatus(
                    self._source.address,
                    now_ms(),
                    [copied.source.start for copied in copies],
                    [copied.source.stable for copied in copies],
                    self._blockers.get(topic, []),
                    is_following=is_running,
                    has_properties=bool(self._source.properties),
                )
                for topic, copies in by_topic.items()
            }
        )

    async def _note_stop(self) -> None:
        with suppress(AegisError, TimeoutError):
            async with asyncio.timeout(REFRESH_S):
                if not self._has_failed:
                    await self._report(is_running=False)

    async def _note_failure(self, error: AegisError) -> None:
        self._has_failed = True
        with suppress(AegisError):  # the caller gets the first error
            known = await self._store.read()
            failed = {}
            for name, info in self._engine.cluster.metadata.topics.items():
                if info.settings.is_importing and self._options.selects(name):
                    failed[name] = known.get(name) or TopicStatus(self._source.address, now_ms())
                    failed[name].error = str(error)
            await self._store.write(failed)
