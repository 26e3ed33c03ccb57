"""Shows any process how fresh a view is, and lets the process wait for a result."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import Offset, from_ms, now_ms
from aegis_cluster.errors import (
    Forbidden,
    ProcessingFailed,
    RequestTimeout,
    SourceUnavailable,
    TopicNotFound,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.progress_records import (
    KEY_OF_REQUEST,
    ViewProgress,
    decoded,
    key_of_query,
    key_of_task,
    key_of_view,
)
from aegis_cluster.stream.common.reading import last_values, read_some, stored_offsets
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.topology import Topology
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.view_topics import find_view, view_in

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.cdc.events import Position
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine


@dataclass(frozen=True, slots=True)
class SourceCommit:
    """A transaction of a captured database.

    position: that of its last change. In PostgreSQL, `position.lsn` is the commit's LSN.
    transaction_id: as the database has it; None for a snapshot.
    timestamp: the time of the commit.
    """

    position: Position
    transaction_id: str | None
    timestamp: datetime


@dataclass(frozen=True, slots=True)
class Freshness:
    """How far a view has come.

    commits: for each feed, the last commit that the view shows. Of several partitions, the latest.
    lag: the age in seconds of the oldest change or message that it does not show yet; 0 if there is
        none. That includes what a connector reports, and the time since one has fallen silent.
    lag_records: how many offsets of its sources it has yet to show.
    is_loaded: False until it has shown a whole result of its present query.
    error: why it has failed and keeps an earlier result, with the row if that is known; empty if it
        has not failed.
    is_computed: whether its source computes it now, instead of DuckDB.
    """

    commits: Mapping[str, SourceCommit]
    lag: float
    lag_records: int
    is_loaded: bool
    error: str = ""
    is_computed: bool = False


class _ProgressLocation(NamedTuple):
    """The partition with a view's progress records.

    name: without its application.
    rebuilt: the generation from which the application has its present queries.
    """

    partition: TopicPartition
    name: str
    rebuilt: int


class MaterializedView:
    """A view of `StreamProcessor.sql` or `aegis view run`, as any process sees it.

    name: that of the view, or `APPLICATION.NAME`.

    Its calls raise `TopicNotFound` if there is no such view, and `Misuse` if there are several.
    """

    def __init__(self, engine: StreamingEngine, name: str) -> None:
        arguments.engine(engine, "MaterializedView")
        self.name = arguments.instance(name, str, "name", "give the name of a view")
        self._engine = engine

    def __repr__(self) -> str:
        return f"<MaterializedView {self.name}>"

    async def freshness(self) -> Freshness:
        """Return the source commits that the view shows, and its lag. No worker has to run."""
        place = await self._place()
        topics = await self._topics(place)
        commits: dict[str, SourceCommit] = {}
        lags = [0.0]
        lag_records = 0
        error = ""
        is_computed = False
        is_loaded = bool(topics)
        for topic in topics:
            logs = await self._logs(topic)
            shown = await self._shown(place, logs)
            is_loaded &= shown.keys() == logs.keys()
            is_loaded &= all(entry.generation >= place.rebuilt for entry in shown.values())
            error = max([error, *(entry.error for entry in shown.values())])
            is_computed |= any(each.is_computed for each in shown.values())
            for partition in logs:
                offset = shown[partition].offset if partition in shown else 0
                count, age_s = await self._backlog(partition, offset)
                lag_records += count
                lags.append(age_s)
            if found := [entry.commit for entry in shown.values() if entry.commit]:
                commits[topic] = _commit_of(max(found, key=lambda commit: commit[:2]))
            if self._is_feed(topic):
                lags.append(await _connector_lag(self._engine, topic))
        return Freshness(commits, max(lags), lag_records, is_loaded, error, is_computed)

    async def wait(self, *, timeout: Timeout = None) -> None:
        """Wait until the view and its table sinks include all that was committed to its databases
        and topics before this call.

        timeout: None: the engine's `request_timeout`.

        Raises `RequestTimeout`, which says who is behind, and `SourceUnavailable` if a feed has no
        connector, and `ProcessingFailed` if the view fails at these changes.
        """
        engine = self._engine
        seconds = engine.request_timeout if timeout is None else arguments.seconds(timeout)
        awaited = ["its first worker"]
        try:
            async with engine.cluster.delays.timeout(seconds):
                await self._wait(awaited, seconds)
        except TimeoutError:
            raise RequestTimeout(
                f"After {seconds:g} s, view {self.name} still waits for {awaited[-1]}. Check `aegis"
                " cluster status`, or wait longer."
            ) from None

    async def _wait(self, awaited: list[str], seconds: float) -> None:
        """Wait until the view has caught up.

        awaited: gets what it waits for, in words.
        """
        begun_ms = now_ms()
        place = await self._place()
        start = Offset.at((await stored_offsets(self._engine, place.partition)).stop)
        async with self._engine.subscribe(place.partition.topic, start=start) as news:
            while not (topics := await self._topics(place)):
                await anext(news)
            for topic in topics:
                logs = await self._logs(topic)
                request = await self._request_check(place, logs)
                awaited.append(f"the connector of {topic}")
                ends = await self._ends(topic, seconds)
                awaited.append(f"the worker that reads {topic}")
                shown = await self._shown(place, logs)
                await _until_shown(news, logs, ends, shown, place, begun_ms, request)
        # A source that has grown may have moved the view behind a repartition topic meanwhile.
        if await self._topics(place) != topics:
            await self._wait(awaited, seconds)

    async def _request_check(
        self, place: _ProgressLocation, logs: Mapping[TopicPartition, int]
    ) -> int:
        """Ask the workers to check what no feed reports. Return the request's number, or 0."""
        shown = await self._shown(place, logs)
        is_needed = any(entry.confirmed is not None or entry.is_paced for entry in shown.values())
        if shown and not is_needed:
            return 0
        try:
            receipt = await self._engine.publish(place.partition.topic, b"", key=KEY_OF_REQUEST)
        except Forbidden:  # the regular check follows within seconds
            return 0
        return receipt.offset + 1

    async def _ends(self, topic: str, seconds: float) -> dict[TopicPartition, int]:
        """Return the offsets before which a topic has all that is committed now."""
        if self._is_feed(topic):
            from aegis_cluster.cdc.engine import running_connector  # it imports all of CDC
            from aegis_cluster.cdc.verify.requests import ConnectorLink, Unanswered

            connector = running_connector(self._engine, topic)
            try:
                await ConnectorLink(self._engine, topic, connector, None, seconds).checkpoint()
            except Unanswered as error:
                raise SourceUnavailable(f"View {self.name} reads feed {topic}. {error}") from None
        found = await self._engine.offsets(topic)
        return {TopicPartition(topic, n): ends.high_watermark for n, ends in found.items()}

    # ---- what the workers have published

    async def _place(self) -> _ProgressLocation:
        application_id, name = await _named(self._engine, self.name)
        app = Application(self._engine, application_id)
        deployment = await app.deployment()
        return _ProgressLocation(TopicPartition(app.names.shown_topic, 0), name, deployment.rebuilt)

    async def _topics(self, place: _ProgressLocation) -> list[str]:
        key = key_of_view(place.name).encode()
        found = await last_values(self._engine, place.partition, [key])
        return msgspec.json.decode(found.get(key, b"[]"), type=list[str])

    async def _logs(self, topic: str) -> dict[TopicPartition, int]:
        await self._engine.describe_topic(topic)
        info = await self._engine.cluster.topic(topic, self._engine.deadline(None))
        return {
            TopicPartition(topic, partition.partition): partition.log_id
            for partition in info.partitions
        }

    def _is_feed(self, topic: str) -> bool:
        return self._engine.cluster.metadata.topic(topic).settings.kind == FEED_KIND

    async def _shown(
        self, place: _ProgressLocation, logs: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, ViewProgress]:
        partitions = {key_of_task(partition).encode(): partition for partition in logs}
        found = await last_values(self._engine, place.partition, partitions)
        shown = {partitions[key]: decoded(value) for key, value in found.items()}
        current = {
            at: entry for at, entry in shown.items() if entry is not None and entry.log == logs[at]
        }
        return {at: entry.of_view(place.name) for at, entry in current.items()}

    async def _backlog(self, partition: TopicPartition, offset: int) -> tuple[int, float]:
        """Return the offsets from one on, and the age of the first record there."""
        kept = await stored_offsets(self._engine, partition, settled=True)
        left = range(max(offset, kept.start), kept.stop)
        batches, _ = await read_some(self._engine, partition, left, records=1)
        if not batches:
            return 0, 0.0
        first = batches[0]
        # A change has the time of its commit, and any other record one that its sender has chosen.
        since_ms = first.timestamps[0] if self._is_feed(partition.topic) else first.appended_ms
        return len(left), max(0, now_ms() - (since_ms or 0)) / 1000


