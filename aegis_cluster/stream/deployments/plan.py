"""Plans the start of a topology: what it does with the stored state, and what it stores.

`diff` finds what has changed, and `decisions` decides for each step. This module puts the decisions
together.

To fill a step is to backfill its state. Live tables are maintained incrementally, and their output
steps send their changes. A stored deployment gets a new generation (version) when the names,
settings or topics of its stateful steps (`places`) change. `histories` has the generation in which
each table sink began, and `is_guarded` keeps release 0.4 away during a rebuild.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

from msgspec import structs

from aegis_cluster.stream.deployments.decisions import (
    DeploymentStatus,
    StepDecision,
    decide,
    listed,
)
from aegis_cluster.stream.deployments.deployment import (
    Backfill,
    sink_names,
    table_sources,
)
from aegis_cluster.stream.deployments.diff import Diff, diff
from aegis_cluster.stream.deployments.stored_names import with_stored_names
from aegis_cluster.stream.tables.logged import view_before
from aegis_cluster.stream.tables.specs import is_live

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.deployments.sink_checks import SinkReport
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The action that a start takes on the state of one step.

    action: `"kept"`; `"filled"` from the start of its sources, or a live table from its current
        rows; `"partial"` if it lacks some of their records; `"dropped"`; or `"rejected"` if it does
        not fit the step.
    detail: the reason, for people.
    """

    name: str
    action: Literal["kept", "filled", "partial", "dropped", "rejected"]
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Plan:
    """The actions that a start of a processor would take.

    refusals: the reasons for which it would be rejected, each with its remedy; empty if it would
        start.
    warnings: what may be a mistake.
    """

    application_id: str
    steps: tuple[StepPlan, ...]
    refusals: tuple[str, ...]
    warnings: tuple[str, ...] = ()


class DeploymentComparison:
    """The result of comparing a topology with the stored deployment."""

    def __init__(
        self,
        topology: Topology,
        settings: ProcessorSettings,
        stored: Deployment,
        status: DeploymentStatus,
    ) -> None:
        self.topology = with_stored_names(topology, stored, is_finalized=status.is_finalized)
        """The one to run."""
        self._diff = changes = diff(stored, self.topology, settings, status.blank)
        names = [*(name for name in changes.gone if name not in changes.new), *changes.new]
        decisions = {name: decide(name, changes, status) for name in names}
        fill = _fill(changes, decisions.values())
        self.deployment = _deployment(changes, status, fill)
        """The one to store, if the plan has no refusals."""
        refusals = [decision.refusal for decision in decisions.values() if decision.refusal]
        if not refusals:
            refusals = list(_unfinished_work(changes, status, fill, self.deployment))
        self.is_about_state = bool(refusals)
        """Whether a reset would remove a refusal."""
        steps = tuple(
            StepPlan(name, decision.action, decision.detail)
            for name, decision in decisions.items()
            if _is_shown(changes, name, decision)
        )
        warnings = _warnings(changes)
        if settings.on_edit == "refuse":
            refusals += warnings
            warnings = ()
        self.plan = Plan(topology.application_id, steps, tuple(refusals), warnings)

    def judge_sinks(self, report: SinkReport) -> None:
        """Add to the plan what the databases of the table sinks have shown."""
        self.plan = replace(
            self.plan,
            refusals=(*self.plan.refusals, *report.refusals, *_blank_sinks(self._diff, report)),
            warnings=(*self.plan.warnings, *report.warnings),
        )


def _fill(diff: Diff, decisions: Collection[StepDecision]) -> Backfill:
    """Return one fill that does the work of all."""
    return Backfill(
        _joined(*(decision.fill.steps for decision in decisions)),
        _joined(*(decision.fill.topics for decision in decisions)),
        _joined(*(decision.fill.sinks for decision in decisions)),
        diff.new_outputs,
    )


def _is_shown(diff: Diff, name: str, decision: StepDecision) -> bool:
    """Show the steps that were added to the topology automatically only if they have a problem."""
    step = diff.new.get(name) or diff.old[name]
    return not step.is_automatic or decision.action in ("partial", "rejected")


def _warnings(diff: Diff) -> tuple[str, ...]:
    edited = [name.partition("/")[0] for name in diff.edited]
    if not edited:
        return ()
    return (
        f"A function of {listed(edited)} has changed, but the revision has not, so earlier"
        " rows keep their results. To compute them again, give the StreamProcessor"
        f" revision={diff.stored.revision + 1}. With on_edit='rebuild', every edit does that.",
    )


