"""Explains the state of a consumer, including failures upstream that starve it of input."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.monitoring.explain.findings import Finding, explanation, pluralize
from aegis_cluster.monitoring.model import NO_QUEUE
from aegis_cluster.monitoring.states import old_work_in_words, waiting_in_words

if TYPE_CHECKING:
    from aegis_cluster.monitoring.explain.findings import Explanation
    from aegis_cluster.monitoring.model import ConsumerSummary

_ADVICE: Final = {
    "no_answer": "Ask again in a moment; if that does not help, look at `aegis cluster status`.",
    "not_asked": "Ask for it by its name, with `aegis explain consumer`.",
    "no_leader": "`aegis cluster status` shows which nodes are missing.",
    "error": "Correct the cause of its last error, and start it again.",
    "retrying": "It retries automatically and continues once the cause is gone.",
    "silent": "Look at that process. If you restart it, it continues where it has stopped.",
    "no_progress": (
        "Its handler or its database is slow or hangs, or it lacks CPU. Look at its process."
    ),
    "overtaken": "Look at its process, which may hold the only copy of some of these messages.",
    "paused": "Call resume().",
    "transaction": "`aegis txn list` shows whose it is. It ends by its timeout at the latest.",
    "limit": "Replay the parked tasks, or settle the others.",
}
_DETAILED: Final = {
    "group": "group",
    "processor": "group",
    "view": "group",
    "queue": "queue",
}
EXPIRING: Final = "The node setting `group_retention` deletes unused groups automatically."
_DOWN: Final = ("stuck", "failed", "stopped")


def explain_consumer(consumer: ConsumerSummary, others: Sequence[ConsumerSummary]) -> Explanation:
    findings = [_state(consumer), *given_up(consumer), *remarks(consumer, others)]
    if consumer.unknown and consumer.state != "unknown":
        findings.append(Finding("lag_unknown", f"Its lag is not fully known. {consumer.unknown}"))
    if consumer.lag == 0:
        findings = [
            replace(finding, blocks=True) if finding.code == "starved" else finding
            for finding in findings
        ]
    return explanation(consumer.kind, consumer.name, findings)


def remarks(consumer: ConsumerSummary, others: Sequence[ConsumerSummary]) -> Iterator[Finding]:
    """Yield findings that a consumer's offsets and members do not show. None of them blocks."""
    warning = old_work_in_words(consumer.tasks)
    if warning and consumer.name.endswith(f"/{NO_QUEUE}"):
        yield Finding(
            "old_work",
            f"The topic {consumer.reads[0]} {warning}, and no queue runs its tasks.",
            "Start a worker for them, or delete the topic.",
        )
    elif warning:
        yield Finding(
            "old_work",
            f"The {consumer.label} {warning}, so its topic keeps all messages since then.",
            f"Start its workers, or resolve failures with `{_queue_command(consumer, 'replay')}`"
            f" or `dismiss`. If nobody needs the queue, `{_queue_command(consumer, 'delete')}`.",
        )
    if consumer.tasks and consumer.tasks.declined:
        yield Finding(
            "declined",
            f"{pluralize(consumer.tasks.declined, 'task', 'wait')} for a worker with other code.",
            f"`{_queue_command(consumer, 'describe')}` says why. Deploy such a worker, or cancel"
            " the tasks.",
        )
    if error := consumer.last_error:
        ago = rough_duration(round(1000 * error.age_seconds))
        yield Finding("last_error", f"Its last error, {ago} ago: {error}")
    for topic, writer in _failed_upstream(consumer, others):
        yield Finding(
            "starved",
            f"The input of the {consumer.label} depends on {topic}, and the {writer.label} that"
            f" writes it {state_in_words(writer)}. {writer.why}",
            f"`{explain_command(writer)}` says more.",
            who=(writer.name,),
        )


def summary(consumer: ConsumerSummary) -> Finding:
    """The state and lag in one finding that does not block."""
    return replace(_state(consumer), code="state", do="", blocks=False)


def explain_command(consumer: ConsumerSummary) -> str:
    return f"aegis explain {consumer.kind} {shlex.quote(consumer.name)}"


