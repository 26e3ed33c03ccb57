"""Describes the plan for recovering from a lost quorum, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cluster.metadata import NodeState
from aegis_cluster.ids import (
    DELAYED_TOPIC,
    GROUPS_TOPIC,
    SUBSCRIPTIONS_TOPIC,
    TRANSACTIONS_TOPIC,
    is_internal_topic,
)
from aegis_cluster.monitoring.explain.findings import join_names, pluralize

if TYPE_CHECKING:
    from aegis_cluster.cluster.recovery_plan import RecoveryPlan, RecoveryStep
    from aegis_cluster.ids import Member

LINES_MAX: Final = 40
_OF_COORDINATORS: Final = {
    GROUPS_TOPIC: "Groups may go back to earlier offsets, and get messages again.",
    SUBSCRIPTIONS_TOPIC: "Subscriptions may deliver settled messages again.",
    DELAYED_TOPIC: "Delayed messages, and retries with long delays, may be lost or arrive twice.",
    TRANSACTIONS_TOPIC: "Transactional producers are fenced, and their open transactions aborted.",
}
_LEFT: Final = {
    "empty": "has no replica left. Start a node that has one, or add --allow-empty to let it begin"
    " again without its records.",
    "damaged": "has only damaged replicas. Stop their nodes to save records with `aegis log"
    " salvage`; then --allow-empty lets it begin again on another node (`aegis node add`).",
    "remote": "waits for remote storage, which may have records that no replica has. Run the"
    " command again when that answers.",
}


def as_json(plan: RecoveryPlan, *, done: bool) -> dict[str, Any]:
    given_up = plan.start.given_up if plan.start else []
    return {
        "done": done,
        "may_lose": plan.start is not None or any(step.choice.may_lose for step in plan.steps),
        "metadata_from": _name(plan, plan.source) if plan.start else None,
        "given_up": [plan.table.nodes[node].name for node in given_up],
        "partitions": [
            {
                "topic": step.name.topic,
                "partition": step.name.partition,
                "from": _name(plan, step.choice.member),
                "missing": [_name(plan, member) for member in step.missing],
                "may_lose": step.choice.may_lose,
                "empty": step.is_empty,
                "from_remote_storage": step.is_remote,
                "end_offset": step.end_offset,
                "next_offset": step.choice.next_offset,
                "known_until_ms": step.time_ms or None,
            }
            for step in plan.steps
        ],
        "left": [{**name._asdict(), "why": why} for name, why in plan.left],
        "removed_replicas": [name._asdict() for name in plan.forgotten],
    }


def as_lines(plan: RecoveryPlan) -> Iterator[str]:
    """Describe the plan to the operator who has to agree to it."""
    if plan.start is not None:
        yield from _about_metadata(plan)
    users = [step for step in plan.steps if not is_internal_topic(step.name.topic)]
    users.sort(key=lambda step: (not step.is_empty, not step.choice.may_lose))
    yield from (_about(plan, step) for step in users[:LINES_MAX])
    if more := users[LINES_MAX:]:
        risky = sum(step.choice.may_lose for step in more)
        yield f"So do {len(more):,} more, of which {risky:,} may lose records; --json lists them."
    for topic, consequence in _OF_COORDINATORS.items():
        if steps := [step for step in plan.steps if step.name.topic == topic]:
            risk = (
                consequence if any(step.choice.may_lose for step in steps) else "Nothing is lost."
            )
            yield f"{topic} continues in {pluralize(len(steps), 'partition')}. {risk}"
            if empty := sum(step.is_empty for step in steps):
                yield f"No replica is left of {empty} of them: ALL that those held is lost."
    if any(step.choice.may_lose for step in users):
        yield "A transaction that had records there may be left with only its other ones."
    yield from about_left(plan)


def about_left(plan: RecoveryPlan) -> Iterator[str]:
    yield from (f"{name} {_LEFT[why]}" for name, why in plan.left[:LINES_MAX])
    if len(plan.left) > LINES_MAX:
        yield f"{len(plan.left) - LINES_MAX:,} more are left like these; --json lists them."
    if plan.store_error:
        yield plan.store_error


def afterwards(plan: RecoveryPlan) -> Iterator[str]:
    what = "The cluster" if plan.start else pluralize(len(plan.steps), "partition")
    yield f"{what} {'serves' if plan.start or len(plan.steps) == 1 else 'serve'} again."
    answering = {member.node for member in plan.survivors.nodes}
    if plan.start and plan.start.given_up:
        yield "Add nodes with `aegis node add`; topics then get their replicas back automatically."
    elif silent := [info.name for node, info in plan.table.nodes.items() if node not in answering]:
        yield f"For its other replicas, replace or decommission {join_names(silent)}."


def _about_metadata(plan: RecoveryPlan) -> Iterator[str]:
    assert plan.start is not None
    yield (
        f"The cluster's metadata has no majority, and continues from {_name(plan, plan.source)}."
        " Changes of topics, users and nodes that have not reached that node are lost."
    )
    if names := [plan.table.nodes[node].name for node in plan.start.given_up]:
        yield (
            f"Removed permanently: {join_names(names, len(names))}. Make sure that no process of"
            f" {'it' if len(names) == 1 else 'them'} runs anywhere."
        )
        for node, state in sorted(plan.table.states.items()):
            if state is NodeState.LEAVING and node not in plan.start.given_up:
                yield f"The decommission of {plan.table.nodes[node].name} is cancelled."
    if plan.forgotten:
        yield (
            f"The metadata does not know {join_names(map(str, plan.forgotten))}, which are removed."
        )


def _about(plan: RecoveryPlan, step: RecoveryStep) -> str:
    node = _name(plan, step.choice.member)
    choice = step.choice
    if step.is_empty:
        text = f"{step.name} begins again on {node}: ALL of its records are lost."
    elif step.is_remote:
        text = (
            f"{step.name} continues from remote storage, on {node}. Records from offset"
            f" {step.end_offset} on were not uploaded, and are lost if there were any."
        )
    elif choice.may_lose:
        missing = join_names(_name(plan, member) for member in step.missing) or "other nodes"
        time = datetime.fromtimestamp(step.time_ms / 1000, UTC)
        when = f" (after {time:%Y-%m-%d %H:%M:%S} UTC)" if step.time_ms else ""
        text = (
            f"{step.name} continues from {node}. Records from offset {step.end_offset} on{when} are"
            f" lost if there were any on {missing}."
        )
    else:
        text = (
            f"{step.name} continues from {node}, at offset {step.end_offset}. Nothing is lost:"
            " every commit needed a replica that is left."
        )
    if choice.next_offset > step.end_offset:
        text += (
            f" Its next record gets offset {choice.next_offset}, so that no offset is used twice."
        )
    return text


def _name(plan: RecoveryPlan, member: Member) -> str:
    info = plan.survivors.nodes.get(member) or plan.table.nodes.get(member.node)
    return info.name if info else f"node {member.node}"
