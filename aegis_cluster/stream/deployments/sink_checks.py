"""Checks the tables of an application's `TableSink`s before a deployment, and changes nothing."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.client.message import to_ms
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.aggregates import Together
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.database import overwritten_table
from aegis_cluster.stream.deployments.table_losses import TableContents
from aegis_cluster.stream.node_specs import WriteTable
from aegis_cluster.stream.sinks.fencing import has_written
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS, address_digest
from aegis_cluster.stream.sinks.write_table_step import LOG_TAG
from aegis_cluster.stream.stores.state import CHECKPOINT_KEY, prefix_of
from aegis_cluster.stream.tables.logged import view_before
from aegis_cluster.stream.tables.specs import GroupBy, TableOutput
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from collections.abc import Collection

    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.sinks.targets import SinkTarget
    from aegis_cluster.stream.topology import Node, Topology


@dataclass(slots=True)
class SinkReport:
    """The results of checking the databases of the table sinks.

    missing_rows: for each sink whose database lacks its rows, a sentence that says so.
    dropped: those of them whose table was dropped.
    next_pages: for each sink that was checked, the page that its database expects from each task.
    """

    refusals: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    missing_rows: dict[str, str] = field(default_factory=dict)
    dropped: set[str] = field(default_factory=set)
    next_pages: dict[str, dict[int, int]] = field(default_factory=dict)


async def checked_sinks(topology: Topology, stored: Deployment) -> SinkReport:
    report = SinkReport()
    for node in (node for node in topology.nodes if isinstance(node.spec, WriteTable)):
        try:
            await in_thread_to_end(partial(_check, topology, node, stored, report))
        except SourceUnavailable as error:
            report.warnings.append(f"{node.name} was not checked, and would wait. {error}")
        except SourceError as error:
            report.refusals.append(f"{node.name} cannot write its table. {error}")
    return report


async def lost_positions(
    app: Application, topology: Topology, kept: Collection[str], report: SinkReport
) -> list[str]:
    """Return a refusal for each kept sink whose database expects a page that no task has.

    A start sees this in its state, once it has restored that. A plan has to search the changelogs.
    """
    from aegis_cluster.stream.sinks import table_checks  # it imports all of CDC

    refusals = []
    for topic in topology.task_topics:
        for node in topology.stateful(topic):
            pages = report.next_pages.get(node.name)
            if pages is None or node.name not in kept or view_before(topology, node):
                continue
            for changelog in app.logs([topology.changelog_topic(topic)]):
                stored = await _stored_pages(app, TopicPartition(topic, changelog.partition), node)
                if stored and pages.get(changelog.partition, 0) not in stored:
                    refusals.append(table_checks.lost_position(node.spec.target.table, app.id))
                    break
    return refusals


async def _stored_pages(app: Application, task: TopicPartition, sink: Node) -> range | None:
    """Return the pages with which a task can go on; None if it has written none."""
    checkpoint = await app.last_value(task, CHECKPOINT_KEY)
    labels = unpack(checkpoint)[3] if checkpoint else {}
    for number, label in labels.items():
        if label == sink.label and (
            log := await app.last_value(task, prefix_of(int(number), LOG_TAG))
        ):
            first, end, _ = unpack(log)
            return range(first, end + 1)
    return None


async def table_contents(topology: Topology, node: Node) -> TableContents:
    """Return what a sink's table has, if the application has written to it."""
    try:
        return await in_thread_to_end(partial(_contents, node, topology.application_id))
    except SourceUnavailable:
        return TableContents(None)
    except SourceError:  # its writer fails at the same, before it changes a row
        return TableContents(0)


async def overwritten_before(topology: Topology) -> tuple[str, ...]:
    """Return the tables of the `DatabaseSink`s whose databases know an application of this name,
    or do not answer."""
    tables = set()
    for sink in topology.database_sinks:
        if table := overwritten_table(sink):
            try:
                is_known = await in_thread_to_end(
                    partial(has_written, topology.application_id, sink)
                )
            except Exception:  # noqa: BLE001 - drivers differ
                is_known = True
            tables |= {table} if is_known else set()
    return tuple(sorted(tables))


