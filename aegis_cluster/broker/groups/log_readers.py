"""Finds the consumers of a log among the groups and reports of one coordinator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.messages.erasure import AskReaders, LogReader, LogReaders
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS

if TYPE_CHECKING:
    from aegis_cluster.broker.groups.coordinator import GroupCoordinator


def readers_of(coordinator: GroupCoordinator, request: AskReaders) -> LogReaders:
    return LogReaders((*_with_groups(coordinator, request), *_with_offsets(coordinator, request)))


def _with_groups(coordinator: GroupCoordinator, request: AskReaders) -> Iterator[LogReader]:
    table = coordinator.state_machine.table
    reports = coordinator.reports
    users = {it.name: it for it in reports if it.kind in GROUP_BASED_KINDS and it.kind != "group"}
    partition = TopicPartition(request.topic, request.number)
    for name, group in table.groups.items():
        if request.log in table.logs_of(name):
            offset: int = table.positions(name)[partition].offset
        elif group.members and request.topic in group.partitions:
            offset = 0
        else:
            continue
        report = reports.row(users[name]).report if name in users else None
        writes = report.writes if report is not None and report.is_view else None
        yield LogReader(users[name].kind if name in users else "group", name, offset, writes)


def _with_offsets(coordinator: GroupCoordinator, request: AskReaders) -> Iterator[LogReader]:
    """A mirror stores its offsets in its target, and reports them."""
    for subject in coordinator.reports:
        if (subject.kind, subject.topic) != ("mirror", request.topic):
            continue
        report = coordinator.reports.row(subject).report
        if report is not None and (report.offsets is not None or report.state != "failed"):
            offset = dict(report.offsets or ()).get(request.number, 0)
            yield LogReader(subject.kind, subject.name, offset)
