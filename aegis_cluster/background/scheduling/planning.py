"""Plans the start of a schedule."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.background.scheduling.store import ScheduleStore
from aegis_cluster.background.scheduling.ticks import MissedTickPolicy, Timing, advance
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.plans import Definition, PartPlan, Planner, changed_settings
from aegis_cluster.security.acl.model import Operation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.background.scheduling.ticks import ScheduleState


class SchedulePlanner(Planner):
    """message: describes what each tick publishes.
    refusal_as_new: see `Schedule`.
    """

    def __init__(
        self,
        topic: str,
        name: str,
        timing: Timing,
        policy: MissedTickPolicy,
        message: dict[str, Any],
        refusal_as_new: Callable[[ScheduleStore], Awaitable[str]],
    ) -> None:
        super().__init__("schedule", f"{topic}/{name}")
        self._topic = topic
        self._name = name
        self._timing = timing
        self._policy = policy
        self._message = message
        self._refusal_as_new = refusal_as_new

    def definition(self) -> Definition:
        return _definition(self._timing, self._policy, self._message)

    def compare(self, saved: Definition) -> PartPlan:
        changes = changed_settings(saved, self.definition())
        if all(saved.get(key) == value for key, value in _of_timing(self._timing).items()):
            return PartPlan(self.kind, self.name, changes=changes)
        action = "Tick by the new timing from the start on. A running old version falls silent."
        return PartPlan(self.kind, self.name, "migrated", changes=changes, actions=(action,))

    async def plan(self, engine: Any) -> PartPlan:
        store = ScheduleStore(engine, self._topic)
        await store.require(Operation.READ)
        if not await store.exists():
            return PartPlan(self.kind, self.name, is_new=True)
        if (state := (await store.read(self._name)).state) is None:
            refusal = await self._refusal_as_new(store)
            refusals = (refusal,) if refusal else ()
            return PartPlan(self.kind, self.name, is_new=True, refusals=refusals)
        plan = self.compare(_definition(state.timing, state.policy, state.message or self._message))
        return self._with_missed_ticks(plan, state, engine.session.virtual_time_ms(now_ms()))

    def _with_missed_ticks(self, plan: PartPlan, state: ScheduleState, time_ms: int) -> PartPlan:
        ticks, after = advance(
            state, self._timing, self._policy, started_ms=time_ms, now_ms=time_ms
        )
        if ticks:
            action = f"Publish the ticks that are due, from that of {from_ms(ticks[0])} on."
            plan = replace(plan, actions=(*plan.actions, action))
        is_overdue = state.next_ms + state.policy.grace_ms < time_ms
        is_dropped = state.timing != self._timing and is_overdue and state.next_ms not in ticks
        if is_dropped or after.skipped_ms != state.skipped_ms:
            loss = f"Ticks that were missed since {from_ms(state.next_ms)} are skipped."
            plan = replace(plan, losses=(loss,))
        return plan


def _of_timing(timing: Timing) -> Definition:
    every = duration_text(timing.every_ms) if timing.every_ms else None
    return {"cron": timing.cron, "timezone": timing.timezone, "every": every}


def _definition(timing: Timing, policy: MissedTickPolicy, message: dict[str, Any]) -> Definition:
    grace = duration_text(policy.grace_ms)
    return {**_of_timing(timing), "missed": policy.missed, "grace": grace, **message}
