"""Compares a named subscription with the selection under which its group has come so far.

The group has acknowledged the changes of all tables. For a table that is added, its positions are
set back, and the changes that an earlier selection has delivered are passed over.

The definition is stored in the control topic, where it outlasts a reset of the group. With ACLs a
reader may lack the right to that, so each commit then has it as a note of the group's offsets.
"""

from __future__ import annotations

import logging
import zlib
from base64 import b85decode, b85encode
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.control_topic import load, newest, sent_at, store
from aegis_cluster.cdc.edits.groups import MemberLabel, has_rival, living_member, members_of
from aegis_cluster.cdc.edits.selections import Selection, as_json, from_json, listed, lower_revision
from aegis_cluster.cdc.feed_log import feed_if_any
from aegis_cluster.cdc.names import covers, is_table
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.message import Offset, now_ms
from aegis_cluster.client.plans import (
    Definition,
    PartPlan,
    Planner,
    changed_settings,
    with_replaced,
)
from aegis_cluster.client.read.consumer_group import resolved
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.errors import ConfigError, Forbidden, GroupNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.versions import COMMIT_NOTES, supports_feature
from aegis_cluster.wire.messages.groups import AskOffsets
from aegis_cluster.wire.protocol import TEXT_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.messages.groups import GroupPosition

KIND: Final = "feed subscription"
SUBSCRIPTIONS: Final = "subscription"
"""The kind of the messages in the control topic."""
UNUSED_S: Final = 86_400
"""From this age on, a definition is deleted if its group no longer exists."""

_NOTE_BYTES_MAX: Final = 1 << 20

Offsets = dict[int, int]
log = logging.getLogger(__name__)


class SubscriptionDefinition(msgspec.Struct, frozen=True):
    tables: tuple[str, ...]
    selection: Selection


class StoredSubscription(msgspec.Struct, frozen=True):
    """feed: the identity of the feed's topic.
    delivered: for names of tables, the offsets up to which earlier selections have had them.
    rewind: the positions that the group is about to get.
    reset_ms: the time at which a start has last set the positions. A later reset is the user's,
        who wants all changes again.
    replaced: the versions of the selection that edits have replaced.
    """

    feed: str
    definition: SubscriptionDefinition
    delivered: dict[str, Offsets] = {}
    rewind: Offsets = {}
    reset_ms: int = 0
    replaced: tuple[str, ...] = ()


class _Start(NamedTuple):
    plan: PartPlan
    stored: StoredSubscription | None = None
    next: StoredSubscription | None = None


