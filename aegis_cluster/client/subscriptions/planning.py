"""Plans the start of a queue's worker or consumer."""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.client.message import offset_in
from aegis_cluster.client.plans import Definition, PartPlan, Planner
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.definitions import QueueDefinition
from aegis_cluster.client.subscriptions.descriptions import config_from
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.subscriptions.renaming import look_up, succession_of
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription
from aegis_cluster.wire.messages.subscriptions import QueueSettings

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.definitions import DeclaredQueue
    from aegis_cluster.wire.records import Record

RECORDS_AT_ONCE: Final = 1_000
REASONS_SHOWN: Final = 5


class QueuePlanner(Planner):
    """payload_type: the type of the payloads, if there is one."""

    creates_topic = False

    def __init__(self, declared: DeclaredQueue, payload_type: Any = None) -> None:
        super().__init__("queue", f"{declared.topic}/{declared.name}")
        self.declared = declared
        self._payload_type = payload_type

    def definition(self) -> Definition:
        rules = msgspec.structs.asdict(self.declared.config.rules)
        stored = msgspec.to_builtins(self.declared.definition(QueueDefinition()))
        return {"rules": rules, **stored}

    def compare(self, saved: Definition) -> PartPlan:
        rules = QueueSettings(**saved["rules"])
        return self._compared(rules, msgspec.convert(saved, QueueDefinition))

    async def plan(self, engine: Any) -> PartPlan:
        session: Session = engine.session
        cluster = session.cluster
        declared = self.declared
        await cluster.refresh([declared.topic], session.deadline(None))
        if declared.topic not in cluster.metadata.topics:
            missing = f"The topic {declared.topic} does not exist. Create it before the start."
            warnings = () if self.creates_topic or declared.topic in self.coming else (missing,)
            return PartPlan(self.kind, self.name, is_new=True, warnings=warnings)
        calls = SubscriptionCalls(cluster, declared.topic, declared.name)
        opened = await look_up(calls, session.deadline(None))
        succession = await succession_of(cluster, declared, session.deadline(None))
        is_renamed = succession.may_continue
        if opened is not None:
            plan = self._compared(opened.rules, QueueDefinition.of(opened))
        else:
            reread = 0 if is_renamed else await self._messages_from_start(session)
            plan = PartPlan(self.kind, self.name, is_new=True, reread=reread)
        if succession.refusal:
            return replace(plan, refusals=(*plan.refusals, succession.refusal))
        if is_renamed:
            action = f"Continue where the queue {succession.other} has stopped."
            plan = replace(plan, outcome="migrated", is_new=False, actions=(*plan.actions, action))
            calls = SubscriptionCalls(cluster, declared.topic, succession.other)
        return replace(
            plan,
            actions=(*plan.actions, *await self.describe_backlog(engine, calls)),
            warnings=(*plan.warnings, *await self.check_backlog(engine, calls)),
        )

    def _compared(self, stored: QueueSettings, before: QueueDefinition) -> PartPlan:
        declared = self.declared
        changes = declared.compare(stored, before)
        old = config_from(stored)
        texts = [
            f"{name} was {getattr(old, name)} and is {getattr(declared.config, name)}"
            for name in changes.changed
        ]
        warnings = changes.warnings
        if before.handler and declared.handler and before.payload_type != declared.payload_type:
            types = (kind or "not set" for kind in (before.payload_type, declared.payload_type))
            texts.append("type was {} and is {}".format(*types))
        refusals = [] if changes.error is None else [str(changes.error)]
        if declared.selection and before.selection not in ("", declared.selection.text):
            texts.append(f"the selection was {before.selection} and is {declared.selection.text}")
            refusals += filter(None, [declared.selection_refusal(before)])
        is_updated = bool(changes.changed) and changes.error is None
        return PartPlan(
            self.kind,
            self.name,
            "migrated" if is_updated else "kept",
            changes=(*texts, *_changed_functions(before, declared)),
            actions=(f"Update {', '.join(changes.changed)}.",) if is_updated else (),
            refusals=tuple(refusals),
            warnings=tuple(warnings),
        )

    async def _messages_from_start(self, session: Session) -> int:
        start = self.declared.config.start
        ends = await offsets_at(
            session.cluster, self.declared.topic, session.deadline(None), time_ms=start.time_ms
        )
        return sum(
            max(
                0,
                end.high_watermark - max(end.log_start, offset_in(end, start, end.high_watermark)),
            )
            for end in ends.values()
        )

    async def describe_backlog(self, engine: Any, calls: SubscriptionCalls) -> list[str]:
        """Return what a start does with work that has begun."""
        return []

    async def check_backlog(self, engine: Any, calls: SubscriptionCalls) -> list[str]:
        """Return warnings about the waiting messages that the new code could not handle."""
        if self._payload_type is None:
            return []
        session = engine.session
        typed = engine.persistent_subscription(*calls.key, type=self._payload_type).typed
        reasons: Counter[str] = Counter()
        async with aclosing(_unsettled(session, calls)) as pages:
            async for records in pages:
                await typed.prepare(calls.topic, records, session.deadline(None))
                for record in records:
                    try:
                        typed.message(calls.topic, 0, record)
                    except CorruptRecord as error:
                        reasons[str(error)] += 1
        return [
            f"Up to {count:,} waiting messages would fail: {why}."
            for why, count in most_frequent(reasons)
        ]


def most_frequent(reasons: Counter[str]) -> list[tuple[str, int]]:
    """Return the commonest reasons with their counts, and the rest as one."""
    shown = reasons.most_common(REASONS_SHOWN)
    rest = reasons.total() - sum(count for _, count in shown)
    return [*shown, *([("they have other such problems", rest)] if rest else [])]


def _changed_functions(before: QueueDefinition, declared: DeclaredQueue) -> list[str]:
    old = before.functions
    new = declared.functions
    if old is None or new is None:
        return []
    return [
        *(f"the function {name} is removed" for name in old if name not in new),
        *(f"the function {name} is new" for name in new if name not in old),
        *(
            f"the function {name} took {old[name]} and takes {signature}"
            for name, signature in new.items()
            if old.get(name) and old[name] != signature
        ),
    ]


async def _unsettled(session: Session, calls: SubscriptionCalls) -> AsyncGenerator[list[Record]]:
    """Yield the records from the first unsettled one of each partition on."""
    cluster = session.cluster
    positions = {}
    if await look_up(calls, session.deadline(None)) is not None:
        state = await calls.ask(DescribeSubscription(*calls.key), session.deadline(None))
        positions = {progress.partition: progress.position for progress in state.progress}
    ends = await offsets_at(cluster, calls.topic, session.deadline(None), time_ms=None)
    reader = RecordReader(cluster, calls.topic)
    for number, bounds in ends.items():
        log = cluster.metadata.topic(calls.topic).partitions[number].log_id
        end = bounds.last_stable_offset
        for first in range(max(bounds.log_start, positions.get(number, 0)), end, RECORDS_AT_ONCE):
            stop = min(end, first + RECORDS_AT_ONCE)
            yield await reader.read(log, first, stop, session.deadline(None))
