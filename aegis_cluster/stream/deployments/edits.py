"""Decides what an edit of a stream's functions does to the steps whose state depends on them.

Only the user can judge whether old state is still right. `convert=` and `keep=` say that it is, or
how it becomes so. A higher `revision`, or `on_edit="rebuild"`, has it computed again. Otherwise the
start warns, or is rejected.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import structs

from aegis_cluster.stream.common.advice import DRAIN_ADVICE
from aegis_cluster.stream.deployments import fill_paths
from aegis_cluster.stream.deployments.decisions import DeploymentStatus, listed
from aegis_cluster.stream.deployments.deployment import WaitingRecords
from aegis_cluster.stream.deployments.diff import Diff, mismatch
from aegis_cluster.stream.node_specs import WriteRows, WriteTable

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, Topology


def to_recompute(diff: Diff, status: DeploymentStatus) -> frozenset[str]:
    """Return the kept steps of streams that give up their state, and are filled again."""
    stored = diff.stored
    settings = diff.settings
    streams = {name for name in diff.kept if not diff.new[name].is_live}
    candidates = streams - {*diff.converted, *settings.keep}
    is_revised = stored.is_deployed and settings.revision > stored.revision
    if is_revised or settings.on_edit == "rebuild":
        misfits = (name for name in streams if mismatch(diff.adapted(name), diff.new[name]))
        names = {*diff.edited_streams, *misfits} & candidates
    elif settings.on_edit == "warn" and not status.expired:
        # These have processed nothing yet, so the waiting records can simply be made again.
        waiting = status.unread & _outdated(diff, status)
        names = {name for name in diff.edited_streams if diff.new[name].topic in waiting}
    else:
        names = set()
    pending = sorted(names)
    while pending:
        for node in _also_fed(diff, status, diff.nodes[pending.pop()]):
            if node.name in candidates - names:
                names.add(node.name)
                pending.append(node.name)
    return frozenset(names)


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


def unjudged(diff: Diff) -> Iterator[str]:
    """Yield a sentence for the edits that `on_edit` turns into a warning or a refusal."""
    if diff.settings.revision < diff.stored.revision:
        return  # the start is rejected for that
    streams = diff.edited_streams
    if names := [*(name.partition("/")[0] for name in diff.edited), *streams]:
        text = (
            f"A function of {listed(names)} has changed, but the revision has not, so earlier"
            f" {'records' if streams else 'rows'} keep their results. To compute them again, give"
            f" the StreamProcessor revision={diff.stored.revision + 1}. With on_edit='rebuild',"
            " every edit does that."
        )
        if streams:
            text += (
                " The functions of earlier steps count too. To convert a step's state, give it"
                f" convert=; if the state is still right, add keep={sorted(streams)} to the"
                " StreamProcessor."
            )
        yield text


def warnings(diff: Diff, status: DeploymentStatus) -> Iterator[str]:
    """Yield what the state lacks after the edits that the application has accounted for."""
    for name, fields in diff.added_fields.items():
        if name not in diff.converted and not diff.nodes[name].stores_values:
            yield (
                f"Step {name!r} keeps its state, so its new field {listed(map(repr, fields))}"
                " counts only the records from now on."
            )
    explained = [*diff.converted, *diff.added_fields]
    behind = (later for name in explained for later in diff.new[name].behind)
    tables = {name for name in behind if name in diff.new and diff.new[name].is_table_sink}
    if names := diff.accepted_edits - diff.converted.keys() - tables:
        yield (
            f"The functions before or in {listed(names)} have changed, and earlier results stay as"
            " they are."
        )
    for name in diff.converted:
        if sinks := _unconverted_sinks(diff, diff.nodes[name]):
            yield (
                f"The state of {name!r} is converted, but it cannot give the rows of"
                f" {listed(sinks)} again. These keep their values until they get new results, so"
                " convert them in the database, or write to another table."
            )
    kept = {diff.new[name].topic for name in diff.kept}
    if topics := _bypassed(diff, status) & kept:
        yield (
            f"The records that wait in {listed(topics)} have passed the earlier steps already, and"
            " are not processed by them again."
        )


def _unconverted_sinks(diff: Diff, step: Node) -> list[str]:
    """Return the sinks in databases that keep rows from before the conversion of a step."""
    topology = diff.topology
    rewritten = {edge.node for edge in fill_paths.paths_to_tables(topology, step)}
    return [
        node.name
        for node in topology.behind([step])
        if isinstance(node.spec, WriteRows)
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
                f" keep=[{name!r}]."
            )
        elif name in diff.edited_streams and diff.has_other_converter(name):
            yield (
                f"The state of {name!r} has version {old.version} already, so its edited convert="
                f" would not run. Give the step convert={{{old.version + 1}: function}}."
            )
