"""Explains why a persistent subscription delivers nothing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster.cli.explain.findings import Finding, are, blocking, counted, listed, seconds
from aegis_cluster.cli.explain.partitions import behind_transaction, without_leader
from aegis_cluster.client.subscriptions.notices import limit_in_words

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.cli.explain.partitions import PartitionFacts
    from aegis_cluster.client.subscriptions.persistent import SubscriptionDescription


@dataclass(frozen=True, slots=True)
class SubscriptionFacts:
    """The facts about a subscription. partitions: those of its topic. settled: the number of
    messages settled between the two looks."""

    found: SubscriptionDescription
    partitions: tuple[PartitionFacts, ...]
    settled: int

    @property
    def label(self) -> str:
        return label(self.found.topic, self.found.name)

    @property
    def lag(self) -> int:
        """The number of messages that are not settled."""
        return sum(self.found.lag.values())


def label(topic: str, name: str) -> str:
    """The name of a subscription in sentences."""
    return f"subscription {name} of {topic}"


def explain_subscription(facts: SubscriptionFacts) -> list[Finding]:
    """Find everything that stops or slows the subscription."""
    found = [
        *without_leader(facts.partitions),
        *_limits(facts),
        *_lost(facts),
        *_behind_transactions(facts),
        *_without_consumers(facts),
        *_busy(facts),
        *_waiting(facts.found),
    ]
    if not any(finding.blocks for finding in found):
        found.insert(0, _well(facts))
    return found


def _well(facts: SubscriptionFacts) -> Finding:
    consumers = counted(len(facts.found.consumers), "consumer")
    if facts.lag == 0:
        return Finding("keeps_up", f"The {facts.label} keeps up: {consumers}, and nothing waits.")
    return Finding(
        "moves",
        f"The {facts.label} has {consumers}; {counted(facts.lag, 'message')} {are(facts.lag)}"
        f" not settled yet, of which consumers hold {facts.found.held}.",
    )


def _limits(facts: SubscriptionFacts) -> Iterator[Finding]:
    for name in facts.found.limits:
        what, do = limit_in_words(name)
        yield blocking(f"limit_{name}", f"The {facts.label} is held back: {what}", do)


def _lost(facts: SubscriptionFacts) -> Iterator[Finding]:
    found = facts.found
    if found.lost:
        waiting = found.lost - found.skipped
        skip = " A consumer with lost='skip' skips them; parked ones after a replay."
        yield Finding(
            "lost",
            f"Retention has removed {counted(found.lost, 'message')} that the {facts.label} had"
            f" not handled; {found.skipped:,} of them {are(found.skipped)} skipped.",
            f"Raise the retention of {found.topic}.{skip if waiting else ''}",
            blocks=waiting > found.parked,
        )


def _behind_transactions(facts: SubscriptionFacts) -> Iterator[Finding]:
    found = facts.found
    if facts.lag and not (found.ready or found.held or found.delayed or facts.settled):
        for one in facts.partitions:
            yield from behind_transaction(one)


def _without_consumers(facts: SubscriptionFacts) -> Iterator[Finding]:
    if facts.lag and not facts.found.consumers:
        yield blocking(
            "no_consumers",
            f"The {facts.label} has no consumers, and {counted(facts.lag, 'message', 'wait')}.",
            "Start a consumer: `async with engine.persistent_subscription(…)`.",
        )


def _busy(facts: SubscriptionFacts) -> Iterator[Finding]:
    consumers = facts.found.consumers
    if consumers and all(one.holds for one in consumers) and facts.settled == 0:
        holders = listed(f"{one.name} ({one.client}) holds {one.holds}" for one in consumers)
        yield blocking(
            "not_settling",
            f"The consumers of the {facts.label} settled no messages: {holders}. Their handlers are"
            f" slow or stuck, or do not call ack(). {counted(facts.lag, 'message', 'wait')}.",
            f"Messages go to another consumer {seconds(facts.found.config.ack_timeout_ms)} after"
            " their delivery. Add consumers, or raise max_in_flight, the limit of each.",
            who=tuple(one.name for one in consumers),
        )


def _waiting(found: SubscriptionDescription) -> Iterator[Finding]:
    if found.delayed:
        yield Finding(
            "delayed",
            f"{counted(found.delayed, 'message', 'wait')} for the delay that a nack asked for.",
        )
    if found.to_bury:
        yield Finding(
            "to_bury",
            f"{counted(found.to_bury, 'message')} will be written to the dead letters.",
        )
    if found.parked:
        yield Finding(
            "parked",
            f"{counted(found.parked, 'message')} {are(found.parked)} parked, and not delivered"
            " until a replay.",
            f"`aegis subscription replay {found.topic} {found.name}` delivers them again.",
        )
