"""Explains why a transaction does not end."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.monitoring.explain.findings import (
    Finding,
    blocking_finding,
    join_names,
    pluralize,
)
from aegis_cluster.monitoring.explain.partitions import without_leader

if TYPE_CHECKING:
    from aegis_cluster.client.publish.transactional_ids import TransactionDescription
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.monitoring.explain.partitions import ObservedPartition


def explain_transaction(
    state: TransactionDescription, partitions: Mapping[TopicPartition, ObservedPartition]
) -> list[Finding]:
    """Find who has the transaction open, and what delays its end.

    partitions: all that are known.
    """
    if state.state == "idle":
        return [_idle(state)]
    if state.state == "open":
        return [_open(state), *without_leader(map(partitions.get, state.partitions))]
    return [_ending(state), *without_leader(map(partitions.get, state.waiting))]


def _idle(state: TransactionDescription) -> Finding:
    last = ""
    if state.outcomes:
        past = state.outcomes[-1]
        why = f": {past.reason}" if past.reason else ""
        last = f" The last one was {'committed' if past.committed else 'aborted'}{why}."
    name = f"Transactional id {state.transactional_id} ({state.client})"
    return Finding("idle", f"{name} has no open transaction.{last}")


def _open(state: TransactionDescription) -> Finding:
    name = state.transactional_id
    where = f" in {join_names(map(str, state.partitions))}" if state.partitions else ""
    left = rough_duration(round(max(0.0, state.timeout_seconds - state.open_seconds) * 1000))
    return Finding(
        "open",
        f"{state.client or 'Its producer'} has had a transaction of {name} open{where} for"
        f" {rough_duration(round(state.open_seconds * 1000))}: readers of committed records"
        f" wait there. It is aborted in {left} unless its producer ends it.",
        f"Check whether that producer still works; `aegis txn abort {name}` ends it now.",
        blocks=bool(state.partitions),
        who=(state.client,) if state.client else (),
    )


def _ending(state: TransactionDescription) -> Finding:
    word = "committed" if state.state == "committing" else "aborted"
    name = f"The transaction of {state.transactional_id}"
    if not state.waiting:
        return Finding("ended", f"{name} is {word}, and every partition knows it.")
    return blocking_finding(
        "markers_missing",
        f"{name} is {word}, but {pluralize(len(state.waiting), 'partition')} of"
        f" {len(state.partitions)} have not applied that: {join_names(map(str, state.waiting))}."
        " Readers of committed records wait there.",
        "The coordinator retries; other findings say what prevents it.",
        who=tuple(map(str, state.waiting)),
    )
