"""The observed state of a consumer, and the summary that every interface shows."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct, structs

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.report_rights import may, visible_part

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.reports import ConsumerIdentity, ReportedConsumer
    from aegis_cluster.wire.messages.subscription_admin import FunctionRuns
    from aegis_cluster.wire.report_rights import Permits

KINDS: Final = (
    "connector", "outbox", "debezium", "schedule", "processor", "view", "group", "queue",
    "projection", "mirror",
)  # fmt: skip
STATES: Final = ("running", "starting", "stuck", "failed", "stopped", "unknown")
HIDDEN: Final = "It reads topics that this user may not describe."


NO_QUEUE: Final = "(no queue)"
"""Stands for the name of the queue that a topic's old tasks still wait for."""


class PartitionBacklog(NamedTuple):
    """How far a consumer is behind in one partition; None: unknown.

    seconds: the age of the first record that waits.
    still_s: the time for which it has not moved.
    obstacle: a code for what blocks it, such as "no_leader"; see `states.OBSTACLES`.
    is_overtaken: retention has deleted its position. What is gone is not among the records.
    """

    topic: str
    partition: int
    records: int | None
    seconds: float | None
    still_s: float = 0.0
    obstacle: str = ""
    is_overtaken: bool = False


class Tasks(Struct, frozen=True):
    """The tasks of a queue. `waiting`: neither running nor delayed for a retry. `dead`: null while
    the dead letters are not counted. `oldest_seconds`: the age of the oldest that is not done.
    `held_seconds`: the age of the oldest that is unfinished or failed, which its topic keeps.
    `retention_used`: that age as a share of the retention, or of a week in a topic without one.
    `postponed`: by their handlers. `declined`: they wait for a worker with other code."""

    waiting: int
    running: int
    delayed: int
    parked: int
    dead: int | None
    oldest_seconds: float | None
    held_seconds: float | None = None
    retention_used: float | None = None
    postponed: int = 0
    declined: int = 0


@dataclass(frozen=True, slots=True)
class ObservedConsumer:
    """All that is known of a consumer.

    members: its processes, as far as the cluster knows them without reports.
    unknown: why even its state is not known.
    missing: why its lag lacks a part.
    commit_s: the age of its last commit.
    is_stored: the cluster has its position, and so knows it without reports.
    is_paused: it is a queue that delivers nothing.
    functions: the runs of a queue's tasks.
    """

    consumer_id: ConsumerIdentity
    reported: ReportedConsumer | None = None
    members: int | None = None
    behind: tuple[PartitionBacklog, ...] = ()
    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()
    tasks: Tasks | None = None
    unknown: str = ""
    missing: str = ""
    commit_s: float | None = None
    is_stored: bool = False
    is_paused: bool = False
    functions: tuple[FunctionRuns, ...] = ()

    def seen_by(self, permits: Permits) -> ObservedConsumer | None:
        """Return the part that a user of a gateway may see. The gateway has collected it with its
        own key."""
        if not may(Operation.DESCRIBE, self.consumer_id, permits):
            return None

        def sees(topic: str) -> bool:
            return permits(Operation.DESCRIBE, Kind.TOPIC, topic)

        behind = tuple(row for row in self.behind if sees(row.topic))
        writes = tuple(topic if sees(topic) else HIDDEN_TOPIC for topic in self.writes)
        tasks = self.tasks
        if tasks and tasks.dead and HIDDEN_TOPIC in writes[:1]:  # that of the dead letters
            tasks = structs.replace(tasks, dead=None)
        return replace(
            self,
            tasks=tasks,
            reported=self.reported and visible_part(self.reported, permits),
            behind=behind,
            reads=tuple(topic if sees(topic) else HIDDEN_TOPIC for topic in self.reads),
            writes=writes,
            missing=self.missing if len(behind) == len(self.behind) else HIDDEN,
        )


class LastError(Struct, frozen=True):
    """The last error of a consumer. `type`: the name of its class."""

    type: str
    text: str
    age_seconds: float

    def __str__(self) -> str:
        return f"{self.type}: {self.text}" if self.text else self.type


class TopicLag(Struct, frozen=True):
    """The lag in one topic."""

    topic: str
    lag: int | None
    lag_seconds: float | None


class ConsumerSummary(Struct, frozen=True):
    """A consumer of any kind. `cause`: a code for `why` it is in its state. `lag`: null if unknown,
    and a lower bound if `unknown` has a reason. `source`, `sinks`: databases."""

    kind: str
    name: str
    state: str
    cause: str
    why: str
    needs_attention: bool
    processes: int
    client: str | None
    lag: int | None
    lag_seconds: float | None
    unknown: str | None
    last_error: LastError | None
    topics: list[TopicLag]
    tasks: Tasks | None
    reads: list[str]
    writes: list[str]
    source: str | None
    sinks: list[str]

    @property
    def label(self) -> str:
        return f"{self.kind} {self.name}"


def name_of(consumer_id: ConsumerIdentity) -> str:
    """The name by which people know a consumer, within its kind."""
    kind, topic, name = consumer_id
    if kind in ("outbox", "debezium"):
        return name.removeprefix(f"cdc-{kind}/")
    return f"{topic}/{name}" if topic and name and not name.startswith("@") else topic + name


def kind_of(observed: ObservedConsumer) -> str:
    report = observed.reported and observed.reported.report
    return "view" if report and report.is_view else observed.consumer_id.kind
