"""Plans the start of a processor for `aegis plan`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from aegis_cluster.client.plans import Definition, Outcome, PartPlan, Planner
from aegis_cluster.errors import ConfigError, TopologyChanged
from aegis_cluster.stream.admin.deploy import planned
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.deployments.decisions import DeploymentStatus
from aegis_cluster.stream.deployments.deployment import Deployment
from aegis_cluster.stream.deployments.plan import (
    DeploymentComparison,
    Plan,
    StepPlan,
    require_revision,
)
from aegis_cluster.stream.tables.planner import with_repartitions

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology


def _action_of(step: StepPlan) -> str:
    if step.begins_empty:
        return f"{step.name}: begins empty"
    return f"{step.name}: {step.action}" + (f" ({step.detail})" if step.detail else "")


class ProcessorPlanner(Planner):
    """Plans one processor. The definition is the deployment that a first start would store."""

    def __init__(self, topology: Topology, settings: ProcessorSettings) -> None:
        super().__init__("processor", topology.application_id)
        self._topology = topology
        self._settings = settings

    def definition(self) -> Definition:
        first = self._compared(Deployment(0)).deployment
        definition: Definition = msgspec.json.decode(msgspec.json.encode(first))
        return definition

    def compare(self, saved: Definition) -> PartPlan:
        try:
            stored = msgspec.json.decode(msgspec.json.encode(saved), type=Deployment)
        except msgspec.ValidationError as error:
            text = f"The saved definition of {self.name} cannot be read: {error}. Save it again."
            raise ConfigError(text, key="against") from error
        try:
            require_revision(self.name, self._settings, stored)
            comparison = self._compared(stored)
        except TopologyChanged as error:
            return PartPlan(self.kind, self.name, refusals=(str(error),))
        comparison.warn_of_moved_tables()
        return self._summary(comparison.plan)

    async def plan(self, engine: StreamingEngine) -> PartPlan:
        plan = await planned(engine, self._topology, self._settings, self.coming)
        if plan.refusals and not plan.steps:
            # The definitions can be compared even so, such as for a lower revision.
            stored = await Application(engine, self.name).deployment()
            with suppress(TopologyChanged, ConfigError):
                changes = self._compared(stored).plan.changes
                plan = replace(plan, changes=changes, is_new=not stored.number)
        return self._summary(plan)

    def _compared(self, stored: Deployment) -> DeploymentComparison:
        read = frozenset(stored.sources).intersection(self._topology.source_topics)
        status = DeploymentStatus(read, begun=read)
        topology = with_repartitions(self._topology, {})
        return DeploymentComparison(topology, self._settings, stored, status)

    def _summary(self, plan: Plan) -> PartPlan:
        actions = {step.action for step in plan.steps}
        outcome: Outcome = "kept"
        if actions & {"filled", "partial"} and not plan.is_new:
            outcome = "recomputed"
        elif actions & {"migrated", "dropped"} or any(step.is_adapted for step in plan.steps):
            outcome = "migrated"
        return PartPlan(
            self.kind,
            self.name,
            outcome,
            plan.is_new,
            plan.changes,
            tuple(
                _action_of(step) for step in plan.steps if step.action != "kept" or step.is_adapted
            ),
            plan.reread,
            plan.losses,
            plan.refusals,
            plan.warnings,
        )
