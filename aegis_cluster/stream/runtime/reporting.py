"""Describes a processor for the monitoring. Its lag is that of its consumer group."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.databases.names import name_of
from aegis_cluster.stream.node_specs import WriteRows, WriteTable
from aegis_cluster.stream.runtime.commits import BUSY_INTERVALS
from aegis_cluster.stream.tables.specs import TableSpec
from aegis_cluster.wire.messages.reports import ConsumerIdentity, Report

if TYPE_CHECKING:
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology


def subject_of(topology: Topology) -> ConsumerIdentity:
    return ConsumerIdentity("processor", "", topology.application_id)


def definition_of(topology: Topology) -> Iterator[object]:
    """Yield the steps with their functions and settings, to detect changed code."""
    for node in topology.nodes:
        yield node.label, node.inputs
        yield from (getattr(node.spec, field.name) for field in fields(node.spec))


def report_of(topology: Topology, settings: ProcessorSettings) -> Report:
    """Return what a processor reads and writes. One with a materialized table is a view."""
    specs = [node.spec for node in topology.nodes]
    writes = topology.sink_topics
    if settings.on_error == "dead_letter":
        writes = [*writes, settings.dead_letter_topic(topology.application_id)]
    sinks = {name_of(spec.target.address) for spec in specs if isinstance(spec, WriteTable)}
    for target in (spec.target for spec in specs if isinstance(spec, WriteRows)):
        sinks.add(name_of(getattr(target, "connect", target)))
    # Under load, up to `BUSY_INTERVALS` commit intervals pass between two commits.
    return Report(
        reads=tuple(topology.source_topics),
        writes=tuple(writes),
        sinks=tuple(sorted(sinks)),
        commit_timeout_ms=round(
            1000 * BUSY_INTERVALS * arguments.seconds(settings.commit_interval)
        ),
        is_view=any(isinstance(spec, TableSpec) for spec in specs),
    )
