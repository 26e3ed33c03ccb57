"""The route table of the dashboard: each route's permission, parameters and JSON types (shapes).

Every handler gets the `ClusterMonitor`, the shared cache of the cluster's status. `is_followed`
marks a streaming response, and `stores` a request that may have its effect twice if it is repeated.
Every change takes an `Idempotency-Key`, which prevents that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from aegis_cluster.client.tasks.listing import STATES
from aegis_cluster.http.access import AccessLevel, RoutePermission
from aegis_cluster.http.data.calls import IDEMPOTENCY_HEADERS, answer
from aegis_cluster.http.data.openapi import PARAMETERS, RouteDescription
from aegis_cluster.http.data.publishing import HttpPublisher
from aegis_cluster.http.data.shapes import ITEMS_MAX, Receipt
from aegis_cluster.http.ui import (
    administration,
    consumers,
    explaining,
    groups,
    nodes,
    queue_shapes,
    queues,
    rates,
    schedules,
    searching,
    sending,
    shapes,
    sql_views,
    tasks,
    topics,
)
from aegis_cluster.http.ui.repeats import KEY_HEADER, once
from aegis_cluster.security.acl.model import Kind, Operation

if TYPE_CHECKING:
    from aegis_cluster.http.access import RouteRequirement
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

    Handler = Callable[[ClusterMonitor, HttpCall], Awaitable[Any]]

_TEXT: Final = {"type": "string"}
_TEXTS: Final = {"type": "array", "items": _TEXT}
_NUMBER: Final = {"type": "integer", "minimum": 0}
_COUNT: Final = {"type": "integer", "minimum": 1, "maximum": ITEMS_MAX}
_PARAMETERS: Final[dict[str, tuple[dict[str, Any], str]]] = PARAMETERS | {
    "group": (_TEXT, "The name of the consumer group."),
    "queue": (_TEXT, "The name of the queue."),
    "view": (_TEXT, "The name of the view, or APPLICATION.NAME."),
    "partition": (_NUMBER, "The number of the partition."),
    "offset": (_NUMBER, "The offset of the message."),
    "what": (_TEXT | {"enum": list(explaining.KINDS)}, "The kind of thing to explain."),
    "name": (_TEXT, "Its name, such as orders, orders/0 or orders/billing."),
    "q": (_TEXT, "Only those with this text, in any case."),
    "skip": (_NUMBER, "How many come before the page."),
    "limit": (_COUNT, "The most items."),
    "kind": (_TEXT, "Only topics of this kind, such as events or cdc."),
    "sort": (
        _TEXT,
        "name; or the largest first: messages, bytes or rate of topics, lag of groups."
        " Dead letters: newest or oldest.",
    ),
    "key": (_TEXT, "Only messages with this key."),
    "text": (_TEXT, "Only those with this text in key, payload or headers, in any case."),
    "header": (_TEXTS, "Only those with this header: NAME, or NAME=VALUE."),
    "field": (_TEXTS, "Only those whose JSON has this: customer.id=7, or with !=, <, <=, >, >=."),
    "from": (_TEXT, "An offset, a time, or how long ago, such as 1h."),
    "since": (_NUMBER, "Only points from this time on, in milliseconds since 1970."),
    "to": (_TEXT, "earliest, latest, an offset, a time, or how long ago, such as 1h."),
    "until": (_TEXT, "Only before this time, or so long ago."),
    "id": (_TEXT, "Only the task with this ID."),
    "state": (_TEXT | {"enum": list(STATES)}, "Only tasks in this state."),
    "function": (_TEXT, "Only the calls of this function."),
    "before": (_TEXT, "The ID of the last task of the previous page."),
    "first": (_COUNT, "Only so many of the oldest."),
    "last": (_COUNT, "Only this many of the newest."),
}
_PAGE: Final = ("q", "skip", "limit")
_CONDITIONS: Final = ("key", "text", "header", "field", "partition")
_SEARCH: Final = (*_CONDITIONS, "from", "until", "limit")
_SEE, _READ, _WRITE = (
    RoutePermission(operation, Kind.TOPIC, "topic")
    for operation in (Operation.DESCRIBE, Operation.READ, Operation.WRITE)
)
_SEE_QUEUE, _READ_QUEUE, _ALTER_QUEUE = (
    RoutePermission(operation, Kind.QUEUE, "queue")
    for operation in (Operation.DESCRIBE, Operation.READ, Operation.ALTER)
)
_SEE_NODES: Final = RoutePermission(Operation.DESCRIBE)
_ANY: Final = AccessLevel.TO_USERS
_REPAIRING: Final = "and `write` on the topic; without tasks, `alter` on the queue will do."
_RESET: Final = "/groups/{group}/reset"
_QUEUE: Final = "/queues/{topic}/{queue}"


def dashboard_routes(watch: ClusterMonitor) -> list[RouteDescription]:
    """The rows for `DataRoutes`."""

    def row(
        name: str, line: str, needs: RouteRequirement, handler: Handler, *more: Any, **options: Any
    ) -> RouteDescription:
        async def handle(call: HttpCall) -> Any:
            result = await handler(watch, call)
            is_ready = isinstance(result, Response) or options.get("is_followed")
            return result if is_ready else answer(result)

        line = line.replace(" ", " /ui/api")
        described = RouteDescription(f"ui_{name}", line, needs, handle, *more, **options)
        described = described._replace(glossary=_PARAMETERS)
        if line.startswith("GET") or KEY_HEADER in described.parameters:
            return described
        return described._replace(
            handler=lambda call: once(call, partial(handle, call)),
            parameters=(*described.parameters, KEY_HEADER),
        )

    return [
        row("me", "GET /me", _ANY, nodes.me, "The user, and what is switched on.", shapes.Me),
        row(
            "cluster", "GET /cluster", _SEE_NODES, nodes.cluster,
            "What needs attention, the nodes, and the partitions that they lead.", shapes.Cluster,
        ),
        row(
            "rates", "GET /rates", _ANY, rates.rates,
            "Throughput and lag of the last hour. With `queue`, the lag is its length.",
            shapes.Rates, ("topic", "group", "queue", "since"),
        ),
        row(
            "work", "GET /work", _SEE_NODES, nodes.work,
            "The moves and backups that are under way.", shapes.Work,
        ),
        row(
            "topics", "GET /topics", _ANY, topics.listed,
            "A page of the topics, with their figures.", shapes.Topics, (*_PAGE, "kind", "sort"),
        ),
        row(
            "topic", "GET /topics/{topic}", _SEE, topics.describe,
            "A topic with its partitions, settings and groups.", shapes.TopicDetails,
        ),
        row(
            "create_topic", "POST /topics", _ANY, administration.create_topic,
            "Create a topic. It needs `create` on it, or on the cluster.", shapes.Done,
            (), shapes.NewTopic,
        ),
        row(
            "alter_topic", "PATCH /topics/{topic}", _ANY, administration.alter_topic,
            "Change a topic. It needs the permissions of `aegis topic alter`.", shapes.Done,
            (), shapes.TopicOptions,
        ),
        row(
            "delete_topic", "DELETE /topics/{topic}",
            RoutePermission(Operation.DELETE, Kind.TOPIC, "topic"),
            administration.delete_topic, "Delete a topic and all its messages.", shapes.Done,
        ),
        row(
            "search", "GET /topics/{topic}/search", _READ, searching.search,
            "Search the stored messages.", shapes.Line, (*_SEARCH, "first", "last"),
            is_followed=True, form=searching.JsonLinesResponse,
        ),
        row(
            "keys", "GET /topics/{topic}/keys", _READ, searching.keys,
            "The newest record of each key, the newest first.", shapes.Line, _SEARCH,
            is_followed=True, form=searching.JsonLinesResponse,
        ),
        row(
            "tail", "GET /topics/{topic}/tail", _READ, searching.tail,
            "Follow new messages, or the newest of them if there are many.", shapes.Arrival,
            (*_CONDITIONS, "Last-Event-ID", "last_event_id"), is_followed=True,
        ),
        row(
            "message", "GET /topics/{topic}/messages/{partition}/{offset}", _READ,
            searching.at_offset,
            "One message.", shapes.Shown,
        ),
        row(
            "send", "POST /topics/{topic}/messages", _WRITE, partial(sending.send, HttpPublisher()),
            "Publish a message, or a stored one again with changes.", Receipt,
            IDEMPOTENCY_HEADERS, shapes.Draft, stores=True,
        ),
        row(
            "groups", "GET /groups", _ANY, groups.listed,
            "A page of the consumer groups, with their lags.", shapes.Groups, (*_PAGE, "sort"),
        ),
        row(
            "group", "GET /groups/{group}",
            RoutePermission(Operation.DESCRIBE, Kind.GROUP, "group"),
            groups.describe, "A consumer group with its members and positions.", shapes.Group,
        ),
        row(
            "preview_reset", f"GET {_RESET}",
            RoutePermission(Operation.DESCRIBE, Kind.GROUP, "group"),
            administration.preview_reset, "What a reset of a group's offsets would do.",
            shapes.ResetPreview, ("to", "topic", "partition"),
        ),
        row(
            "reset", f"POST {_RESET}", RoutePermission(Operation.READ, Kind.GROUP, "group"),
            administration.reset, "Carry out a preview. It also needs `read` on the topics.",
            shapes.Done, (), shapes.Reset,
        ),
        row(
            "queues", "GET /queues", _ANY, queues.listed,
            "A page of the queues.", queue_shapes.Queues, (*_PAGE, "topic"),
        ),
        row(
            "queue", f"GET {_QUEUE}", _SEE_QUEUE, queues.describe,
            "A queue. It also needs `describe` on the topic.", queue_shapes.Queue,
        ),
        row(
            "pause", f"POST {_QUEUE}/pause", _ALTER_QUEUE, queues.pause,
            "Pause a queue. It also needs `describe` on its topic.", shapes.Done,
        ),
        row(
            "resume", f"POST {_QUEUE}/resume", _ALTER_QUEUE, queues.resume,
            "Resume a queue. It also needs `describe` on its topic.", shapes.Done,
        ),
        row(
            "purge", f"POST {_QUEUE}/purge", _READ_QUEUE, queues.purge,
            f"Drop the messages that wait. It also needs `read` on the topic, {_REPAIRING}",
            queue_shapes.Affected, (), queue_shapes.Purge,
        ),
        row(
            "dead", f"GET {_QUEUE}/dead", _SEE_QUEUE, queues.dead,
            "Parked messages and dead letters. It also needs `read` on their topics.",
            queue_shapes.Letters, (*_PAGE, "sort"),
        ),
        row(
            "running", f"GET {_QUEUE}/running", _SEE_QUEUE, queues.running,
            "The jobs that run now. It also needs `describe` on the topic.",
            queue_shapes.RunningJobs, _PAGE,
        ),
        row(
            "tasks", "GET /tasks/{topic}", _READ, tasks.listed,
            "A page of a topic's tasks, or one of them. `q` is a part of a function's name.",
            queue_shapes.TaskList, ("id", "state", "function", "q", "before", "limit"),
        ),
        row(
            "task_functions", "GET /tasks/{topic}/functions", _READ, tasks.functions,
            "The counts and run times of a topic's tasks, by function.", queue_shapes.TaskFunctions,
            ("state", "before"),
        ),
        row(
            "task_steps", "GET /tasks/{topic}/steps", _READ, tasks.steps,
            "The timeline of a workflow.", queue_shapes.TaskSteps, ("id",),
        ),
        row(
            "signal_task", "POST /tasks/{topic}/signal", _WRITE, tasks.signal,
            "Send a signal to a workflow. It also needs `read`.", queue_shapes.Signalled,
            (), queue_shapes.Signal, stores=True,
        ),
        row(
            "cancel_task", "POST /tasks/{topic}/cancel", _WRITE, tasks.cancel,
            "Cancel a task. It also needs `read`.", queue_shapes.Cancelled, (), queue_shapes.Cancel,
        ),
        row(
            "cancel_key", "POST /tasks/{topic}/cancel-key", _WRITE, tasks.cancel_key,
            "Cancel the unfinished tasks with a key. It also needs `read`.", queue_shapes.Affected,
            (), queue_shapes.CancelKey,
        ),
        row(
            "retry_task", "POST /tasks/{topic}/retry", _WRITE, tasks.retry,
            "Run a failed task again. It also needs `read`.", queue_shapes.Affected,
            (), queue_shapes.Cancel, stores=True,
        ),
        row(
            "dismiss_task", "POST /tasks/{topic}/dismiss", _WRITE, tasks.dismiss,
            "Give up a failed task. It also needs `read`.", queue_shapes.Affected,
            (), queue_shapes.Cancel,
        ),
        row(
            "schedules", "GET /schedules", _ANY, schedules.listed,
            "A page of the periodic jobs, with their last and next tick.",
            queue_shapes.Schedules, _PAGE,
        ),
        row(
            "views", "GET /views", _ANY, sql_views.listed,
            "A page of the materialized views, with their freshness.", shapes.SqlViews, _PAGE,
        ),
        row(
            "view", "GET /views/{view}", _ANY, sql_views.describe,
            "A materialized view with its query. It needs `read` on its application's topics.",
            shapes.SqlView,
        ),
        row(
            "replay", f"POST {_QUEUE}/replay", _READ_QUEUE, queues.replay,
            f"Deliver them again, each once. It also needs `read` on their topics, {_REPAIRING}",
            queue_shapes.Replayed, (), queue_shapes.Replay, stores=True,
        ),
        row(
            "dismiss", f"POST {_QUEUE}/dismiss", _READ_QUEUE, queues.dismiss,
            f"Give up failed messages. It also needs `read` on their topics, {_REPAIRING}",
            queue_shapes.Affected, (), queue_shapes.Replay,
        ),
        row(
            "later", "GET /later", _ANY, queues.waiting_topics,
            "The number of delayed messages, by topic.", queue_shapes.WaitingTopics,
        ),
        row(
            "waiting", "GET /later/{topic}", _READ, queues.waiting,
            "The next messages that will arrive in a topic.",
            queue_shapes.WaitingMessages, ("limit",),
        ),
        row(
            "cancel", "POST /later/{topic}/cancel", _WRITE, queues.cancel,
            "Cancel a delayed message.", queue_shapes.Cancelled, (), queue_shapes.Cancel,
        ),
        row(
            "consumers", "GET /consumers", _ANY, consumers.listed,
            "A page of the consumers of all kinds, with what they read and write.",
            shapes.Consumers, (*_PAGE, "topic"),
        ),
        row(
            "feeds", "GET /feeds", _ANY, topics.feeds,
            "The change feeds, and what their connectors do.", shapes.Feeds,
        ),
        row(
            "explain", "GET /explain/{what}/{name}", _ANY, explaining.explain,
            "Why something makes no progress, and what to do.", shapes.Explanation,
        ),
    ]  # fmt: skip
