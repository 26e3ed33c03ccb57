"""Compares an outbox router or a Debezium publisher with its earlier version.

An edit never publishes a change twice, so earlier messages stay as they are.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.basics.names import bounded_name
from aegis_cluster.cdc.control_topic import load, store
from aegis_cluster.cdc.edits.groups import MemberLabel, has_rival, living_member
from aegis_cluster.cdc.edits.selections import as_json
from aegis_cluster.cdc.feed_log import feed_if_any
from aegis_cluster.client.connection.coordinators import list_groups
from aegis_cluster.client.plans import Definition, PartPlan, Planner, changed_settings
from aegis_cluster.errors import ConfigError, Forbidden, GroupNotFound
from aegis_cluster.limits import GROUP_NAME_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

PUBLISHERS: Final = "publisher"
"""The kind of the messages in the control topic."""
OUTBOX: Final = "outbox router"
DEBEZIUM: Final = "Debezium publisher"
_ADVICE: Final = {
    OUTBOX: "To publish a row again, delete it and insert it again.",
    DEBEZIUM: "To get topics of one form, choose a new prefix.",
}
log = logging.getLogger(__name__)


class StoredPublisher(msgspec.Struct, frozen=True):
    settings: dict[str, Any]


class PublisherPlanner(Planner):
    """group: the consumer group, whose name ends in the outbox's table or in the prefix.
    settings: those that give the messages their topics and their form.
    """

    def __init__(self, kind: str, feed: str, group: str, settings: Mapping[str, Any]) -> None:
        super().__init__(kind, group.partition("/")[2])
        self._feed = feed
        self.group = bounded_name(group, bytes_max=GROUP_NAME_CHARS_MAX)
        self._key = f"{feed}/{self.group}"
        self._settings = dict(settings)
        self.label = MemberLabel.of(self._settings)

    def definition(self) -> Definition:
        return dict(self._settings)

    def compare(self, saved: Definition) -> PartPlan:
        if not (changes := changed_settings(saved, self._settings)):
            return PartPlan(self.kind, self.name)
        text = (
            f"The {self.kind} {self.name} was edited: {'; '.join(changes)}. That applies to new"
            f" messages only. {_ADVICE[self.kind]}"
        )
        return PartPlan(self.kind, self.name, changes=changes, warnings=(text,))

    async def plan(self, engine: Any) -> PartPlan:
        plan = await self._decide(engine)
        if not await has_rival(engine, self.group, self._feed, self.label):
            return plan
        text = "It is running with other settings. The start is refused until that has stopped."
        return replace(plan, warnings=(*plan.warnings, text))

    async def _decide(self, engine: StreamingEngine) -> PartPlan:
        if await feed_if_any(engine, self._feed) is None:
            return PartPlan(self.kind, self.name, is_new=True)
        if await _has_positions(engine, self.group):
            stored = await load(engine, PUBLISHERS, self._key, StoredPublisher)
            return self.compare(self._settings if stored is None else stored.settings)
        bounds = (await engine.offsets(self._feed)).values()
        reread = sum(at.high_watermark - at.log_start for at in bounds)
        refusals = await self._other_spellings(engine) if self.kind == OUTBOX else ()
        return PartPlan(self.kind, self.name, is_new=True, reread=reread, refusals=refusals)

    async def _other_spellings(self, engine: StreamingEngine) -> tuple[str, ...]:
        """Refuse a table that was routed with its schema and now without, or the other way."""
        prefix, _, table = self.group.rpartition("/")
        for group in await list_groups(engine.cluster, engine.deadline(None)):
            other = group.name.removeprefix(f"{prefix}/")
            is_same = other.partition(".")[2] == table or table.partition(".")[2] == other
            if other != group.name and is_same and await _has_positions(engine, group.name):
                return (
                    f"The outbox {table} was routed as {other} so far, and would be published"
                    " again from its beginning. Keep that name. If you want the messages again, run"
                    f" `aegis group delete {group.name}`.",
                )
        return ()

    async def begin(
        self, engine: StreamingEngine, on_first_start: Callable[[], Awaitable[None]]
    ) -> None:
        """Store the settings. Raises `ConfigError` if the start is rejected."""
        await self.refuse_rivals(engine)
        plan = await self._decide(engine)
        if plan.refusals:
            raise ConfigError(" ".join(plan.refusals), key="table")
        if plan.is_new and plan.reread is not None:  # the feed exists
            await on_first_start()
        for text in plan.warnings:
            log.warning("%s", text)
        record = StoredPublisher(self._settings)
        with suppress(Forbidden):  # a publisher needs no permission on the control topic
            if await load(engine, PUBLISHERS, self._key, StoredPublisher) != record:
                await store(engine, PUBLISHERS, self._key, as_json(record), creates=False)

    async def refuse_rivals(self, engine: StreamingEngine) -> None:
        if client := await living_member(engine, self.group, self._feed, self.label.conflicts_with):
            raise ConfigError(
                f"The {self.kind} {self.name} is running with other settings, in {client}. Each"
                " would publish only some of the changes. Stop that one first."
            )


async def _has_positions(engine: StreamingEngine, group: str) -> bool:
    with suppress(GroupNotFound):
        return bool(await engine.group(group).positions())
    return False
