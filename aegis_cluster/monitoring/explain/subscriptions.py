"""Explains why a persistent subscription (a work queue) delivers nothing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.client.subscriptions.notices import LIMIT_OPTIONS, limit_in_words
from aegis_cluster.monitoring.explain.findings import (
    Finding,
    blocking_finding,
    is_or_are,
    join_names,
    pluralize,
)
from aegis_cluster.monitoring.explain.partitions import behind_transaction, without_leader

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import SubscriptionDescription
    from aegis_cluster.monitoring.explain.partitions import ObservedPartition


@dataclass(frozen=True, slots=True)
class ObservedSubscription:
    """The observed state of a subscription.

    partitions: those of its topic.
    settled: the number of messages settled between two observations.
    """

    state: SubscriptionDescription
    partitions: tuple[ObservedPartition, ...]
    settled: int

    @property
    def label(self) -> str:
        return label(self.state.topic, self.state.name)

    @property
    def lag(self) -> int:
        return unsettled(self.state, self.partitions)


def unsettled(state: SubscriptionDescription, partitions: Iterable[ObservedPartition]) -> int:
    """The number of messages that are not settled, without those that retention has deleted."""
    starts = {partition.name: partition.log_start or 0 for partition in partitions}
    total = 0
    for at, lag in state.lag.items():
        deleted = max(0, starts.get(str(at), 0) - state.positions[at])
        total += max(0, lag - deleted)
    return total


def label(topic: str, name: str) -> str:
    """The name of a subscription in sentences."""
    return f"subscription {name} of {topic}"


def explain_subscription(observed: ObservedSubscription) -> list[Finding]:
    """Find everything that stops or slows the subscription."""
    findings = [
        *without_leader(observed.partitions),
        *_limits(observed),
        *_lost(observed),
        *_declined(observed.state),
        *_behind_transactions(observed),
        *_without_consumers(observed),
        *_busy(observed),
        *_waiting(observed.state),
    ]
    if not any(finding.blocks for finding in findings):
        findings.insert(0, _well(observed))
    return findings


def _well(observed: ObservedSubscription) -> Finding:
    consumers = pluralize(len(observed.state.consumers), "consumer")
    if observed.lag == 0:
        return Finding(
            "keeps_up", f"The {observed.label} keeps up: {consumers}, and nothing waits."
        )
    return Finding(
        "moves",
        f"The {observed.label} has {consumers}; {pluralize(observed.lag, 'message')}"
        f" {is_or_are(observed.lag)}"
        f" not settled yet, of which consumers hold {observed.state.held}.",
    )


def _limits(observed: ObservedSubscription) -> Iterator[Finding]:
    for name in observed.state.limits:
        what, do = limit_in_words(name)
        text = f"The {observed.label} is held back: {what}"
        # Concurrency and rate limits that the user has configured do not count as blocking.
        yield Finding(f"limit_{name}", text, do, blocks=name not in LIMIT_OPTIONS)


def declined_in_words(why: str, count: int) -> str:
    return f"{pluralize(count, 'task', 'wait')} for a worker with other code, because {why}."


def _declined(state: SubscriptionDescription) -> Iterator[Finding]:
    for why, count in state.declined.items():
        yield blocking_finding(
            "declined",
            declined_in_words(why, count),
            "Deploy a worker that can run them, or cancel them. `aegis task list"
            f" {state.topic} --state waiting` shows them.",
        )


def _lost(observed: ObservedSubscription) -> Iterator[Finding]:
    state = observed.state
    if state.lost:
        waiting = state.lost - state.skipped
        yield Finding(
            "lost",
            f"The {observed.label} has lost {pluralize(state.lost, 'message')} that it"
            f" had not handled; {state.skipped:,} of them {is_or_are(state.skipped)} skipped.",
            f"Find out who has deleted records of {state.topic}, and publish them again.",
            blocks=waiting > state.parked,
        )


def _behind_transactions(observed: ObservedSubscription) -> Iterator[Finding]:
    state = observed.state
    if observed.lag and not (state.ready or state.held or state.delayed or observed.settled):
        for partition in observed.partitions:
            yield from behind_transaction(partition)


def _without_consumers(observed: ObservedSubscription) -> Iterator[Finding]:
    if observed.lag and not observed.state.consumers:
        yield blocking_finding(
            "no_consumers",
            f"The {observed.label} has no consumers, and"
            f" {pluralize(observed.lag, 'message', 'wait')}.",
            "Start a consumer: `async with engine.persistent_subscription(…)`.",
        )


def _busy(observed: ObservedSubscription) -> Iterator[Finding]:
    consumers = observed.state.consumers
    if consumers and all(consumer.holds for consumer in consumers) and observed.settled == 0:
        holders = join_names(f"{c.name} ({c.client}) holds {c.holds}" for c in consumers)
        yield blocking_finding(
            "not_settling",
            f"The consumers of the {observed.label} settled no messages: {holders}. Their handlers"
            " are"
            f" slow or stuck, or do not call ack(). {pluralize(observed.lag, 'message', 'wait')}.",
            "Messages go to another consumer"
            f" {rough_duration(observed.state.config.ack_timeout_ms)} after"
            " their delivery. Add consumers, or raise max_in_flight, the limit of each.",
            who=tuple(consumer.name for consumer in consumers),
        )


def _waiting(state: SubscriptionDescription) -> Iterator[Finding]:
    if retrying := state.delayed - state.postponed:
        yield Finding(
            "delayed",
            f"{pluralize(retrying, 'message', 'wait')} for the delay that a nack asked for.",
        )
    if (postponed := state.postponed - sum(state.declined.values())) > 0:
        yield Finding("postponed", f"Handlers have postponed {pluralize(postponed, 'message')}.")
    if state.to_bury:
        yield Finding(
            "to_bury",
            f"{pluralize(state.to_bury, 'message')} will be written to the dead letters.",
        )
    if state.parked:
        yield Finding(
            "parked",
            f"{pluralize(state.parked, 'message')} {is_or_are(state.parked)} parked, and not"
            " delivered until a replay.",
            f"`aegis queue replay {state.topic} {state.name}` delivers them again.",
        )
