"""Plans the start of a projection, by the decisions that its runner makes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.client.plans import Definition, PartPlan, Planner, changed_settings
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.databases.names import name_of
from aegis_cluster.event.projections.continuity import ProjectionContinuity, obstacle_to_rebuild
from aegis_cluster.event.projections.decoding import Decoding, types_in
from aegis_cluster.event.projections.edits import lack_of_drop, lower_revision
from aegis_cluster.event.projections.writer import renaming_refusal
from aegis_cluster.event.target import BuiltinTarget, Target, note_name
from aegis_cluster.host.loop_thread import in_thread_to_end

if TYPE_CHECKING:
    from aegis_cluster.event.projections.writer import ProjectionWriter
    from aegis_cluster.event.store import EventStore


class ProjectionPlanner(Planner):
    def __init__(self, store: EventStore, target: Target, writer: ProjectionWriter) -> None:
        super().__init__("projection", writer.projection.name)
        self._store = store
        self._target = target
        self._projection = writer.projection
        self._writer = writer
        self._rules = writer.rules
        self._decoding = writer.decoding
        self._continuity = ProjectionContinuity(store, writer.projection)
        self._plan = partial(PartPlan, self.kind, self.name)

    def definition(self) -> Definition:
        decoding = msgspec.json.decode(str(self._decoding))
        return {"revision": self._projection.revision, "decoding": decoding}

    def compare(self, saved: Definition) -> PartPlan:
        stored = self._writer.renewed(msgspec.convert(saved["decoding"], Decoding))
        # Any of the upcasters may have had events, and may get more.
        met = frozenset([*stored.upcasters, *self._decoding.upcasters])
        stored = msgspec.structs.replace(stored, met=met)
        obstacle = lack_of_drop(self._projection, self._target)
        return self._decide(saved["revision"], stored, met, "", obstacle)

    async def plan(self, engine: Any) -> PartPlan:
        if not isinstance(self._target, BuiltinTarget):
            kind = type(self._target).__name__
            warning = f"Its target, a {kind}, is not checked, since opening that may change it."
            return self._plan(reread=None, warnings=(warning,))
        rows = await in_thread_to_end(self._target.all_rows)
        if (progress := rows.get(self.name)) is None:
            return await self._plan_first_start(rows)
        if not await self._store.exists():
            refusal = f"The tables have events, but there is no event store {self._store.topic}."
            return self._plan(refusals=(f"{refusal} Check its topic, and the cluster's address.",))
        revision, position = progress
        checkpoint = Checkpoint.of(position)
        noted, note = rows.get(note_name("decoding", self.name), (None, ""))
        stored = self._writer.renewed(Decoding.read(note)) if noted == revision else self._decoding
        coming = await self._coming_types(stored, checkpoint)
        obstacle = ""
        if self._rules.changes(stored, self._decoding, coming):
            obstacle = await obstacle_to_rebuild(
                self._rules, self._target, self._continuity, position
            )
        plan = self._decide(revision, stored, coming, str(checkpoint), obstacle)
        if plan.outcome == "recomputed":
            if (objection := await self._continuity.objection(progress)) is not None:
                return replace(plan, actions=(), reread=0, refusals=(str(objection),))
            return replace(plan, reread=await self._stored_events())
        if plan.outcome == "kept" and (status := await self._continuity.status(checkpoint)).reason:
            return replace(plan, refusals=(str(self._continuity.loss_error(status)),))
        return plan

    async def _plan_first_start(self, rows: dict[str, tuple[int, str]]) -> PartPlan:
        if refusal := renaming_refusal(self._writer, rows):
            return self._plan(is_new=True, refusals=(refusal,))
        action = f"Its tables are created in {name_of(self._target)}."
        plan = self._plan(is_new=True, actions=(action,))
        if not await self._store.exists():
            return plan
        if refusal := await self._continuity.refusal_to_begin():
            return self._plan(is_new=True, refusals=(refusal,))
        return replace(plan, reread=await self._stored_events())

    def _decide(
        self, revision: int, stored: Decoding, coming: frozenset[str], position: str, obstacle: str
    ) -> PartPlan:
        projection = self._projection
        if revision != projection.revision:  # which may be part of the code's fingerprint
            stored = msgspec.structs.replace(stored, code="")
        verdict = self._rules.judge(stored, self._decoding, coming, position, obstacle)
        changes = changed_settings({"revision": revision}, {"revision": projection.revision})
        plan = self._plan(changes=(*changes, *verdict.changes))
        if revision > projection.revision:
            return replace(
                plan, refusals=(lower_revision(self.name, projection.revision, revision),)
            )
        if revision < projection.revision or verdict.action == "rebuild":
            if refusal := lack_of_drop(projection, self._target):
                return replace(plan, refusals=(refusal,))
            action = "Its tables are built again from all events."
            return replace(plan, outcome="recomputed", actions=(action,), reread=None)
        refusals = (verdict.refusal,) if verdict.refusal else ()
        return replace(plan, refusals=refusals)

    async def _coming_types(self, stored: Decoding, checkpoint: Checkpoint) -> frozenset[str]:
        """Return the types of the events that wait, if the store lacks what one might need."""
        types: frozenset[str] = frozenset()
        lacks_some = stored.upcasters.keys() - self._decoding.upcasters.keys()
        if lacks_some and not (await self._continuity.status(checkpoint)).reason:
            projection = self._projection
            async with self._store.subscribe(
                projection.streams,
                event_types=projection.event_types,
                position=checkpoint,
                live=False,
            ) as events:
                while polled := await events.poll():
                    types |= types_in(polled, self._decoding)
        return types

    async def _stored_events(self) -> int:
        offsets = await self._store.engine.offsets(self._store.topic)
        partitions = await self._continuity.partitions()
        return sum(offsets[p].high_watermark - offsets[p].log_start for p in partitions)