def forget_command(consumer: ConsumerSummary) -> str:
    """The command that removes a consumer from the monitoring."""
    topic, _, name = consumer.name.partition("/")
    # Outbox relays and writers of Debezium's format each have a consumer group.
    words = {
        "queue": ["queue", "delete", topic, name],
        "schedule": ["schedule", "remove", topic, name],
        "outbox": ["group", "delete", f"cdc-outbox/{consumer.name}"],
        "debezium": ["group", "delete", f"cdc-debezium/{consumer.name}"],
        "group": ["group", "delete", consumer.name],
        **{kind: ["stream", "remove", consumer.name] for kind in ("processor", "view")},
    }
    forgetting = ["consumer", "forget", consumer.name, "--kind", consumer.kind]
    return shlex.join(["aegis", *words.get(consumer.kind, forgetting)])


def reader_of(topic: str, consumer: ConsumerSummary) -> Finding:
    """A line for the explanation of a topic."""
    part = next((topic_lag for topic_lag in consumer.topics if topic_lag.topic == topic), consumer)
    waiting = waiting_in_words(consumer.kind, part.lag, part.lag_seconds)
    return Finding(
        "reader_behind" if part.lag else "reader",
        f"{consumer.kind.capitalize()} {consumer.name} {state_in_words(consumer)}, and {waiting}.",
        f"`{explain_command(consumer)}` says why." if consumer.needs_attention else "",
        who=(consumer.name,),
    )


def state_in_words(consumer: ConsumerSummary) -> str:
    words = {"failed": "has failed", "unknown": "is in an unknown state"}
    return words.get(consumer.state, f"is {consumer.state}")


def _state(consumer: ConsumerSummary) -> Finding:
    waiting = waiting_in_words(consumer.kind, consumer.lag, consumer.lag_seconds)
    what = f"The {consumer.label} {state_in_words(consumer)}, and {waiting}. {consumer.why}"
    advice = _ADVICE.get(consumer.cause, "")
    if consumer.state == "failed" and consumer.last_error:
        what += f" {consumer.last_error}"
    if consumer.cause == "queue_paused":
        advice = f"`{_queue_command(consumer, 'resume')}` ends the pause."
    elif consumer.state == "stopped":
        advice = (
            "Start it, or see in its log why its process ends. If it is retired, run"
            f" `{forget_command(consumer)}`."
        )
        if consumer.kind == "group":
            advice += f" {EXPIRING}"
    elif consumer.cause == "no_progress" and consumer.client:
        advice = f"{advice.removesuffix('.')}, {consumer.client}."
    if consumer.cause == "no_progress" and (details := _DETAILED.get(consumer.kind)):
        advice += f" `aegis explain {details} {shlex.quote(consumer.name)}` says which one it is."
    if consumer.cause == "overtaken" and (details := _DETAILED.get(consumer.kind)):
        advice = f"See `aegis explain {details} {shlex.quote(consumer.name)}` first. {advice}"
    is_idle = consumer.cause == "no_process" and consumer.lag == 0
    blocks = consumer.state in (*_DOWN, "unknown") and not is_idle
    return Finding(
        consumer.cause, what, advice, blocks, (consumer.client,) if consumer.client else ()
    )


def _queue_command(consumer: ConsumerSummary, verb: str) -> str:
    topic, _, name = consumer.name.partition("/")
    return shlex.join(["aegis", "queue", verb, topic, name])


def given_up(consumer: ConsumerSummary) -> Iterator[Finding]:
    if (tasks := consumer.tasks) and (tasks.parked or tasks.dead):
        yield Finding(
            "given_up",
            f"It has {pluralize(tasks.parked, 'parked task')} and"
            f" {pluralize(tasks.dead or 0, 'dead letter')}.",
            f"`{_queue_command(consumer, 'replay')}` runs them again.",
        )


def _failed_upstream(
    consumer: ConsumerSummary, others: Sequence[ConsumerSummary]
) -> Iterator[tuple[str, ConsumerSummary]]:
    """The writers upstream that are not working, the nearest first."""
    topics = [t for t in consumer.reads if t != HIDDEN_TOPIC]
    seen = {consumer.label}
    for topic in topics:
        for writer in others:
            if topic in writer.writes and writer.label not in seen:
                seen.add(writer.label)
                topics += [t for t in writer.reads if t not in (*topics, HIDDEN_TOPIC)]
                if writer.state in _DOWN and writer.needs_attention:
                    yield topic, writer
