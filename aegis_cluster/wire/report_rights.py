"""Decides which parts of a consumer's reports a user may see. Nodes and gateways decide alike.

The rule it protects: the text of an error may quote a message, so it needs `read`.

A report is the status that a consumer sends for monitoring. Its subject is the consumer's kind,
topic and name, and its fault is the last error.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.reports import ConsumerIdentity, ReportedConsumer

    Permits = Callable[[Operation, Kind, str], bool]

REDACTED: Final = "The details need the permission read on its topics."


def may(operation: Operation, subject: ConsumerIdentity, permits: Permits) -> bool:
    """Whether a user has a permission on everything that a consumer's name mentions."""
    kind, topic, name = subject
    if kind in GROUP_BASED_KINDS:
        is_own = permits(operation, Kind.GROUP, name)
        return is_own and (not topic or permits(operation, Kind.TOPIC, topic))
    is_own = kind != "queue" or permits(operation, Kind.QUEUE, name)
    return is_own and permits(operation, Kind.TOPIC, topic)


def visible_part(row: ReportedConsumer, permits: Permits) -> ReportedConsumer | None:
    if not may(Operation.DESCRIBE, row.subject, permits):
        return None

    def seen(topics: tuple[str, ...]) -> tuple[str, ...]:
        names = (t if permits(Operation.DESCRIBE, Kind.TOPIC, t) else HIDDEN_TOPIC for t in topics)
        return tuple(dict.fromkeys(names))

    report = row.report
    fault = row.fault
    reads = report.reads if report else ()
    may_read = may(Operation.READ, row.subject, permits)
    if not (may_read and all(permits(Operation.READ, Kind.TOPIC, topic) for topic in reads)):
        fault = fault and replace(fault, text=REDACTED)
        report = report and replace(report, problem=report.problem and REDACTED)
    report = report and replace(report, reads=seen(report.reads), writes=seen(report.writes))
    return replace(row, report=report, fault=fault, outputs=seen(row.outputs))
