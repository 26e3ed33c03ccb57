"""Decides what becomes of one step's state. No decision depends on that for another step.

The rule it protects: state is kept, or backfilled ("filled") from the start of its sources. It is
dropped, or begins with less, only if the application names the step in the `drop=` or `partial=`
argument of its `StreamProcessor`. Live tables, which are maintained incrementally, need neither:
any change of theirs, and a higher revision, has them rebuilt from their current rows.

A step's shape describes the settings on which its state depends. Aegis itself adds the automatic
steps; one of them is the output, which sends a table's changes. "Behind" means downstream.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Literal, NamedTuple

from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.deployments import fill_paths
from aegis_cluster.stream.deployments.conversion import form_in
from aegis_cluster.stream.deployments.deployment import (
    Backfill,
    sink_name,
    topic_of,
)
from aegis_cluster.stream.deployments.diff import Diff, feeds_live_tables, mismatch
from aegis_cluster.stream.deployments.fill_paths import combines
from aegis_cluster.stream.deployments.migration import can_become
from aegis_cluster.stream.event_time import PROCESSING_TIME
from aegis_cluster.stream.node_specs import TableLookup
from aegis_cluster.stream.tables.specs import AwaitTable, SeenKeys, is_derived, is_live

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import StoredStep
    from aegis_cluster.stream.topology import Node

Action = Literal["kept", "migrated", "filled", "partial", "dropped", "rejected"]


class DeploymentStatus(NamedTuple):
    """How far the stored deployment has come."""

    read: frozenset[str] = frozenset()
    """The sources of which it may have processed records."""
    expired: frozenset[str] = frozenset()
    """The sources that have lost their first records."""
    undrained: frozenset[str] = frozenset()
    """The repartition topics that may have unprocessed records."""
    is_filling: bool = False
    has_workers: bool = False
    now_ms: int = 0
    missing_rows: frozenset[str] = frozenset()
    """The table sinks whose databases lack their rows."""
    untruncated: frozenset[str] = frozenset()
    """The sink topics that have all records that they have got, and at least one."""
    empty: frozenset[str] = frozenset()
    """The sink topics that have no records."""
    unread: frozenset[str] = frozenset()
    """The repartition topics of which nothing has been processed."""
    truncated: frozenset[str] = frozenset()
    """The sources, read or not, that have lost their first records or were created again."""
    begun: frozenset[str] = frozenset()
    """The sources in which it would not continue at the first record."""
    logs: Mapping[str, int] = {}
    """The id of the first log of each source."""
    ends: Mapping[str, dict[int, int]] | None = None
    """Where the partitions of the busy topics end; None if that is not known, or may change."""
    compacted: frozenset[str] = frozenset()
    """The sources that may have lost any record but the last of each key."""
    traced: frozenset[str] = frozenset()
    """The busy topics whose waiting records name messages that the sources still have."""
    compacted_sinks: frozenset[str] = frozenset()
    last_stored: Mapping[str, int] = {}
    """When the last record was stored in each source that feeds the table of a join."""
    is_at_failure: bool = False
    """Whether the application has made no progress since its stored failure."""
    corrected: frozenset[str] = frozenset()
    """The steps that have sent a message to the dead letters, which passes now."""
    withdrawn: str = ""
    """Describes erased or hidden events of a source that a recomputation would read."""


class StepDecision(NamedTuple):
    """The action that a start takes on the state of one step; see `StepPlan`."""

    action: Action
    detail: str = ""
    refusal: str = ""
    """Why the start is rejected, with the remedy."""
    fill: Backfill = Backfill()
    """The old records that the step has to get."""
    begins_empty: bool = False
    is_adapted: bool = False


def decide(name: str, diff: Diff, status: DeploymentStatus) -> StepDecision:
    """Decide for a step of the old version, of the new one, or of both."""
    if name not in diff.new:
        return _drop(name, diff)
    if diff.new[name].is_live:
        return _live(name, diff, status)
    if name in diff.kept:
        return _keep(name, diff, status)
    return _add(name, diff, status)


def listed(names: Iterable[str]) -> str:
    return ", ".join(sorted({*names}))


def judged(diff: Diff, names: Collection[str]) -> list[str]:
    """Return those of some steps that an exemption has to name. Table sinks follow their steps."""
    behind = {later for name in names for later in diff.new[name].behind}
    own = (name for name in names if not diff.new[name].is_automatic)
    return [name for name in own if not (diff.new[name].is_table_sink and name in behind)]


# ---- steps that go


def _drop(name: str, diff: Diff) -> StepDecision:
    old = diff.old[name]
    is_free = old.is_automatic or old.is_table_sink or (old.is_live and diff.is_revised)
    if diff.exemptions.holds("drop", name) or is_free:
        return StepDecision("dropped")
    revise = f", or revision={diff.stored.revision + 1}" if old.is_live else ""
    refusal = (
        f"Step {name!r} has state, and is not in this topology. If it has another name or place"
        f" now, give it name={name!r}. To discard its state, add"
        f" {diff.exemptions.remedy('drop', name)} to the StreamProcessor{revise}."
    )
    return StepDecision("dropped", "only with drop=", refusal)


# ---- live tables


def _live(name: str, diff: Diff, status: DeploymentStatus) -> StepDecision:
    node = diff.nodes[name]
    if name not in diff.kept:
        if diff.new[name].is_output and (refusal := _obstacle_of_output(diff, status, node)):
            return StepDecision("rejected", "it cannot send the difference", refusal)
    elif misfit := mismatch(diff.old[name], diff.new[name]):
        refusal = (
            f"Step {name!r} cannot use its state: {misfit}. To compute it again, give the"
            f" StreamProcessor revision={diff.stored.revision + 1}. Or give the step another"
            f" name, and add {diff.exemptions.remedy('drop', name)}."
        )
        return StepDecision("rejected", misfit, refusal)
    elif not (diff.is_rebuilt and is_derived(node.spec)):
        return StepDecision("kept")
    return StepDecision("filled", "from the current rows")


def _obstacle_of_output(diff: Diff, status: DeploymentStatus, output: Node) -> str | None:
    """Return why an output that does not know what was sent cannot simply send all rows."""
    if feeds_live_tables(diff.topology, output):
        return None
    for node in diff.topology.behind([output]):
        if node.name in diff.kept and not is_live(node.spec):
            return (
                f"Step {node.name!r} would get the rows of a changed table twice. To compute it"
                f" again, give it another name, and add"
                f" {diff.exemptions.remedy('drop', node.name)} to the"
                " StreamProcessor."
            )
    old = diff.old.get(output.name)
    if old and old.topic in diff.distributed:  # its rebuild begins with the rows that were sent
        return None
    used = [sink for sink in (old.behind if old else ()) if sink.startswith("topic ")]
    used = [sink for sink in used if sink.removeprefix("topic ") not in status.empty]
    if used and not diff.exemptions.holds("drop", output.name):
        return (
            f"Other tasks would write to {listed(used)}, and not know which of its rows to"
            f" delete. Use a new or empty topic. To keep these rows, add"
            f" {diff.exemptions.remedy('drop', output.name)}"
            " to the StreamProcessor."
        )
    return None


# ---- steps that stay


def _keep(name: str, diff: Diff, status: DeploymentStatus) -> StepDecision:
    old = diff.old[name]
    new = diff.new[name]
    if misfit := mismatch(diff.adapted(name), new):
        refusal = (
            f"Step {name!r} cannot use its state: {misfit}. To compute it again, give the step"
            f" another name, and add {diff.exemptions.remedy('drop', name)} to the StreamProcessor."
        )
        if name not in diff.accepted:
            refusal += f" So does revision={diff.stored.revision + 1}."
        if diff.nodes[name].aggregator and form_in(old.shape) != form_in(new.shape):
            refusal += " To continue with the state in another aggregate, give the step convert=."
        return StepDecision("rejected", misfit, refusal)
    if missed := _missed_by(diff, status, old, new):
        why = f"it now also reads {listed(missed)}, which was read before"
        return _partial(name, diff, status, why, Backfill())
    if name in diff.converted:
        return StepDecision("migrated", f"converted to version {new.version}")
    if name in diff.added_fields and name in diff.exemptions.names("partial"):
        fields = listed(map(repr, diff.added_fields[name]))
        return StepDecision("partial", f"{fields} counts only the records from now on")
    if name in diff.reshaped:
        return StepDecision("migrated", f"becomes {new.shape}")
    if old.shape != new.shape:
        return StepDecision("kept", f"becomes {new.shape}", is_adapted=True)
    return StepDecision("kept")


def _missed_by(diff: Diff, status: DeploymentStatus, old: StoredStep, new: StoredStep) -> list[str]:
    """Return a step's new source topics and tables whose records were consumed already. A
    live table sends the difference."""
    node = diff.nodes[new.name]
    first = int(isinstance(node.spec, TableLookup))
    outputs = [name for name, step in diff.new.items() if step.is_output]
    if outputs and not fill_paths.paths_to(diff.topology, node, status.read, outputs):
        return []
    # An origin is a topic, a space, and a pattern of its tables or streams.
    return [
        origin.removesuffix(" *")
        for before, now in zip(old.inputs[first:], new.inputs[first:], strict=False)
        for origin in now
        if topic_of(origin) in status.read
        and not any(origin == known or fnmatchcase(origin, known) for known in before)
    ]


# ---- new steps


def _add(name: str, diff: Diff, status: DeploymentStatus) -> StepDecision:
    if other := _confusable_with(diff, name):
        refusal = (
            f"Step {name!r} is new, and {other!r} may have been another step, since steps"
            f" without a name are known by their place only. Give name={other!r} to the step"
            " that has this state, and another name to the new one."
        )
        return StepDecision("rejected", "it needs a name", refusal)
    node = diff.nodes[name]
    edges = fill_paths.paths_to(diff.topology, node, status.read, diff.new_outputs)
    # `AwaitTable` only buffers changes during a CDC snapshot, so it needs no old records.
    if not edges or isinstance(node.spec, AwaitTable):
        return StepDecision("filled", "it begins empty", begins_empty=True)
    if obstacle := _obstacle(diff, edges):
        return _partial(name, diff, status, f"it cannot be filled, because {obstacle}", Backfill())
    sources = fill_paths.sources_of(diff.topology, edges)
    topics = status.read & {topic for source in sources for topic in source.topics}
    # `SeenKeys` only detects the rows that a snapshot repeats.
    sinks = set() if isinstance(node.spec, SeenKeys) else _sinks_of(diff, name, edges)
    fill = Backfill((name,), tuple(sorted(topics)), tuple(sorted(sinks)))
    if expired := topics & status.expired:
        why = f"the first records of {listed(expired)} are deleted"
        return _partial(name, diff, status, why, fill)
    if name in diff.recomputed and combines(node) and (thinned := topics & status.compacted):
        return _partial(name, diff, status, f"compaction thins {listed(thinned)} out", fill)
    results = f"; results go to {listed(sinks)}" if sinks else ""
    return StepDecision("filled", f"from the start of {listed(topics)}{results}", fill=fill)


def _confusable_with(diff: Diff, name: str) -> str | None:
    """Return a kept step whose position, and so whose state, a new step may have taken."""
    new = diff.new[name]
    for other in map(diff.new.__getitem__, diff.kept):
        # Steps without a name are identified by their position in the topology.
        by_place = all(diff.nodes[n].is_known_by_place for n in (name, other.name))
        if by_place and (other.topic == new.topic or can_become(other.shape, new.shape)):
            return other.name
    return None


def _obstacle(diff: Diff, edges: set[fill_paths.Edge]) -> str | None:
    """Return why old records cannot go along these edges."""
    topology = diff.topology
    reached = fill_paths.behind_repartitions(topology, edges)
    if not any(is_live(topology.nodes[edge.node].spec) for edge in edges):
        # A rebuilt table takes the rows of a new step, and sends only the difference.
        live = [node for node in reached if diff.is_rebuilt and is_live(node.spec)]
        spared = {node.number for node in (*live, *topology.behind(live))}
        reached = [node for node in reached if node.number not in spared]
    for node in reached:
        if node.name in diff.kept:
            return f"step {node.name!r} would get them twice"
        if sink_name(node) not in {"", *diff.new_sinks}:
            return f"{sink_name(node)} would get them twice"
    times = [source.timestamp for source in fill_paths.sources_of(topology, edges)]
    is_timed = any(topology.nodes[edge.node].follows_event_time for edge in edges)
    if is_timed and PROCESSING_TIME in times:
        return "their processing time is not stored"
    return None


def _sinks_of(diff: Diff, name: str, edges: set[fill_paths.Edge]) -> set[str]:
    """Return the sinks that get results while a step is filled."""
    paths = fill_paths.paths_to_sinks(diff.topology, diff.nodes[name], diff.new_sinks)
    nodes: list[Node] = [diff.topology.nodes[edge.node] for edge in paths]
    nodes += fill_paths.behind_repartitions(diff.topology, edges)
    return {*map(sink_name, nodes)} - {""}


# ---- steps that lack records


def _partial(
    name: str, diff: Diff, status: DeploymentStatus, why: str, fill: Backfill
) -> StepDecision:
    """Decide for a step that would lack earlier records, even after this fill."""
    step = diff.new[name]
    is_accepted = diff.exemptions.holds("partial", name)
    if not is_accepted and step.is_automatic and _has_owner(diff, step):
        return StepDecision("filled", fill=fill)
    if (fill.steps or step.is_table_sink) and _is_behind_live_table(diff, status, name):
        refusal = (
            f"Step {name!r} needs all rows of its table, but {why}. Stop the workers, and run"
            f" `aegis stream reset {diff.topology.application_id}`. {RESET_CAVEAT}"
        )
        if name in diff.recomputed:
            keep = diff.exemptions.remedy("keep", *judged(diff, diff.recomputed))
            refusal += f" If its state is still right, add {keep} to the StreamProcessor."
        return StepDecision("rejected", why, refusal, fill)
    if is_accepted:
        return StepDecision("partial", why, fill=fill)
    refusal = (
        f"Step {name!r} would lack earlier records: {why}. To do without them, add"
        f" {diff.exemptions.remedy('partial', name)} to the StreamProcessor."
    )
    if name in diff.recomputed:
        refusal += (
            " That discards its current state. If this state is still correct after the edit, add"
            f" {diff.exemptions.remedy('keep', *judged(diff, diff.recomputed))} instead; otherwise"
            " the step can convert it with convert=."
        )
    return StepDecision("partial", why, refusal, fill)


def _is_behind_live_table(diff: Diff, status: DeploymentStatus, name: str) -> bool:
    """Whether the old records of a step would pass a live table, which a gap leaves wrong."""
    edges = fill_paths.paths_to(diff.topology, diff.nodes[name], status.read, diff.new_outputs)
    return any(is_live(diff.topology.nodes[edge.node].spec) for edge in edges)


def _has_owner(diff: Diff, step: StoredStep) -> bool:
    """Whether an automatic step serves a new one of the application, which is judged itself."""
    new = (s for s in diff.new.values() if s.name not in diff.old and not s.is_automatic)
    return any(other.name in step.behind or step.name in other.behind for other in new)
