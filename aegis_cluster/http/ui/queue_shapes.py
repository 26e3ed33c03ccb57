"""The JSON of the dashboard's routes for queues, tasks, schedules and delayed messages.

A figure that is not known is null, and a field `unknown` says why. A held message is with a
consumer, and a parked one has failed and is kept for a replay. `Coordinates` are a partition and an
offset, and `Shown` is a message's JSON.
"""

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from aegis_cluster.http.data.shapes import ITEMS_MAX
from aegis_cluster.http.ui.shapes import Content, Coordinates, Shown


class QueueRow(Struct):
    """A persistent subscription, and the numbers of its messages. `unknown`: why one is null.
    `postponed`: those of `delayed` that do not wait because of a failure."""

    topic: str
    name: str
    consumers: int
    parked: int
    lag: int | None = None
    ready: int | None = None
    held: int | None = None
    delayed: int | None = None
    dead_letter_topic: str | None = None
    dead_letters: int | None = None
    unknown: str | None = None
    paused: bool = False
    postponed: int | None = None


class Queues(Struct):
    """A page of `total` persistent subscriptions."""

    total: int
    queues: list[QueueRow]


class Consumer(Struct):
    """A consumer, the messages that it holds, and the time since its last request."""

    name: str
    client: str
    holds: int
    silent_ms: int


class Queue(QueueRow, kw_only=True):
    """A persistent subscription with its consumers and options, and what the user may do: read
    its messages, publish, pause it, and purge, replay or dismiss (`may_repair`)."""

    consumer_list: list[Consumer]
    config: dict[str, Any]
    may_read: bool
    may_publish: bool
    may_pause: bool
    may_repair: bool


class Letter(Struct):
    """A message that has failed. `partition`, `offset`: where it is in the queue's topic.
    `is_unwritten`: the next worker moves it to the topic of dead letters."""

    kind: Literal["dead", "parked"]
    partition: int
    offset: int
    delivery_count: int
    error: str
    traceback: str
    died_at: datetime
    message: Shown | None
    is_unwritten: bool = False


class Letters(Struct):
    """Parked messages, then dead letters that were not replayed. `unknown`: what is left out."""

    more: bool
    letters: list[Letter]
    unknown: str | None = None


class RunningJob(Struct):
    """A message that a worker is handling. `running_ms` begins again after a failover."""

    partition: int
    offset: int
    client: str | None
    delivery_count: int
    running_ms: int


class RunningJobs(Struct):
    """A page of `total` running jobs, the oldest first. `unknown`: what is left out."""

    total: int
    jobs: list[RunningJob]
    unknown: str | None


class ScheduleRow(Struct):
    """A periodic job. `is_overdue`: no worker has published its `next` tick in time."""

    topic: str
    name: str
    cron: str | None
    timezone: str
    every: str | None
    missed: str
    next: datetime
    last: datetime | None
    last_skipped: datetime | None
    is_overdue: bool


class Schedules(Struct):
    """A page of `total` schedules. `unknown`: what is left out."""

    total: int
    schedules: list[ScheduleRow]
    unknown: str | None


class Replay(Struct, forbid_unknown_fields=True):
    """Either `messages` or `all`."""

    messages: Annotated[list[Coordinates], Meta(max_length=ITEMS_MAX)] = []
    all: bool = False


class Replayed(Struct):
    """`remarks`: about those that did not go back in the usual way."""

    replayed: int
    remarks: list[str]


class WaitingRow(Struct):
    """The messages that wait for one topic. `size`: about their bytes."""

    topic: str
    messages: int
    size: int
    next_due: datetime


class WaitingTopics(Struct):
    """The topics that have delayed messages."""

    topics: list[WaitingRow]


class Waiting(Content, kw_only=True):
    """A delayed message."""

    id: str
    due: datetime
    may_cancel: bool


class WaitingMessages(Struct):
    """The next one first."""

    messages: list[Waiting]


class TaskAttempt(Struct):
    """One attempt at a task."""

    number: int
    worker: str
    started_at: datetime | None
    ended_at: datetime | None
    error: str
    seconds: float | None = None


class TaskRow(Struct, kw_only=True):
    """A task. `key`, `payload`, `progress` and `result` are JSON text, which is cut if long."""

    id: str
    function: str | None
    waiting_reason: str | None
    state: str
    attempts: int
    priority: str
    key: str | None
    payload: str | None
    progress: str | None
    result: str | None
    error: str | None
    traceback: str | None
    enqueued_at: datetime | None
    due_at: datetime | None
    expires_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    history: list[TaskAttempt]


class TaskList(Struct):
    """The delayed ones first, and then the newest. `may_change`: the user may cancel, retry,
    dismiss and signal them."""

    tasks: list[TaskRow]
    may_change: bool


class TaskStep(Struct):
    """A step, sleep, wait, child or signal; or the attempt that runs or has failed. `value` is JSON
    text."""

    kind: str
    name: str
    state: str
    started_at: datetime
    ended_at: datetime | None
    until: datetime | None
    value: str | None
    error: str | None
    child: str | None


class TaskSteps(Struct):
    """The timeline of a workflow, which is empty for another task."""

    steps: list[TaskStep]


class Signal(Struct, forbid_unknown_fields=True):
    """A signal for the task `id`. One with the `signal_id` of an earlier one is stored once."""

    id: str
    name: str
    value: Any = None
    signal_id: str | None = None


class Signalled(Struct):
    """The signal is stored. A task that has ended answers with status 409 instead."""

    stored: bool


class TaskFunction(Struct):
    """The tasks of one function by state, and the run times of their attempts."""

    function: str | None
    counts: dict[str, int]
    median_seconds: float | None
    max_seconds: float | None


class TaskFunctions(Struct):
    """`incomplete`: the states that are not all counted yet. `rest`: the parameters with which the
    count goes on."""

    functions: list[TaskFunction]
    incomplete: list[str]
    rest: dict[str, str] | None


class Cancel(Struct, forbid_unknown_fields=True):
    """The id of a delayed message, or of a task."""

    id: str


class Cancelled(Struct):
    """False if it is too late."""

    cancelled: bool


class CancelKey(Struct, forbid_unknown_fields=True):
    """The key whose unfinished tasks are cancelled."""

    key: str


class Purge(Struct, forbid_unknown_fields=True):
    """`delayed`: also drop the messages that are not due yet."""

    delayed: bool = True


class Affected(Struct):
    """The number of messages or tasks that were changed."""

    count: int
