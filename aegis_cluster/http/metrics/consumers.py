"""The metrics of all consumers, whatever their kind.

An error's text may quote a message, and differs each time, so only its type is a label. A sample
also has the label of each resource that its consumer's name mentions, which decides who gets it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster.http.metrics.text import Metric
from aegis_cluster.monitoring.model import STATES
from aegis_cluster.monitoring.states import summary_of
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS
from aegis_cluster.wire.messages.subscription_admin import RUN_TIME_BOUNDS_MS

if TYPE_CHECKING:
    from aegis_cluster.monitoring.consumer_collector import ConsumerList
    from aegis_cluster.wire.messages.reports import ConsumerIdentity


def consumer_metrics(found: ConsumerList) -> Iterator[Metric]:
    state = Metric("aegis_consumer_state", "1 for the state that a consumer is in.")
    processes = Metric("aegis_consumer_processes", "Number of processes that run it.")
    lag = Metric("aegis_consumer_lag", "Number of records, tasks or ticks that it has not done.")
    lag_s = Metric("aegis_consumer_lag_seconds", "Age of the oldest of them.")
    unknown = Metric("aegis_consumer_lag_unknown", "1 if a part of its lag is not known.")
    overtaken = Metric(
        "aegis_consumer_overtaken", "1 if it does not move, and retention has deleted its position."
    )
    error = Metric(
        "aegis_consumer_last_error_age_seconds", "Time since its last error, with the type."
    )
    tasks = Metric("aegis_queue_tasks", "Number of a queue's tasks in each state.")
    oldest = Metric("aegis_queue_oldest_task_seconds", "Age of the oldest task that is not done.")
    used = Metric(
        "aegis_queue_retention_used_ratio",
        "Age of its oldest unfinished or failed task, as a share of the retention.",
    )
    for observed in found.observed:
        consumer = summary_of(observed)
        labels = {
            "kind": consumer.kind,
            "consumer": consumer.name,
            **_resources(observed.consumer_id),
        }
        for name in STATES:
            state.add(int(name == consumer.state), **labels, state=name)
        unknown.add(int(consumer.unknown is not None), **labels)
        if consumer.state != "unknown":
            processes.add(consumer.processes, **labels)
            overtaken.add(int(consumer.cause == "overtaken"), **labels)
        for part in consumer.topics:
            for metric, value in ((lag, part.lag), (lag_s, part.lag_seconds)):
                if value is not None:
                    metric.add(value, **labels | {"topic": part.topic})
        if last := consumer.last_error:
            error.add(last.age_seconds, **labels, error=last.type)
        if counts := consumer.tasks:
            for name in (
                "waiting",
                "running",
                "delayed",
                "postponed",
                "declined",
                "parked",
                "dead",
            ):
                if (count := getattr(counts, name)) is not None:
                    tasks.add(count, **labels, state=name)
            if counts.oldest_seconds is not None:
                oldest.add(round(counts.oldest_seconds, 3), **labels)
            if counts.retention_used is not None:
                used.add(counts.retention_used, **labels)
    listed = Metric("aegis_consumers_listed", "0 while consumers may be missing here.")
    listed.add(int(found.unknown is None))
    yield from (state, processes, lag, lag_s, unknown, overtaken, error, tasks, oldest, used)
    yield listed
    yield from _function_metrics(found)


def _function_metrics(found: ConsumerList) -> Iterator[Metric]:
    attempts = Metric(
        "aegis_task_attempts_total", "Attempts that have ended, by function and result.", "counter"
    )
    seconds = Metric("aegis_task_run_seconds", "Run times of attempts, by function.", "histogram")
    bounds = [bound_ms / 1000 for bound_ms in RUN_TIME_BOUNDS_MS]
    for observed in found.observed:
        for runs in observed.functions:
            labels = {**_resources(observed.consumer_id), "function": runs.function}
            for result in ("succeeded", "retried", "failed"):
                attempts.add(getattr(runs, result), **labels, result=result)
            seconds.add_histogram(bounds, runs.buckets, runs.total_ms / 1000, **labels)
    yield from (attempts, seconds)


def _resources(consumer_id: ConsumerIdentity) -> dict[str, str]:
    kind, topic, name = consumer_id
    labels = {"topic": topic} if topic else {}
    if kind in GROUP_BASED_KINDS or kind == "queue":
        labels["queue" if kind == "queue" else "consumergroup"] = name
    return labels
