"""Decides the state of a consumer, by the same rules for all kinds."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.monitoring.groups import NOT_ASKED
from aegis_cluster.monitoring.model import ConsumerSummary, LastError, TopicLag, kind_of, name_of
from aegis_cluster.wire.messages.reports import SILENT, Report

if TYPE_CHECKING:
    from aegis_cluster.monitoring.model import ObservedConsumer, PartitionBacklog, Tasks

STUCK_S = 30.0
"""A consumer is stuck if it has not moved for this long, while a record has waited."""
RESTARTING_S: Final = 60.0
"""After a crash, a consumer counts as failed for this long, unless it makes progress."""
CRASHED_S: Final = 900.0
"""Groups and queues do not report their end, so a crash explains their stop only for this long."""
_COMMIT_S: Final = 5.0
"""A consumer that crashes may commit what it has done so much later."""

OBSTACLES: Final = {
    "no_leader": "{} has no leader.",
    "transaction": "An open transaction holds back {}.",
    "not_committed": "It has committed no offset in {}.",
    "not_begun": "It has not reported its position in {}.",
    "no_topic": "The topic of {} does not exist.",
    "other_history": "Its position in {} is from before the topic was restored or created again.",
    "limit": "It has too many unsettled or parked tasks in {}.",
}
_WAITING: Final = {"queue": "task", "schedule": "tick"}
_UNREPORTED: Final = Report("")


class _Verdict(NamedTuple):
    state: str
    cause: str
    why: str


def summary_of(observed: ObservedConsumer, stuck_s: float | None = None) -> ConsumerSummary:
    """Summarize the state of one consumer.

    stuck_s: in the place of `STUCK_S`.
    """
    row = observed.reported
    tasks = observed.tasks
    report = (row and row.report) or _UNREPORTED
    lag, lag_s = _lag(observed.behind, is_partial=bool(observed.missing))
    processes = _processes(observed, report)
    verdict = _verdict(observed, report, processes, STUCK_S if stuck_s is None else stuck_s)
    has_work_left = verdict.state == "stopped" and bool(
        lag or lag_s or verdict.cause == "overtaken"
    )
    has_given_up = bool(tasks and (tasks.parked or tasks.dead))
    is_at_risk = has_given_up or bool(old_work_in_words(tasks))
    fault = row and row.fault
    by_topic = groupby(sorted(observed.behind, key=lambda row: row.topic), lambda row: row.topic)
    return ConsumerSummary(
        kind_of(observed),
        name_of(observed.consumer_id),
        *verdict,
        needs_attention=verdict.state in ("stuck", "failed") or has_work_left or is_at_risk,
        processes=processes,
        client=report.client or None,
        lag=lag,
        lag_seconds=lag_s,
        unknown=observed.unknown or _why_unknown(observed),
        last_error=LastError(fault.type, fault.text, row.fault_ms / 1000)
        if row and fault
        else None,
        topics=[TopicLag(topic, *_lag(list(rows))) for topic, rows in by_topic],
        tasks=tasks,
        reads=list(dict.fromkeys(report.reads or observed.reads)),
        writes=list(dict.fromkeys((*observed.writes, *report.writes))),
        source=report.source or None,
        sinks=list(report.sinks),
    )


def waiting_in_words(kind: str, lag: int | None, lag_s: float | None) -> str:
    """Describe the lag, such as "7 tasks wait, the oldest for 3 min"."""
    if lag is None:
        behind = f"it is up to {rough_duration(round(1000 * lag_s))} behind" if lag_s else ""
        return behind or "its lag is unknown"
    if not lag:
        return "nothing waits"
    age = f", the oldest for {rough_duration(round(1000 * lag_s))}" if lag_s else ""
    return pluralize(lag, _WAITING.get(kind, "record"), "wait") + age


def old_work_in_words(tasks: Tasks | None) -> str:
    """Describe work that has outlasted the retention, such as "holds work from 9 d ago"; "" if
    there is none."""
    if tasks is None or (tasks.retention_used or 0) < 1:
        return ""
    return f"holds work from {rough_duration(round(1000 * (tasks.held_seconds or 0)))} ago"


def _lag(
    rows: Sequence[PartitionBacklog], *, is_partial: bool = False
) -> tuple[int | None, float | None]:
    """The lag in records and in seconds. A lower bound of 0 is no answer."""
    records = [row.records for row in rows]
    ages = [row.seconds for row in rows]
    lag = sum(filter(None, records))
    lag_s = round(max(filter(None, ages), default=0.0), 3)
    is_whole = bool(rows) and not is_partial
    return (
        lag if lag or (is_whole and None not in records) else None,
        lag_s if lag_s or (is_whole and None not in ages) else None,
    )


def _why_unknown(observed: ObservedConsumer) -> str | None:
    unknown = (row for row in observed.behind if row.records is None and row.obstacle)
    return observed.missing or next(map(_obstacle, unknown), None)


def _obstacle(row: PartitionBacklog) -> str:
    return OBSTACLES[row.obstacle].format(f"{row.topic}/{row.partition}")


def _processes(observed: ObservedConsumer, report: Report) -> int:
    """Group members count too, since they may be of a release that does not report."""
    reporting = observed.reported.processes if observed.reported else 0
    is_leaving = report.state == "failed" or (
        report.state == "stopped" and observed.reported and observed.reported.silent_ms < 15_000
    )
    return reporting if is_leaving else max(reporting, observed.members or 0)


def _verdict(
    observed: ObservedConsumer, report: Report, processes: int, stuck_s: float
) -> _Verdict:
    row = observed.reported
    if observed.unknown:
        cause = "not_asked" if observed.unknown == NOT_ASKED else "no_answer"
        return _Verdict("unknown", cause, observed.unknown)
    if observed.is_paused:
        return _Verdict("stopped", "queue_paused", "It is paused.")
    if row and report.state == SILENT:
        silence = f"{report.client} has not reported for {rough_duration(row.silent_ms)}"
        why = f"{silence}: its event loop is blocked, or it is frozen or cut off."
        return _Verdict("stuck", "silent", why)
    if not processes:
        if report.state == "failed" or (not report.state and _has_crashed(observed, CRASHED_S)):
            return _Verdict("failed", "error", "It has ended with an error.")
        if lost := _lost(observed.behind):
            return _Verdict("stopped", "overtaken", f"No process runs it, and {lost}.")
        return _Verdict("stopped", "no_process", "No process runs it.")
    if report.state == "waiting":
        return _Verdict("stuck", "retrying", report.problem)
    if report.state in ("starting", "standby"):
        return _Verdict("starting", "starting", "It connects, or restores or rebuilds its state.")
    if any(row.records for row in observed.behind) and _has_crashed(observed, RESTARTING_S):
        return _Verdict("failed", "error", "It has made no progress since it ended with an error.")
    return _stuck(observed, report, stuck_s + report.commit_timeout_ms / 1000) or _Verdict(
        "running",
        "running",
        f"It runs in {processes} {'process' if processes == 1 else 'processes'}.",
    )


def _lost(rows: Sequence[PartitionBacklog]) -> str:
    lost = [f"{row.topic}/{row.partition}" for row in rows if row.is_overtaken]
    return f"retention has deleted its position in {join_names(lost)}" if lost else ""


def _has_crashed(observed: ObservedConsumer, within_s: float) -> bool:
    """Whether a recent error has ended a process, and nothing has moved since."""
    row = observed.reported
    if row is None or row.fault is None or not row.fault.is_fatal:
        return False
    ago_s = row.fault_ms / 1000
    moved_s = observed.commit_s
    if row.report and row.report.offsets is not None:
        moved_s = row.still_ms / 1000
    elif observed.tasks and observed.members:
        return False  # the cluster does not know when a queue has last moved
    return ago_s < within_s and (moved_s is None or moved_s + min(ago_s, _COMMIT_S) >= ago_s)


def _stuck(observed: ObservedConsumer, report: Report, stuck_s: float) -> _Verdict | None:
    if offline := [row for row in observed.behind if row.obstacle == "no_leader"]:
        return _Verdict("stuck", "no_leader", _obstacle(offline[0]))
    if lost := _lost([row for row in observed.behind if row.still_s >= stuck_s]):
        return _Verdict("stuck", "overtaken", f"It is alive, but does not move, and {lost}.")
    held = [row for row in observed.behind if min(row.seconds or 0, row.still_s) >= stuck_s]
    if not held or (observed.tasks and not observed.tasks.waiting):
        return None
    worst = max(held, key=lambda row: (bool(row.obstacle), row.seconds))
    if worst.obstacle:
        return _Verdict("stuck", worst.obstacle, _obstacle(worst))
    if report.problem:
        return _Verdict("stuck", "paused", report.problem)
    time = rough_duration(round(1000 * min(worst.seconds or 0, worst.still_s)))
    why = f"It is alive, but has made no progress in {worst.topic} for {time}."
    return _Verdict("stuck", "no_progress", why)