async def view_names(engine: StreamingEngine) -> list[str]:
    """Return all views that the user may see, as `APPLICATION.NAME`."""
    topics = await engine.list_topics()
    # Any topic may have a name like `web.page.view`.
    found = [
        named
        for named in map(view_in, topics)
        if named and Topology(named[0], ()).shown_topic in topics
    ]
    return sorted(map(".".join, found))


async def definition_of(engine: StreamingEngine, name: str) -> tuple[str, str, str | None]:
    """Return a view's application, its own name, and its query once a worker has published that."""
    application_id, bare_name = await _named(engine, name)
    key = key_of_query(bare_name).encode()
    shown = TopicPartition(Topology(application_id, ()).shown_topic, 0)
    found = await last_values(engine, shown, [key])
    return application_id, bare_name, msgspec.json.decode(found.get(key, b"null"), type=str | None)


async def _named(engine: StreamingEngine, name: str) -> tuple[str, str]:
    topic = find_view(await engine.list_topics(), name)
    if topic is None or (view := view_in(topic)) is None:
        raise TopicNotFound(f"There is no view {name!r}, or this user may not see it.")
    return view


async def _until_shown(
    news: Subscriber,
    logs: Mapping[TopicPartition, int],
    ends: Mapping[TopicPartition, int],
    shown: dict[TopicPartition, ViewProgress],
    place: _ProgressLocation,
    begun_ms: int,
    request: int,
) -> None:
    partitions = {key_of_task(partition): partition for partition in logs}

    def is_confirmed(entry: ViewProgress) -> bool:
        return entry.confirmed is None or entry.confirmed >= request

    def is_behind(partition: TopicPartition) -> bool:
        if (now := shown.get(partition)) is None:
            return True
        is_old = now.current_ms is not None and now.current_ms < begun_ms
        # A migration can make a view fail without any further record.
        has_failed_here = bool(now.error) and now.failed_at == now.offset
        is_short = now.offset < ends[partition] or now.generation < place.rebuilt
        return is_old or has_failed_here or is_short or not is_confirmed(now)

    while any(map(is_behind, logs)):
        # The view is known to fail up to the offset `failed_at`, in the generation `failed_in`.
        for failed in (
            entry for at, entry in shown.items() if entry.error and entry.failed_at >= ends[at]
        ):
            if failed.failed_in >= place.rebuilt and is_confirmed(failed):
                raise ProcessingFailed(failed.error, step=place.name)
        message = await anext(news)
        partition = partitions.get(str(message.key))
        if partition and (found := decoded(message.payload)) and found.log == logs[partition]:
            shown[partition] = found.of_view(place.name)


def _commit_of(stored: list[Any]) -> SourceCommit:
    from aegis_cluster.cdc.events import Position

    lsn, sequence, transaction_id, time_ms = stored
    return SourceCommit(Position(lsn, sequence), transaction_id, from_ms(time_ms))


async def _connector_lag(engine: StreamingEngine, feed: str) -> float:
    """Return 0 if its status is hidden from this user."""
    from aegis_cluster.cdc import commands, control_topic

    message = (await control_topic.newest(engine, control_topic.STATUS, feed)).get(feed)
    # An exclusive engine has an embedded node that no other process can open.
    if message is None or engine.is_exclusive:  # then its connector publishes none
        return 0.0
    status = commands.status_in(message)
    is_running = status.get("role") == "running" and status["silent_s"] < commands.SILENT_S
    return float(status.get("lag_seconds") or 0 if is_running else status["silent_s"])
