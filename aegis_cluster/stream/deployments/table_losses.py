"""Protects the rows of database sinks that cannot be computed again.

A sink empties its table when its results begin anew, and then writes what the sources still give.
If they lack earlier records, it keeps the rows where these stay right. Otherwise the start is
rejected, unless the application accepts the loss. A `DatabaseSink` empties nothing, but its
statement may replace whole results by incomplete ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.stream import node_specs
from aegis_cluster.stream.database import overwritten_table
from aegis_cluster.stream.deployments import fill_paths, functions
from aegis_cluster.stream.deployments.deployment import sink_name
from aegis_cluster.stream.deployments.fill_paths import combines
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.stores.state import NEVER, NO_TIME
from aegis_cluster.stream.tables.specs import TableSpec, is_live
from aegis_cluster.stream.topology import NodeOutput
from aegis_cluster.stream.windows import Session

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.decisions import DeploymentStatus
    from aegis_cluster.stream.deployments.deployment import Backfill
    from aegis_cluster.stream.deployments.diff import Diff
    from aegis_cluster.stream.topology import Node, Topology

"""The steps with state whose result for a key follows from its last record."""


class TableContents(NamedTuple):
    """The rows that an application has written to a table.

    rows: their number; None if the database did not answer.
    windows: the first and the last `window_start`, if it has that column.
    """

    rows: int | None
    windows: tuple[int, int] | None = None


class Gap(NamedTuple):
    """The first record that will be read of a topic whose earlier records will not.

    sent_ms: its timestamp. event_ms: its event time. Both are `NEVER` if they are not known.
    """

    sent_ms: int = NEVER
    event_ms: int = NEVER

    def described(self, topic: str) -> str:
        until = "up to now" if self.sent_ms == NEVER else f"before {_time(self.sent_ms)}"
        return f"the records of {topic} {until}"


class TableDecision(NamedTuple):
    """The decision on the rows of one table.

    kept_before: as in `Deployment.kept_rows`; None if the table is emptied as usual.
    """

    kept_before: int | None = None
    warning: str = ""
    loss: str = ""
    refusal: str = ""


def incomplete_sinks(diff: Diff, status: DeploymentStatus, fill: Backfill) -> dict[str, set[str]]:
    """Return the table sinks whose results begin anew, each with the topics of which they will lack
    earlier records."""
    found = {}
    for name, step in diff.new.items():
        if step.is_table_sink:
            steps = _with_upstream(diff.topology, diff.nodes[name])
            topics = {topic for node in steps for topic in _lacked(diff, status, fill, node)}
            if name in diff.stored.kept_rows and name not in diff.kept:  # no state has these rows
                read = (getattr(node.spec, "topics", ()) for node in steps if not node.inputs)
                topics |= status.truncated.intersection(chain.from_iterable(read))
            if topics:
                found[name] = topics
    for sink in diff.topology.nodes:
        if _overwrites_earlier_rows(diff, sink):
            steps = [*filter(combines, _with_upstream(diff.topology, sink))]
            if topics := {topic for step in steps for topic in _lacked(diff, status, fill, step)}:
                found[sink.name] = topics
    return found


def _overwrites_earlier_rows(diff: Diff, sink: Node) -> bool:
    if not isinstance(sink.spec, node_specs.WriteRows):
        return False
    stored = diff.stored
    table = overwritten_table(sink.spec.target)
    if stored.is_of_earlier_release:
        return bool(table) and (sink_name(sink) in stored.sinks or table in stored.overwritten)
    return table in stored.overwritten


def _lacked(diff: Diff, status: DeploymentStatus, fill: Backfill, step: Node) -> Iterator[str]:
    if not step.is_stateful or step.name in diff.kept or isinstance(step.spec, TableSpec):
        return
    topology = diff.topology

    edges = fill_paths.paths_to(topology, step, topology.source_topics, diff.new_outputs)
    for source in fill_paths.sources_of(topology, edges):
        if source.reader and source.reader.is_feed and source.reader.is_table:
            continue  # a snapshot brings all rows
        for topic in source.topics:
            is_filled = step.name in fill.steps and topic in fill.topics
            is_thinned = topic in status.compacted and combines(step)
            if topic in status.truncated or is_thinned or (topic in status.begun and not is_filled):
                yield topic


def _with_upstream(topology: Topology, sink: Node) -> list[Node]:
    ports = {NodeOutput(sink.number)}
    nodes = []
    for node in reversed(topology.nodes):
        if outputs := [port.output for port in ports if port.node == node.number]:
            nodes.append(node)
            is_repartition = isinstance(node.spec, node_specs.Repartition)
            ports.update([node.inputs[n] for n in outputs] if is_repartition else node.inputs)
    return nodes


def decide_table(
    diff: Diff, name: str, contents: TableContents, gaps: Mapping[str, Gap]
) -> TableDecision:
    """Decide for a sink that will lack the records before these gaps."""
    if contents.rows == 0:
        return TableDecision()
    (node,) = (node for node in diff.topology.nodes if node.name == name)
    sink = node.spec.target
    is_managed = isinstance(node.spec, node_specs.WriteTable)
    rows = (
        _described(sink.table, contents)
        if is_managed
        else f"The rows of table {overwritten_table(sink)}, which {name} overwrites,"
    )
    lacking = " and ".join(gap.described(topic) for topic, gap in sorted(gaps.items()))
    loss = f"{rows} cannot be computed again without {lacking}."
    if diff.exemptions.holds("replace_rows", name) or diff.stored.may_replace_rows:
        loss += " They are replaced by what the sources still give."
        return TableDecision(warning=loss, loss=loss)
    kept_before = _kept_before(diff, node, contents, gaps) if is_managed else None
    if kept_before is not None and (sink.keep_rows or not _is_edited(diff, name)):
        if kept_before == NO_TIME:
            return TableDecision(NO_TIME, f"{loss} They stay until their keys get new results.")
        stay = f"Those of windows that begin before {_time(kept_before)} stay as they are."
        return TableDecision(kept_before, f"{loss} {stay}")
    remedies = ["Write the new results to another table."]
    if kept_before is not None:
        remedies.append("Or keep these rows alongside them, with keep_rows=True in the TableSink.")
    flag = f"`aegis stream reset {diff.topology.application_id} --replace-rows`"
    remedies.append(
        f"To accept the loss, add {diff.exemptions.remedy('replace_rows', name)} to the"
        f" StreamProcessor" + ("." if diff.stored.is_deployed else f", or run {flag}.")
    )
    return TableDecision(loss=loss, refusal=" ".join([loss, *remedies]))


def _is_edited(diff: Diff, sink: str) -> bool:
    written = diff.stored.table_functions.get(diff.new[sink].shape, "")
    return functions.differ(written, diff.new[sink].functions["input"])


def _kept_before(
    diff: Diff, sink: Node, contents: TableContents, gaps: Mapping[str, Gap]
) -> int | None:
    """Return the start of the first window that the sources still give whole; `NO_TIME` if all
    results are whole, and None if incomplete ones cannot be identified."""
    topology = diff.topology
    _, *upstream = _with_upstream(topology, sink)
    steps = [node for node in upstream if node.is_stateful and combines(node)]
    tables = [node for node in upstream if isinstance(node.spec, node_specs.TableLookup)]
    if any(fill_paths.paths_to(topology, lookup, gaps) for lookup in tables):
        return None
    if sink.name in diff.kept and any(is_live(node.spec) for node in upstream):
        return None  # a rebuild sends deletions for the rows that it lacks
    if not steps:
        return NO_TIME
    if not (sink.spec.with_record and contents.windows):
        return None
    for step in steps:
        spec = step.spec
        if not isinstance(spec, node_specs.WindowAggregate) or isinstance(spec.window, Session):
            return None
        is_after_window = any(node in steps for node in _with_upstream(topology, step)[1:])
        if is_after_window or spec.early_ms is not None:
            return None
    # No missing record is later than this, or the first one that is left would have been late.
    latest = max(gap.event_ms for gap in gaps.values()) + max(s.spec.grace_ms for s in steps)
    return min(latest, contents.windows[1]) + 1


def shared_table_warnings(diff: Diff) -> Iterator[str]:
    """Yield a warning for the tables with `keep_rows=True` whose results begin anew."""
    sinks = (diff.nodes[name] for name, step in diff.new.items() if step.is_table_sink)
    tables = [
        sink.spec.target.table
        for sink in sinks
        if sink.spec.target.keep_rows and sink.name not in diff.kept
        if sink.shape in diff.stored.table_functions
    ]
    if tables:
        yield (
            f"Table {', '.join(sorted(tables))} has keep_rows=True, and is not emptied. Rows for"
            " which there is no new result stay as they are."
        )


def _described(table: str, contents: TableContents) -> str:
    if contents.rows is None:
        return f"The rows of table {table}, whose database does not answer,"
    rows = f"The rows of table {table} ({contents.rows:,}"
    if contents.windows is None:
        return f"{rows})"
    first, last = map(_time, contents.windows)
    return f"{rows}, with windows from {first} to {last})"


def _time(time_ms: int) -> str:
    return moment_of(time_ms).isoformat()
