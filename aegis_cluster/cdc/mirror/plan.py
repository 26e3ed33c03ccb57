"""Decides where a mirror continues, by the offsets that its target stores for each of `tables`.

These names and patterns are the mirror's stored definition.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.edits.selections import as_json, from_json, listed
from aegis_cluster.cdc.feed_log import feed_if_any
from aegis_cluster.cdc.mirror import offsets
from aegis_cluster.cdc.names import covers
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.cdc.targets.target import OFFSETS
from aegis_cluster.client.plans import Definition, PartPlan, Planner, changed_settings
from aegis_cluster.client.read.continuity import Continuity, check, has_lost_records
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import OffsetOutOfRange, SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.client.read.checkpoint import Checkpoint
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.descriptions import TopicInfo

KIND: Final = "mirror"
_START_AGAIN: Final = (
    "The target is unchanged; copy what only it has. To start again, empty its tables, also"
    f" {OFFSETS}, or run `aegis cdc remove-mirror` with --drop-tables."
)


class Resumption(NamedTuple):
    """Where one of `tables` continues.

    new: the partitions in which it has no offset.
    lacks_rows: retention has shortened one of these.
    """

    start: Checkpoint
    new: frozenset[int]
    lacks_rows: bool


async def resumption(
    engine: StreamingEngine, info: TopicInfo, have: offsets.Rows, name: str
) -> Resumption:
    """Find where to continue. Raises `SourceError` or `OffsetOutOfRange` if the feed cannot."""
    cluster = engine.cluster
    deadline = engine.deadline(None)
    # The tables of a name are as far as any pattern that includes them.
    patterns = [other for other in _names_in(have) if covers([other], name)]
    checkpoints = [offsets.checkpoint_in(have, other) for other in (name, *patterns)]
    stored = max(checkpoints, key=lambda at: (sum(at.offsets.values()), len(at.points)))
    is_old = not any(point.fingerprint for point in stored.points.values())
    if is_old and (why := await offsets.old_objection(cluster, info, have, deadline)):
        raise SourceError(f"{why} {_START_AGAIN}")
    new = {*range(len(info.partitions))} - stored.points.keys()
    status = await check(cluster, info, stored, deadline, also=new)
    if status.continuity is Continuity.DIVERGED:
        raise SourceError(
            f"This is another feed {info.name}, or the target has later changes."
            f" {status.reason} {_START_AGAIN}"
        )
    start = status.require(_START_AGAIN)
    return Resumption(start, frozenset(new), await has_lost_records(cluster, info, new, deadline))


def stored_offsets(target: Target, feed: str) -> dict[tuple[str, int], int]:
    """Return a target's offsets, by the names in `tables` and partition."""
    applied = target.offsets(feed)
    return {(key[len(feed) + 1 :] or "*", number): at for (key, number), at in applied.items()}


def _names_in(have: offsets.Rows) -> list[str]:
    return sorted({name for name, number in have if number >= 0})


class MirrorDefinition(msgspec.Struct, frozen=True):
    tables: tuple[str, ...]


class MirrorPlanner(Planner):
    """Plans for all mirrors of one feed in one target."""

    def __init__(self, feed: str, target: Target, tables: Sequence[str]) -> None:
        super().__init__(KIND, f"{feed} in {name_of(target)}")
        self._feed = feed
        self._target = target
        self._tables = tuple(sorted({*tables}))

    def definition(self) -> Definition:
        return as_json(MirrorDefinition(self._tables))

    def compare(self, saved: Definition) -> PartPlan:
        return self._plan_after(from_json(saved, MirrorDefinition).tables)

    def _plan_after(self, old: Sequence[str], **more: Any) -> PartPlan:
        added = [name for name in self._tables if not covers(old, name)]
        dropped = [name for name in old if not covers(self._tables, name)]
        actions = [f"apply the earlier changes of {listed(added)}"] * bool(added)
        actions += [f"keep the rows of {listed(dropped)} that it no longer copies"] * bool(dropped)
        return PartPlan(
            KIND,
            self.name,
            "recomputed" if added else "kept",
            changes=changed_settings({"tables": tuple(old)}, {"tables": self._tables}),
            actions=tuple(actions),
            **{"reread": None if added else 0, **more},
        )

    async def plan(self, engine: Any) -> PartPlan:
        try:
            have = await in_thread_to_end(self._read_offsets)
            info = await feed_if_any(engine, self._feed)
            if info is None:
                text = f"The target has rows of a feed {self._feed} that is gone. {_START_AGAIN}"
                refusals = (text,) * any(at for (_, number), at in have.items() if number >= 0)
                return PartPlan(KIND, self.name, is_new=not refusals, refusals=refusals)
            starts = {name: await resumption(engine, info, have, name) for name in self._tables}
        except (SourceError, SourceUnavailable, OffsetOutOfRange) as error:
            return PartPlan(KIND, self.name, refusals=(str(error),))
        lacking = [name for name, at in starts.items() if at.lacks_rows]
        asks = (f"ask for snapshots of {listed(lacking)}",) * bool(lacking)
        bounds = await engine.offsets(self._feed)
        reread = 0
        for number, end in bounds.items():
            had = (offset for (_, partition), offset in have.items() if partition == number)
            first = min(at.start.offsets.get(number, 0) for at in starts.values())
            reread += max(0, max(had, default=end.high_watermark) - first)
        if not have:
            return PartPlan(KIND, self.name, is_new=True, reread=reread, actions=asks)
        plan = self._plan_after(self._names_in_use(have), reread=reread)
        return replace(plan, actions=(*plan.actions, *asks))

    def _names_in_use(self, have: offsets.Rows) -> list[str]:
        """Names that earlier versions have had stay in the target, but fall behind."""
        totals = {n: sum(offsets.checkpoint_in(have, n).offsets.values()) for n in _names_in(have)}
        if all(name in totals for name in self._tables):
            return [*self._tables]
        furthest = max(totals.values(), default=0)
        return [name for name, at in totals.items() if at == furthest or name in self._tables]

    def _read_offsets(self) -> Mapping[tuple[str, int], int]:
        if isinstance(self._target, SQLiteTarget) and not os.path.isfile(self._target.name):
            return {}
        with closing(self._target.clone()) as target:
            getattr(target, "open_to_read", target.open)()
            with target.reading():
                if isinstance(target, SQLiteTarget) and target.key_of(OFFSETS) is None:
                    return {}
                return stored_offsets(target, self._feed)