def _contents(node: Node, app: str) -> TableContents:
    from aegis_cluster.stream.sinks import table_checks, targets  # it imports all of CDC

    sink = node.spec.target
    with closing(targets.target_of(sink.address)) as target:
        if not target.exists():
            return TableContents(0)
        target.open_to_read()
        with target.reading():
            is_written = table_checks.HISTORY in table_checks.offsets_of(target, sink, app)
            if not (is_written and target.has_rows(sink.table)):
                return TableContents(0)
            table = target.named(sink.table)
            ((rows,),) = target.ask(f"SELECT count(*) FROM {table}")
            start = WINDOW_COLUMNS[0]
            if not target.present(sink.table, [start]):
                return TableContents(rows)
            ((first, last),) = target.ask(f"SELECT min({start}), max({start}) FROM {table}")
    try:
        return TableContents(rows, (_time_ms(first), _time_ms(last)))
    except ValueError:  # the column of the user's own table has another type
        return TableContents(rows)


def _time_ms(stored: object) -> int:
    moment = datetime.fromisoformat(str(stored))
    return to_ms(moment if moment.tzinfo else moment.replace(tzinfo=UTC))


def _check(topology: Topology, node: Node, stored: Deployment, report: SinkReport) -> None:
    from aegis_cluster.stream.sinks import table_checks, targets  # it imports all of CDC

    sink = node.spec.target
    app = topology.application_id
    why = f"The database of {node.name} lacks the rows that {app} has written to {sink.table}."
    with closing(targets.target_of(sink.address)) as target:
        if not target.exists():
            report.missing_rows[node.name] = why
            report.next_pages[node.name] = {}
            return
        target.open_to_read()
        with target.reading():
            offsets = table_checks.offsets_of(target, sink, app)
            history = offsets.pop(table_checks.HISTORY, None)
            if is_there := target.key_of(sink.table) is not None:
                may_have_rows = history is not None or sink.keep_rows
                if not may_have_rows and target.has_rows(sink.table):
                    if _has_lost_position(topology, node, stored):
                        raise SourceError(
                            f"Table {sink.table} is not where the application has left it: the"
                            " database has its rows, but not its position. To write all rows"
                            f" again, run `aegis stream reset {app}`, and then: DELETE FROM"
                            f" {target.named(sink.table)}. {RESET_CAVEAT}"
                        )
                    raise table_checks.foreign_rows(target, sink.table, app)
                if node.spec.with_record:
                    table_checks.require_windows(target, sink.table, app)
                _check_key(topology, node, target)
                _check_columns(topology, node, target)
    if offsets and not is_there:
        report.dropped.add(node.name)
    if history != stored.histories.get(node.name, 0) or node.name in report.dropped:
        report.missing_rows[node.name] = why
    report.next_pages[node.name] = {} if node.name in report.missing_rows else offsets


def _has_lost_position(topology: Topology, node: Node, stored: Deployment) -> bool:
    """Whether the stored version writes to this table too, and cannot simply write it again."""
    place = node.name, address_digest(node.spec.target)
    is_known = any((step.name, step.digest) == place for step in stored.steps)
    return is_known and view_before(topology, node) is None


def _check_key(topology: Topology, node: Node, target: SinkTarget) -> None:
    sink = node.spec.target
    view = view_before(topology, node)
    may_change = sink.migrate and view is not None and not view.spec.topics
    if not sink.key or (may_change and target.is_managed(sink.table)):
        return
    # A key that is too long for a unique constraint has hash indexes instead.
    hashed = frozenset(target.hashed_key(sink.table) or ())
    keys = [key for key in (hashed, *target.unique_keys(sink.table)) if key]
    if frozenset(map(target.spelled, sink.key)) not in keys:
        has = f"the key ({', '.join(sorted(keys[0]))})" if keys else "no key"
        raise SourceError(
            f"Table {sink.table} has {has}, and the results have the key ({', '.join(sink.key)})."
            " Name another table, which leaves this one to its readers. Or stop the workers, and"
            f" run: DROP TABLE {target.named(sink.table)}"
        )


def _check_columns(topology: Topology, node: Node, target: SinkTarget) -> None:
    """A sink adds columns only to tables that it has created. The columns of an
    aggregate are known beforehand."""
    sink = node.spec.target
    output = topology.nodes[node.inputs[0].node]
    if not isinstance(output.spec, TableOutput) or output.spec.inputs[0].transforms:
        return
    table = topology.nodes[output.inputs[0].node].spec
    if isinstance(table, GroupBy):
        names = table.aggregate.parts if isinstance(table.aggregate, Together) else ()
        target.require_columns(sink.table, [*names])
