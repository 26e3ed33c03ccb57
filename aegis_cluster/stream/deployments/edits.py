"""Decides what an edit of a stream's functions does to the steps whose state depends on them.

Their state is computed again if the sources are complete and nobody gets a result twice. Otherwise
only the user can judge: `keep=` says that the state is still right, `convert=` how it becomes so,
and a higher `revision` has all state computed again, whoever gets the results.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec import structs

from aegis_cluster.basics.fingerprints.upgrades import is_from_other_python
from aegis_cluster.stream import node_specs
from aegis_cluster.stream.common.advice import DRAIN_ADVICE
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.deployments import fill_paths, table_losses
from aegis_cluster.stream.deployments.decisions import (
    DeploymentStatus,
    StepDecision,
    judged,
    listed,
)
from aegis_cluster.stream.deployments.deployment import (
    Backfill,
    WaitingRecords,
    sink_name,
    writer_of,
)
from aegis_cluster.stream.deployments.diff import Diff, mismatch
from aegis_cluster.stream.node_specs import WriteRows, WriteTable
from aegis_cluster.stream.tables.specs import TableOutput, TableSpec

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology


def to_recompute(diff: Diff, status: DeploymentStatus, also: Iterable[str] = ()) -> frozenset[str]:
    """Return the kept steps of streams that give up their state, and are filled again."""
    streams = {name for name in diff.kept if not diff.new[name].is_live}
    candidates = streams - {*diff.converted, *diff.exemptions.names("keep")}
    misfits = (name for name in streams if mismatch(diff.adapted(name), diff.new[name]))
    names = {*diff.edited_streams, *misfits, *also}
    if is_revised(diff):  # it stands for edits that no fingerprint shows
        unjudged = (name for name in streams - diff.accepted if not diff.new[name].is_automatic)
        names |= {name for name in unjudged if not _stores_copies(diff.topology, diff.nodes[name])}
        names |= diff.added_fields.keys()
    names &= candidates
    pending = sorted(names)
    while pending:
        for node in _also_fed(diff, status, diff.nodes[pending.pop()]):
            if node.name in candidates - names:
                names.add(node.name)
                pending.append(node.name)
    return frozenset(names)


def retimed(diff: Diff) -> list[str]:
    """Return the steps with another `grace` or `ttl`. They can go on with their state, but only a
    new computation counts the records that were late."""
    return [
        name
        for name in diff.kept
        if name not in diff.accepted and diff.adapted(name).shape != diff.new[name].shape
    ]


def is_revised(diff: Diff) -> bool:
    return diff.stored.is_deployed and diff.settings.revision > diff.stored.revision


def _stores_copies(topology: Topology, step: Node) -> bool:
    if isinstance(step.spec, node_specs.TableJoin):  # a rebuild calls its function again
        return step.number in topology.before_tables and _has_copies(topology, step.inputs)
    return _is_copy(topology, step)


def _is_copy(topology: Topology, node: Node) -> bool:
    """Whether a node only stores or passes on a topic's messages, or a live table's rows. No edit
    of the application can make that wrong."""
    match node.spec:
        case TableOutput():
            return True
        case node_specs.Source(model=model, timestamp=timestamp, reader=reader):
            return not (model or callable(timestamp) or (reader and reader.events))
        case node_specs.WriteTable():
            return node.number in topology.behind_tables and _has_copies(topology, node.inputs)
        case node_specs.TableLookup():
            return _has_copies(topology, node.inputs[1:])
        case node_specs.Call(key_field=field) if field:
            return _has_copies(topology, node.inputs)
        case node_specs.TableOf() | TableSpec():
            return _has_copies(topology, node.inputs)
    return False


def _has_copies(topology: Topology, ports: Iterable[NodeOutput]) -> bool:
    return all(_is_copy(topology, writer_of(topology, port)) for port in ports)


def obstacle(
    diff: Diff, status: DeploymentStatus, decisions: Mapping[str, StepDecision], fill: Backfill
) -> str:
    """Return why a start may not compute the edited steps again by itself; empty if it may.

    diff, decisions, fill: those of a start that does so.
    """
    for name in sorted(diff.recomputed):
        if decisions[name].action != "filled":
            return decisions[name].detail
    if status.withdrawn:
        return status.withdrawn
    if lacking := table_losses.incomplete_sinks(diff, status, fill):
        return f"{listed(lacking)} has rows that the sources no longer give"
    if not fill.topics and not diff.new_outputs:
        return ""
    if all(diff.new[name].topic in status.unread for name in diff.recomputed):
        return ""  # they have had no record yet
    topology = diff.topology
    edges = fill_paths.paths_of(topology, fill)
    steps = [diff.nodes[name] for name in diff.recomputed]
    reached = [topology.nodes[edge.node] for edge in sorted(edges)]
    reached += [*fill_paths.behind_repartitions(topology, edges), *topology.behind(steps)]
    if not diff.new_outputs:  # live tables send only the difference
        reached = [node for node in reached if node.number not in topology.behind_tables]
    return next(filter(None, (_repetition(diff, status, node) for node in reached)), "")


def _repetition(diff: Diff, status: DeploymentStatus, node: Node) -> str:
    """Return what a node would do wrong with earlier records or their results."""
    match node.spec:
        case WriteTable(target=target) if target.keep_rows and node.name in diff.old:
            return f"table {target.table} has keep_rows=True, and may keep outdated rows"
        case node_specs.Call(is_sink=False) if node.spec.is_peek:
            return f"{node.name} would get its records twice"
        case node_specs.Sink(topic=topic) if topic in status.compacted_sinks:
            if _replaces_all_results(diff, node):
                return ""
            return f"topic {topic} may keep outdated results"
    if (name := sink_name(node)) in diff.stored.sinks:
        return f"{name} would get its results twice"
    return ""


def _replaces_all_results(diff: Diff, sink: Node) -> bool:
    """Whether each key that a sink has got gets a new result. That is certain only if the edit
    chooses no other records or keys."""
    node = diff.topology.nodes[sink.inputs[0].node]
    while isinstance(node.spec, node_specs.Call) and node.spec.apply is Columns.with_values:
        node = diff.topology.nodes[node.inputs[0].node]
    if not isinstance(node.spec, node_specs.RunningAggregate) or node.name not in diff.old:
        return False
    old, new = diff.old[node.name], diff.new[node.name]
    return old.functions.get("input") == new.functions["input"]


def is_correction(diff: Diff, status: DeploymentStatus) -> bool:
    """Whether steps have failed, and no other step has been edited since."""
    failed = {*status.corrected}
    if diff.stored.failure is not None and status.is_at_failure:
        failed.add(diff.stored.failure.step)
    return bool(failed) and diff.fingerprints.has_all_but(diff.stored.alone, failed)


def _also_fed(diff: Diff, status: DeploymentStatus, step: Node) -> list[Node]:
    """Return the nodes that cannot go on with their state if this step is filled again."""
    topology = diff.topology
    edges = fill_paths.paths_to(topology, step, status.read, diff.new_outputs)
    nodes = [*topology.behind([step]), *fill_paths.behind_repartitions(topology, edges)]
    if step.number in topology.behind_tables:
        return nodes
    return [node for node in nodes if node.number not in topology.behind_tables]


def waiting_records(diff: Diff, status: DeploymentStatus) -> dict[str, tuple[WaitingRecords, ...]]:
    """Return the records of earlier versions in each repartition topic, with the added steps."""
    found = {}
    for topic in diff.repartitioned:
        waiting = diff.stored.waiting.get(topic, ())
        if status.ends is not None and topic not in status.ends:
            continue
        if status.ends is not None and topic in diff.edited_repartitions:
            waiting += (WaitingRecords(diff.stored.repartitioned[topic], status.ends[topic]),)
        added = (diff.fingerprints.added_steps(topic, each.fingerprint) for each in waiting)
        if waiting:
            found[topic] = tuple(
                structs.replace(each, steps=steps or ())
                for each, steps in zip(waiting, added, strict=True)
            )
    return found


def record_versions(diff: Diff) -> dict[str, int]:
    """Return the `Deployment.record_versions` of the new version."""
    stored = diff.stored
    edited = diff.edited_repartitions
    return {
        topic: stored.number + 1 if topic in edited else stored.record_versions.get(topic, 0)
        for topic in diff.topology.repartitions
        if _is_repeatable(diff.topology, topic)
    }


def _is_repeatable(topology: Topology, topic: str) -> bool:
    """Whether each record of a repartition topic follows from one message of a source alone."""
    node = topology.repartitions[topic]
    if topic in topology.ordered or topology.carries_rows(node):
        return False
    if any(port.node in topology.from_state for port in node.inputs):
        return False
    roots = (root for source in topology.upstream(topic) for root in topology.roots(source))
    return not any(root.inputs or (root.spec.reader and root.spec.reader.is_feed) for root in roots)


def _bypassed(diff: Diff, status: DeploymentStatus) -> set[str]:
    """Return the repartition topics whose waiting records do not get the edit."""
    made_again = status.traced & diff.stored.record_versions.keys() & record_versions(diff).keys()
    return _outdated(diff, status) - made_again


def _outdated(diff: Diff, status: DeploymentStatus) -> set[str]:
    """Return the repartition topics whose waiting records need more than added steps."""
    return {
        topic
        for topic in status.undrained & diff.edited_repartitions
        if status.ends is None
        or diff.fingerprints.added_steps(topic, diff.stored.repartitioned[topic]) is None
    }


def _replaced_views(diff: Diff, status: DeploymentStatus) -> list[str]:
    """Return the views that would go back to an earlier version. With `on_edit="rebuild"` they may,
    once the later version has no workers that would undo it."""
    if not diff.is_replaced or (diff.settings.on_edit == "rebuild" and not status.has_workers):
        return []
    old, new = (
        {(name, step.shape) for name, step in steps.items() if step.is_view}
        for steps in (diff.old, diff.new)
    )
    return [name for name, _ in old ^ new]


def _fingerprints_in(diff: Diff) -> Iterator[str]:
    for step in diff.stored.steps:
        yield from (step.digest, *step.functions.values())


def refusals(diff: Diff, status: DeploymentStatus, why: str) -> Iterator[str]:
    """Yield a refusal for the edits that nothing accounts for.

    why: the `obstacle` to computing them again, if there is one.
    """
    revise = f"give the StreamProcessor revision={diff.stored.revision + 1}"
    tables = [name.partition("/")[0] for name in diff.edited] + _replaced_views(diff, status)
    streams = [n for n in diff.edited_streams if not mismatch(diff.adapted(n), diff.new[n])]
    if len(streams) < len(diff.edited_streams):  # a misfit is refused with its own remedies
        streams = []
    if not (tables or streams):
        return
    text = f"The state of {listed([*tables, *streams])} was computed by other code"
    if any(map(is_from_other_python, _fingerprints_in(diff))):
        text += " or under another Python, which release 0.7's fingerprints cannot tell apart"
    if diff.is_replaced:
        text += ", which has replaced this version. Run that one"
    elif why:
        text += f", and is not computed again because {why}"
    text += f". To compute all state again, {revise}."
    if streams:
        names = judged(diff, streams)
        if all(name in diff.added_fields and not diff.edited_roles(name) for name in names):
            partial = diff.exemptions.remedy("partial", *names)
            text += f" To let the new fields count from now on, add {partial}."
        else:
            text += f" If the state is still right, add {diff.exemptions.remedy('keep', *names)}."
        text += " To convert a step's state, give it convert=."
    yield text


def _unconverted_sinks(diff: Diff, step: Node) -> list[str]:
    """Return the sinks in databases that keep rows from before the conversion of a step."""
    topology = diff.topology
    rewritten = {edge.node for edge in fill_paths.paths_to_tables(topology, step)}
    return [
        node.name
        for node in topology.behind([step])
        if (isinstance(node.spec, WriteRows) and sink_name(node) in diff.stored.sinks)
        or (isinstance(node.spec, WriteTable) and node.name in diff.kept)
        if node.number not in rewritten and node.number not in topology.behind_tables
    ]


def conversion_refusals(diff: Diff, status: DeploymentStatus) -> Iterator[str]:
    """Yield a refusal for each step whose state would be in the wrong version."""
    topology = diff.topology
    # Earlier releases do not store which functions have made their records.
    unknown = (status.undrained & diff.repartitioned.keys()) - diff.stored.repartitioned.keys()
    for name in diff.kept:
        old = diff.old[name]
        new = diff.new[name]
        if name in diff.converted:
            if missing := [n for n in diff.converted[name] if n not in diff.nodes[name].converters]:
                yield (
                    f"The state of {name!r} has version {old.version}, and convert= lacks the"
                    f" function for version {missing[0]}. Add it."
                )
            if sinks := {*_unconverted_sinks(diff, diff.nodes[name])} - diff.exemptions.names(
                "keep"
            ):
                yield (
                    f"The state of {name!r} can be converted, but it cannot give the rows of"
                    f" {listed(sinks)} again, which would keep their old values. Write to another"
                    " table. Or convert these rows in the database, and add"
                    f" {diff.exemptions.remedy('keep', *sinks)} to the StreamProcessor."
                )
            if any(
                diff.nodes[name] in topology.behind(topology.roots(topic))
                for topic in _bypassed(diff, status) | unknown
            ):
                yield (
                    f"Records that the earlier functions have made may wait for {name!r}, and would"
                    f" not be converted. {DRAIN_ADVICE}"
                )
        elif name in diff.edited_streams and new.version < old.version:
            yield (
                f"The state of {name!r} was converted to version {old.version}, which this step"
                f" does not have. To convert it again, give the step convert={{{old.version + 1}:"
                " function}. To compute it again, give the StreamProcessor"
                f" revision={diff.stored.revision + 1}. If it is right as it is, add"
                f" {diff.exemptions.remedy('keep', name)}."
            )
        elif name in diff.edited_streams and diff.has_other_converter(name):
            yield (
                f"The state of {name!r} has version {old.version} already, so its edited convert="
                f" would not run. Give the step convert={{{old.version + 1}: function}}."
            )