def _blank_sinks(diff: Diff, report: SinkReport) -> Iterator[str]:
    """Yield a refusal for each kept table sink whose database has lost its rows."""
    # `blank` sinks lack their rows, and the tables of the `lost` ones were dropped.
    for name, why in report.blank.items():
        if name not in diff.kept or view_before(diff.topology, diff.nodes[name]):
            continue  # the sink of a view writes all its rows again
        # A sink's digest is a hash of its database's address.
        is_moved = diff.old[name].digest not in ("", diff.new[name].digest)
        if is_moved or name in report.lost:
            writer = diff.topology.nodes[diff.nodes[name].inputs[0].node]
            if is_live(writer.spec):
                remedy = f"give the StreamProcessor revision={diff.stored.revision + 1}"
            else:
                remedy = f"run `aegis stream reset {diff.topology.application_id}`"
            yield f"{why} To write all its rows again, {remedy}."


def _deployment(diff: Diff, status: DeploymentStatus, fill: Backfill) -> Deployment:
    stored = diff.stored
    topology = diff.topology
    # The state is still that of the earlier functions, so the next start warns again.
    edited = {
        name: structs.replace(diff.new[name], digest=diff.old[name].digest) for name in diff.edited
    }
    deployment = structs.replace(
        stored,
        revision=diff.settings.revision,
        is_deployed=True,
        steps=tuple({**diff.new, **edited}.values()),
        sources=tuple(topology.source_topics),
        tables=table_sources(topology),
        sinks=_joined(stored.sinks, sink_names(topology)),
        repartitions=_joined(stored.repartitions, topology.repartitions),
    )
    if deployment.places == stored.places and not diff.is_rebuilt:
        return deployment
    generation = stored.next_generation(status.now_ms)
    dropped = stored.dropped | dict.fromkeys(diff.gone, generation)
    histories = {name: generation for name, step in diff.new.items() if step.is_table_sink}
    histories |= {name: old for name, old in stored.histories.items() if name in diff.kept}
    return structs.replace(
        deployment,
        generation=generation,
        fill=fill,
        dropped=dropped,
        histories=histories,
        rebuilt=generation if diff.is_rebuilt else stored.rebuilt,
        resent=stored.resent | dict.fromkeys(_resent(diff, status), generation),
        is_guarded=stored.is_guarded or diff.is_rebuilt,
    )


def _resent(diff: Diff, status: DeploymentStatus) -> list[str]:
    """Return the outputs whose sinks may have been emptied along with a reset."""
    # A `whole` topic has never lost a record. `behind` names the sinks downstream of a step.
    whole = {f"topic {topic}" for topic in status.whole}
    outputs = [] if diff.stored.is_deployed else map(diff.new.__getitem__, diff.kept)
    return [step.name for step in outputs if step.is_output and not {*step.behind} <= whole]


def _unfinished_work(
    diff: Diff, status: DeploymentStatus, fill: Backfill, deployment: Deployment
) -> Iterator[str]:
    """Yield a refusal for all that the previous version has to finish first."""
    stored = diff.stored
    # `busy` repartition topics may have unprocessed records.
    if stranded := [topic for topic in sorted(status.busy) if _is_rerouted(diff, fill, topic)]:
        yield (
            f"Records in {listed(stranded)} would miss their steps. Run the previous version"
            " until it has processed all records, and stop it."
        )
    if deployment.generation == stored.generation:
        return
    if status.is_filling and (filling := {*stored.fill.steps} - {*diff.gone}):
        yield (
            f"The state of {listed(filling)} is still being filled. Run the previous version"
            " until it has processed all records."
        )
    # Release 0.4 stores no digests, and would take the records of a rebuild for its own.
    # A `Route` step rekeys a table's rows before a repartition.
    routes = [step for step in stored.steps if step.shape.startswith("Route")]
    has_old_routes = diff.is_rebuilt and any(not step.digest for step in routes)
    if status.has_workers and (has_old_routes or not stored.is_deployed):
        yield (
            "Workers of an earlier release are running, and would not notice that the steps"
            " have changed. Stop them first."
        )


def _is_rerouted(diff: Diff, fill: Backfill, topic: str) -> bool:
    """Whether the records in a repartition topic are owed to steps or sinks that remain, and
    would no longer come to them in the same way."""
    old, new = (
        next((step for step in steps.values() if step.topic == topic), None)
        for steps in (diff.old, diff.new)
    )
    if old is None or (old.is_live and diff.is_rebuilt):
        return False
    if new is not None and new.name == old.name:
        streams = {name for name in diff.kept if not diff.new[name].is_live}
        return bool(old.inputs and ({*old.behind} ^ {*new.behind}) & streams)
    remaining = {*diff.kept, *sink_names(diff.topology)} - {*fill.sinks}
    return new is not None or bool(remaining.intersection(old.behind))


def _joined(*groups: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({name for group in groups for name in group}))