class SubscriptionPlanner(Planner):
    def __init__(self, feed: str, tables: Sequence[str], config: CDCConfig) -> None:
        assert config.name is not None
        super().__init__(KIND, f"{feed}/{config.name}")
        self._feed = feed
        self._group = config.name
        self._config = config
        selection = Selection.of(config)
        self._current = SubscriptionDefinition(tuple(sorted(tables)), selection)
        chosen = self._current.tables, selection.operations, selection.snapshot
        self.label = MemberLabel.of((*chosen, selection.where is None), selection.where)
        self._record: StoredSubscription | None = None
        self._takes_notes = False

    def note(self) -> str:
        """Return the text to commit with the group's offsets."""
        return self._note_of(self._record)

    def _note_of(self, record: StoredSubscription | None) -> str:
        if record is None or not self._takes_notes:
            return ""
        note = b85encode(zlib.compress(msgspec.json.encode(record))).decode()
        if len(note) > TEXT_BYTES_MAX:
            raise ConfigError(
                f"The tables and filters of the subscription {self._group} are too many to store"
                " with its group. Divide them among two subscriptions, or name tables by a"
                " pattern.",
                key="name",
            )
        return note

    def definition(self) -> Definition:
        return as_json(self._current)

    def compare(self, saved: Definition) -> PartPlan:
        return self._decide(from_json(saved, SubscriptionDefinition))[0]

    async def plan(self, engine: Any) -> PartPlan:
        plan, stored, record = await self._start(engine)
        if (
            stored is None
            and not plan.is_new
            and engine.cluster.metadata.has_acls
            and not self._takes_notes
        ):
            text = (
                "This subscription has no visible definition, so an edit is not noticed. That takes"
                f" `aegis cluster finalize`, or the right to write {control_topic_of(self._feed)}."
            )
            plan = replace(plan, warnings=(*plan.warnings, text))
        needs_empty_group = record is not None and bool(record.rewind)
        if not (
            await has_rival(engine, self._group, self._feed, self.label)
            or (needs_empty_group and await members_of(engine, self._group, self._feed))
        ):
            return plan
        text = "Members with other settings are running. The start is refused until they stop."
        return replace(plan, warnings=(*plan.warnings, text))

    def _decide(
        self, old: SubscriptionDefinition, replaced: Collection[str] = ()
    ) -> tuple[PartPlan, list[str], bool]:
        """Return the plan, the tables to deliver from the start, and whether that repeats some."""
        new = self._current
        config = self._config
        before = old.selection.renewed(config)
        changes = (
            *changed_settings({"tables": old.tables}, {"tables": new.tables}),
            *new.selection.changes_since(before),
        )
        plan = PartPlan(KIND, self.name, changes=changes)
        if config.revision < before.revision:
            text = lower_revision(
                f"the subscription {self._group}", config.revision, before.revision
            )
            return replace(plan, refusals=(text,)), [], False
        edit = new.selection.edit_since(before)
        if new.selection != before and config.keep != edit:
            may_rebuild = config.on_edit == "rebuild" and new.selection.version not in replaced
            if may_rebuild or config.revision > before.revision:
                actions = ("deliver all changes again, from `start`",)
                plan = replace(plan, outcome="recomputed", actions=actions, reread=None)
                return plan, [*new.tables], True
            text = (
                f"The subscription {self._group} received its earlier changes under other settings:"
                f" {'; '.join(changes)}. To get them again, give its CDCConfig"
                f" revision={before.revision + 1}. To continue from its position, give it"
                f" keep={edit!r}. If these are two subscriptions, give each its own name."
            )
            return replace(plan, refusals=(text,)), [], False
        added = [name for name in new.tables if not covers(old.tables, name)]
        if added and config.start != Offset.LATEST:
            actions = (f"deliver the earlier changes of {listed(added)}, and repeat no others",)
            plan = replace(plan, outcome="recomputed", actions=actions, reread=None)
        return plan, added, False

    async def _start(self, engine: StreamingEngine) -> _Start:
        """Decide by what is stored. A group without a definition is adopted."""
        info = await feed_if_any(engine, self._feed)
        if info is None:
            return _Start(PartPlan(KIND, self.name, is_new=True))
        stored = await load(engine, SUBSCRIPTIONS, self.name, StoredSubscription)
        known = engine.cluster.metadata  # which `load` has brought up to date
        self._takes_notes = known.has_acls and supports_feature(COMMIT_NOTES, known.release)
        positions = await self._positions(engine)
        stored = _noted(positions.values(), stored)
        record = StoredSubscription(str(info.identity), self._current)
        if stored is None or stored.feed != record.feed or not positions:
            return _Start(PartPlan(KIND, self.name, is_new=not positions), stored, record)
        now = stored.rewind or {n: max(0, at.offset) for n, at in positions.items()}
        was_reset = any(
            at.is_reset and not at.note and at.time_ms > stored.reset_ms
            for at in positions.values()
        )
        delivered = {} if was_reset and not stored.rewind else dict(stored.delivered)
        plan, behind, repeats = self._decide(stored.definition, stored.replaced)
        if not plan.changes:
            record = msgspec.structs.replace(stored, definition=self._current, delivered=delivered)
            return _Start(plan, stored, record)
        for name in stored.definition.tables:
            delivered[name] = _latest([delivered.get(name, {}), now])
        if repeats:
            delivered = {}
        rewind = stored.rewind
        if behind:
            plan, rewind = await self._rewound(engine, plan, behind, delivered, now)
        before = stored.definition.selection.renewed(self._config)
        replaced = with_replaced(stored.replaced, before.version, self._current.selection.version)
        record = StoredSubscription(
            record.feed, self._current, delivered, rewind, stored.reset_ms, replaced
        )
        return _Start(plan, stored, record)

    async def _rewound(
        self,
        engine: StreamingEngine,
        plan: PartPlan,
        names: Sequence[str],
        delivered: Mapping[str, Offsets],
        now: Offsets,
    ) -> tuple[PartPlan, Offsets]:
        """Find the positions from which some tables have not been delivered."""
        start = self._config.start
        bounds = await engine.offsets(self._feed)
        ends = await offsets_at(
            engine.cluster, self._feed, engine.deadline(None), time_ms=start.time_ms
        )
        wanted = dict(now)
        for name in names:
            had = _latest([at for other, at in delivered.items() if covers([other], name)])
            for number, offset in now.items():
                if number in had:
                    offset = had[number]
                elif start == Offset.EARLIEST:
                    offset = 0
                elif start != Offset.LATEST:
                    offset = resolved(start, TopicPartition(self._feed, number), ends[number])
                wanted[number] = min(wanted[number], offset)
        rewind = {number: max(at, bounds[number].log_start) for number, at in wanted.items()}
        if rewind != wanted:
            lost = (
                f"Retention has removed earlier changes of {listed(names)} from the feed"
                f" {self._feed}. It can get only their present rows, from a snapshot."
            )
            plan = replace(plan, losses=(lost,))
        reread = sum(max(0, now[number] - at) for number, at in rewind.items())
        plan = replace(plan, outcome="recomputed" if reread else plan.outcome, reread=reread)
        return plan, rewind if reread else {}

    async def _positions(self, engine: StreamingEngine) -> dict[int, GroupPosition]:
        missing = GroupNotFound(f"There is no group {self._group!r}.")
        request = AskOffsets(self._group, None, noted=True)
        with suppress(GroupNotFound):
            found = await coordinators.ask_coordinator(
                engine.cluster, request, engine.deadline(None), missing=missing
            )
            rows = ((row.topic_partition, row) for row in found.positions)
            return {at.partition: row for at, row in rows if at.topic == self._feed}
        return {}

    # ---- the start

    async def before_joining(
        self, engine: StreamingEngine, on_beginning: Callable[[], Awaitable[None]]
    ) -> None:
        """Carry out the plan. Raises `ConfigError` if that rejects the start.

        on_beginning: called if it reads some table from its `start`.
        """
        await self._refuse_rivals(engine)
        plan, stored, record = await self._start(engine)
        if plan.refusals:
            raise ConfigError(" ".join(plan.refusals), key="on_edit")
        if (
            plan.losses
            or (record is not None and record.rewind)
            or not await self._positions(engine)
        ):
            await on_beginning()
        if record is not None and record.rewind:
            await self._refuse_members(engine)
            if self._takes_notes:
                await self._store(engine, record)
            else:
                await store(engine, SUBSCRIPTIONS, self.name, as_json(record))
            record = await self._set_positions(engine, record)
        for text in (*plan.warnings, *plan.losses):
            log.warning("%s", text)
        for action in plan.actions:
            log.info("The subscription %s was edited, and will %s.", self._group, action)
        self._record = record
        self.note()  # raises if it is too long
        if record is not None and record != stored:
            await self._store(engine, record)
            if stored is None:
                await self._sweep(engine)

    async def after_joining(self, engine: StreamingEngine) -> None:
        """Refuse a member that has started at the same time, and may have stored its definition."""
        await self._refuse_rivals(engine)
        if self._record is None:  # the feed did not exist
            self._record = (await self._start(engine)).next
        stored = await load(engine, SUBSCRIPTIONS, self.name, StoredSubscription)
        if self._record is not None and self._record != stored:
            await self._store(engine, self._record)

    def was_delivered(self, change: ChangeEvent) -> bool:
        return self._record is not None and any(
            change.offset < offsets.get(change.partition, 0) and is_table(change.source, [name])
            for name, offsets in self._record.delivered.items()
        )

    async def _refuse_rivals(self, engine: StreamingEngine) -> None:
        if client := await living_member(
            engine, self._group, self._feed, self.label.conflicts_with
        ):
            raise ConfigError(
                f"The subscription {self._group} is running with other tables or filters, in"
                f" {client}. Each would acknowledge the changes that the other one needs. Give each"
                " its own name, or name all tables in one subscription. If this is a new version,"
                " stop the old one first.",
                key="name",
            )

    async def _refuse_members(self, engine: StreamingEngine) -> None:
        if client := await living_member(engine, self._group, self._feed, lambda _: True):
            raise ConfigError(
                f"The subscription {self._group} was edited, and has to read earlier changes"
                f" again. Stop its running members first, such as that in {client}.",
                key="name",
            )

    async def _set_positions(
        self, engine: StreamingEngine, record: StoredSubscription
    ) -> StoredSubscription:
        cluster = engine.cluster
        positions = {TopicPartition(self._feed, n): at for n, at in record.rewind.items()}
        logs = cluster.metadata.logs_of(positions)
        note = self._note_of(msgspec.structs.replace(record, rewind={}))
        await coordinators.commit_positions(
            cluster, self._group, positions, logs, engine.deadline(None), note=note
        )
        reset_ms = max(at.time_ms for at in (await self._positions(engine)).values())
        return msgspec.structs.replace(record, rewind={}, reset_ms=reset_ms)

    async def _store(self, engine: StreamingEngine, record: StoredSubscription) -> None:
        with suppress(Forbidden):  # a reader needs no permission on the control topic
            await store(engine, SUBSCRIPTIONS, self.name, as_json(record), creates=False)

    async def _sweep(self, engine: StreamingEngine) -> None:
        """Delete some definitions whose groups were deleted."""
        stored = await newest(engine, SUBSCRIPTIONS, self._feed)
        old = [name for name, m in stored.items() if sent_at(m) < now_ms() / 1000 - UNUSED_S]
        if old:
            with suppress(Forbidden):
                groups = await coordinators.list_groups(engine.cluster, engine.deadline(None))
                names = {f"{self._feed}/{group.name}" for group in groups}
                # With ACLs, the list lacks the groups of other users.
                for name in () if engine.cluster.metadata.has_acls else sorted({*old} - names):
                    await store(engine, SUBSCRIPTIONS, name, None)


def _noted(
    positions: Collection[GroupPosition], stored: StoredSubscription | None
) -> StoredSubscription | None:
    """Return the definition in the newest commit of a group that has one, or else `stored`."""
    if noted := [at for at in positions if at.note]:
        note = max(noted, key=lambda at: at.time_ms).note
        with suppress(ValueError, zlib.error, msgspec.DecodeError):  # that of a Kafka client
            text = zlib.decompressobj().decompress(b85decode(note), _NOTE_BYTES_MAX)
            return msgspec.json.decode(text, type=StoredSubscription)
    return stored


def _latest(offsets: Sequence[Offsets]) -> Offsets:
    numbers = {number for some in offsets for number in some}
    return {number: max(some.get(number, 0) for some in offsets) for number in sorted(numbers)}
