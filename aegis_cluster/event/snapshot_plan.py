"""Shows `aegis plan` what an edit of an aggregate means for its snapshots."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.plans import Definition, PartPlan, Planner, changed_settings
from aegis_cluster.client.portal import Blocking, async_object_of
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.errors import SubjectKeyMissing
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.aggregate_history import (
    SNAPSHOT_TYPES,
    definition_of,
    edit_refusal,
    incomplete_history,
)
from aegis_cluster.event.aggregate_loader import SETTINGS_SEARCHED, AggregateLoader
from aegis_cluster.event.fingerprint import has_other_methods
from aegis_cluster.event.log import EventLog
from aegis_cluster.event.names import Filter

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

STREAMS_PER_PAGE: Final = 100
STREAMS_NAMED: Final = 3


class AggregateSnapshots(BackgroundPart):
    """Declares where the snapshots of an aggregate are, so that `aegis plan` checks them:
    `AggregateSnapshots(store, Cart, "cart-*")`. Among a worker's parts it does nothing.

    store: an `EventStore`, also a blocking one.
    streams: the name of a stream, or a prefix and `*`.
    """

    def __init__(self, store: Any, kind: type[AggregateRoot], streams: str) -> None:
        store = async_object_of(store) if isinstance(store, Blocking) else store
        arguments.instance(store, EventLog, "store", "give the application's EventStore")
        arguments.subclass(kind, AggregateRoot, "kind")
        self._planner = SnapshotPlanner(store, kind, Filter.of(streams, None))

    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this part."""
        return _NoWork(f"Snapshots of {self._planner.name}")

    def _planners(self) -> Sequence[Planner]:
        """Return the object by which `aegis plan` checks the snapshots."""
        return [self._planner]


class _NoWork(Service):
    async def wait(self) -> None:
        pass


class SnapshotPlanner(Planner):
    """Decides by the loads' own code, for each stream that has a snapshot."""

    def __init__(self, store: EventLog, kind: type[AggregateRoot], streams: Filter) -> None:
        super().__init__("snapshots", f"{store.topic}/{streams.name or streams.prefix + '*'}")
        self._store = store
        self._kind = kind
        self._streams = streams
        self._loader = AggregateLoader(store, adopt=None)

    def definition(self) -> Definition:
        kind = self._kind
        code = definition_of(self._loader.inputs_of(kind))
        return {"kind": kind.__name__, "revision": kind.snapshot_revision, **code}

    def compare(self, saved: Definition) -> PartPlan:
        kind = self._kind
        inputs = self._loader.inputs_of(kind)
        is_edited = has_other_methods(saved, kind) or not inputs.matches(saved)
        is_void = (saved["kind"], saved["revision"]) != (kind.__name__, kind.snapshot_revision) or (
            is_edited and inputs.edit_since(saved) not in kind.keep_snapshots
        )
        return PartPlan(
            self.kind,
            self.name,
            "recomputed" if is_void else "kept",
            changes=self._changes(saved),
            actions=("Loads apply all events again, until the next snapshot.",) * is_void,
            reread=None if is_void else 0,
        )

    async def plan(self, engine: Any) -> PartPlan:
        plans: list[PartPlan] = []
        async for streams in self._pages():
            plans += filter(None, await map_concurrently(self._plan_of, streams))
        recomputed = [plan for plan in plans if plan.outcome == "recomputed"]
        action = (
            f"Loads apply all events of {len(recomputed):,} of {len(plans):,} streams again, until"
            " their next snapshots."
        )
        return PartPlan(
            self.kind,
            self.name,
            "recomputed" if recomputed else "kept",
            is_new=not plans,
            changes=_first([line for plan in plans for line in plan.changes]),
            actions=(action,) if recomputed else (),
            reread=sum(plan.reread or 0 for plan in recomputed),
            refusals=_first([line for plan in plans for line in plan.refusals]),
        )

    async def _pages(self) -> AsyncIterator[list[str]]:
        if not await self._store.exists():
            return
        if self._streams.name is not None:
            yield [self._streams.name]
            return
        after = ""
        prefix = self._streams.prefix
        while page := await self._store.streams(prefix, after=after, limit=STREAMS_PER_PAGE):
            yield [info.stream for info in page]
            after = page[-1].stream

    async def _plan_of(self, stream: str) -> PartPlan | None:
        """Plan the load of one stream; None if it has no snapshot."""
        kind = self._kind
        deadline = self._store.engine.deadline(None)
        try:
            if (newest := await self._newest_definition(stream, deadline)) is None:
                return None
            history = await self._loader.history(kind, stream, deadline, expects_snapshot=True)
        except SubjectKeyMissing as error:
            return PartPlan(self.kind, stream, refusals=(str(error),))
        used = history.snapshot
        refusal = ""
        if history.missing:
            refusal = str(incomplete_history(kind, stream, history.missing))
        elif used is not None and used.edit:
            refusal = edit_refusal(kind, stream, used.edit)
        return PartPlan(
            self.kind,
            stream,
            "recomputed" if used is None else "kept",
            changes=self._changes(newest),
            reread=len(history.events),
            refusals=(refusal,) if refusal else (),
        )

    async def _newest_definition(self, stream: str, deadline: float) -> Definition | None:
        events = [
            e
            async for e in self._store._settings_events(stream, SETTINGS_SEARCHED, deadline)  # noqa: SLF001
        ]
        snapshots = (e for e in events if e.event_type in SNAPSHOT_TYPES)
        return next((event.data for event in snapshots if event.data), None)

    def _changes(self, saved: Definition) -> tuple[str, ...]:
        kind = self._kind
        changes = changed_settings(
            {"the class": saved["kind"], "snapshot_revision": saved["revision"]},
            {"the class": kind.__name__, "snapshot_revision": kind.snapshot_revision},
        )
        if has_other_methods(saved, kind):
            changes += (f"a method of {kind.__name__} was edited",)
        if not self._loader.inputs_of(kind).matches(saved):
            changes += (f"the attributes of {kind.__name__} or the store's upcasters were edited",)
        return changes


def _first(lines: list[str]) -> tuple[str, ...]:
    distinct = list(dict.fromkeys(lines))
    if len(distinct) <= STREAMS_NAMED:
        return tuple(distinct)
    return (*distinct[:STREAMS_NAMED], f"There are {len(distinct) - STREAMS_NAMED:,} more such.")
