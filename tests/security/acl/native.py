"""Every request of the native protocol, with the rights that it should need."""

from __future__ import annotations

import msgspec

from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.errors import AegisError, Forbidden, PeerViolation, TopicExists
from aegis_cluster.ids import INTERNAL_TOPICS
from aegis_cluster.wire.codes import Code
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import batch, topic_fields
from tests.broker.test_invalid_input import SHAPES
from tests.security.acl.table import OTHER, Case, need

ADMIN = (need("alter", "cluster"),)
OPERATOR = (need("write", "cluster"),)
AS_CLUSTER = (need("cluster_action", "cluster"),)
READ, WRITE = need("read", "topic", "t"), need("write", "topic", "t")
SEE = need("describe", "topic", "t")
GROUP, QUEUE = need("read", "group", "g"), need("read", "queue", "s")
SEE_QUEUE = need("describe", "queue", "s")
ID = need("write", "transactional_id", "x")
RULES = [30_000, 5, "dead", "round_robin", False]


async def prepare(engine):
    """Create what the requests are about. Returns the log of the topic `t`."""
    await engine.create_topic("t", partitions=1)
    for name in INTERNAL_TOPICS:
        await internal_topic(engine.cluster, engine.deadline(None), name)
    return engine.cluster.metadata.topic("t").partitions[0].log_id


def cases(log):
    def case(api, *needs, fields=None, parts=(), note="", **more):
        fields = SHAPES[api] if fields is None else fields
        return Case(f"{api.name} {note}".strip(), (api, fields, parts), needs, **more)

    def each(names, *needs, **more):
        return [case(Api[name], *needs, **more) for name in names.split()]

    def repair(api, fields=None):
        """`alter` does only while the queue has no tasks."""
        return case(api, QUEUE, READ, WRITE, fields=fields, or_last=need("alter", "queue", "s"))

    plain, letter = [30_000, 5, "", "round_robin", False], [0, 0, [log, 0], 1, None]
    data, creating = [batch(b"x")], (need("create", "cluster"),)
    queue = ["t", "s"]
    resolving = [False, False, None, b"", 2]
    tasks = [msgspec.msgpack.encode([SCHEDULE.encode(Schedule(log, 1, None, 0, None, b"", []))])]
    return [
        *each("INTERNAL_TOPIC STATUS CLUSTER_VIEW NODE_STATE"),
        *each("GROUP_LIST GROUP_DESCRIBE_MANY SUBSCRIPTION_LIST TRANSACTION_LIST"),
        case(Api.METADATA, fields=[0, None], note="of all"),
        case(Api.METADATA, SEE, fields=[0, ["t"]], instead=AS_CLUSTER),
        case(
            Api.CREATE_TOPIC,
            need("create", "topic", "new"),
            fields=topic_fields("new", 0),
            instead=creating,
        ),
        case(Api.ALTER_TOPIC, need("alter", "topic", "t"), fields=["t", 1, {}]),
        case(
            Api.ALTER_TOPIC,
            need("alter_configs", "topic", "t"),
            fields=["t", None, {"retention_ms": 10**9}],
            note="settings",
        ),
        case(Api.FIX_PARTITIONER, WRITE, fields=["t"]),
        case(Api.DELETE_TOPIC, need("delete", "topic", "none"), fields=["none"]),
        case(
            Api.CHANGE_TOPICS,
            need("delete", "topic", "none"),
            fields=[[[Api.DELETE_TOPIC.value, ["none"]]]],
        ),
        case(
            Api.INIT_PRODUCER,
            need("idempotent_write", "cluster"),
            instead=(need("write", "topic", OTHER), need("write", "topic", "*")),
        ),
        case(Api.PRODUCE, WRITE, fields=[[[log, OTHER, 0]]], parts=data),
        case(Api.PRODUCE, WRITE, ID, fields=[[[log]], 2, "x"], parts=data, note="in a transaction"),
        case(Api.FETCH, READ, fields=[0, [[log, 0, 1_000]]]),
        case(Api.LIST_OFFSETS, SEE, fields=[[log]]),
        case(Api.DELETE_RECORDS, need("delete", "topic", "t"), fields=[log, 0]),
        case(Api.RESTORE_BATCHES, WRITE, fields=[log], parts=data),
        case(Api.IMPORT_BATCHES, WRITE, need("alter", "topic", "t"), fields=[log], parts=data),
        case(Api.DESCRIBE_PRODUCERS, READ, fields=[log]),
        case(Api.FEED_READ, READ, fields=[log]),
        case(Api.LOG_SEAL, WRITE, fields=[log]),
        case(Api.LOG_ERASE, WRITE, fields=[log, 0, 0]),
        case(Api.FEED_FENCE, WRITE, fields=[log, 1, "writer"]),
        case(Api.FEED_APPEND, WRITE, fields=[log, 1, "writer", 1, 1, None]),
        case(Api.EVENT_APPEND, WRITE, ID, fields=[[[log, [], "x"]]], parts=data),
        case(Api.EVENT_READ_MANY, READ, fields=[[[log, [], 1_000]]]),
        case(Api.EVENT_READ_PREFIX, READ, fields=[log, "s", False, 0, 0, 1_000]),
        case(Api.EVENT_LIST, READ, fields=[log, "s", "", 10]),
        case(Api.EVENT_STAMPS, READ, fields=[[[log, 1]]]),
        case(Api.EVENT_RESERVE, WRITE, fields=[[[log, 1, 10]]]),
        case(Api.EVENT_READ, READ, fields=[log, "s", None, 10, False, 1_000]),
        case(Api.LATER_CANCEL, WRITE, fields=["t", 0, 0]),
        case(Api.LATER_LIST, READ, fields=["t", 1]),
        case(Api.LATER_COUNT, fields=[0]),
        case(Api.GROUP_BEAT, GROUP, READ),
        case(Api.GROUP_LEAVE, GROUP),
        case(Api.GROUP_COMMIT, GROUP, READ, fields=["g", "", "", 0, 0, [["t", 0, log, 1]]]),
        case(Api.GROUP_OFFSETS, need("describe", "group", "g"), SEE),
        case(Api.GROUP_DESCRIBE, need("describe", "group", "g")),
        case(Api.GROUP_DELETE, need("delete", "group", "g")),
        *each("MEMBERS_READ MEMBERS_KEEP HOSTED_COMMIT", *AS_CLUSTER),
        case(Api.GROUP_CONFIGS, need("describe_configs", "group", "k")),
        case(Api.GROUP_CONFIGURE, need("alter_configs", "group", "k")),
        case(Api.REPORT_SEND, READ),
        case(Api.REPORT_SEND, GROUP, fields=[["processor", "", "g"], None, None]),
        case(Api.REPORT_SEND, QUEUE, READ, fields=[["queue", "t", "s"], None, None]),
        case(Api.REPORT_SEND, WRITE, fields=[["schedule", "t", "s"], None, None]),
        case(Api.REPORT_FORGET, need("alter", "topic", "t")),
        case(Api.REPORT_LIST),
        case(Api.LEASE, need("read", "group", "job")),
        case(Api.SUBSCRIPTION_OPEN, SEE_QUEUE, SEE, note="to look"),
        case(Api.SUBSCRIPTION_OPEN, QUEUE, READ, fields=[*queue, "have", "k", plain, [], False]),
        case(
            Api.SUBSCRIPTION_OPEN,
            *(need("alter", "queue", "s"), SEE),
            fields=[*queue, "update", "", plain, [], False, ["paused"]],
            note="to pause it",
        ),
        case(
            Api.SUBSCRIPTION_OPEN,
            *(QUEUE, READ, need("alter", "queue", "s"), need("write", "topic", "dead")),
            fields=[*queue, "update", "", RULES, [], False],
            note="to update it",
        ),
        *each("SUBSCRIPTION_POLL SUBSCRIPTION_REPORT SUBSCRIPTION_LEAVE", QUEUE, READ),
        case(Api.SUBSCRIPTION_PARKED, SEE_QUEUE, READ),
        repair(Api.SUBSCRIPTION_REPLAY),
        case(Api.SUBSCRIPTION_SETTLE, QUEUE, READ, fields=[*queue, "k", "c", 1, []]),
        case(Api.SUBSCRIPTION_DEAD_LETTERS, QUEUE, READ, fields=[*queue, "k", "c", 1, 0, []]),
        repair(Api.SUBSCRIPTION_RESET, [*queue, "k", []]),
        repair(Api.SUBSCRIPTION_REPLAY_LETTERS, [*queue, "k", 1, log, 0, []]),
        case(
            Api.SUBSCRIPTION_REPLAY_LETTERS,
            *(SEE_QUEUE, READ),
            fields=[*queue, "k", 0, log, 0, []],
            note="to look",
        ),
        repair(Api.SUBSCRIPTION_DISMISS),
        repair(Api.SUBSCRIPTION_PURGE),
        repair(Api.SUBSCRIPTION_DISMISS_LETTERS, [*queue, "k", 1, log, 0, [letter]]),
        case(
            Api.SUBSCRIPTION_DISMISS_LETTERS,
            *(QUEUE, READ),
            fields=[*queue, "k", 0, log, 0, []],
            note="to release none",
        ),
        case(Api.TASK_USE, WRITE),
        *each("TASK_ENQUEUE TASK_VALUES", WRITE, parts=tasks),
        *each("TASK_DESCRIBE TASK_WATCH", READ),
        *each("TASK_BIND TASK_PROGRESS TASK_OPEN TASK_RECORD", QUEUE, READ),
        *each("TASK_END TASK_CANCEL TASK_SIGNAL", WRITE, READ),
        *each("TASK_RESTORE", WRITE, need("alter", "topic", "t")),
        case(Api.TASK_RESOLVE, WRITE, READ, fields=["t", "", log, [log, 0], 1, *resolving]),
        *each("TASK_LIST TASK_OUTCOMES TASK_REMOVED TASK_HISTORY", READ),
        case(Api.SUBSCRIPTION_DESCRIBE, SEE_QUEUE, SEE),
        case(Api.SUBSCRIPTION_DELETE, need("delete", "queue", "s"), SEE),
        *each("TRANSACTION_INIT TRANSACTION_END TRANSACTION_ABORT TRANSACTION_RELEASE", ID),
        case(Api.TRANSACTION_JOIN, ID, WRITE),
        case(Api.TRANSACTION_DESCRIBE, need("describe", "transactional_id", "x")),
        case(Api.STEP_DOWN, *ADMIN, fields=[], instead=OPERATOR),
        *each("FINALIZE NODE_ADD NODE_CHANGE REASSIGN MOVES_LIMIT ELECT", *ADMIN, instead=OPERATOR),
        *each("SURVEY GRANT_CHANGE KEY_ISSUE KEY_REVOKE FOUND", *ADMIN),
        *each("GRANT_LIST KEY_LIST STANDING", need("describe", "cluster")),
        case(Api.RULES_CHECK, READ),
        case(Api.REBALANCE, *ADMIN, fields=[False, True], instead=OPERATOR),
        case(Api.RECOVER, *ADMIN, fields=[[]]),
        *each("MOVES USER_LIST RULES_LIST", need("describe", "cluster")),
        *each("BACKUP_NOTE", *AS_CLUSTER),
        *each("BACKUP_HOLD BACKUP_CUT BACKUP_STATE BACKUP_FRAMES BACKUP_PIN", *AS_CLUSTER),
        *each("USER_SET USER_REMOVE TOKEN_ADD TOKEN_REMOVE TOKEN_LIST RULES_CHANGE", *ADMIN),
        *each("NOTE_SET NOTE_READ", *ADMIN),
        case(Api.RULES_MODE, *ADMIN, fields=["enforce"]),
        case(Api.QUOTA_CHANGE, need("alter_configs", "cluster"), fields=[[]]),
        *each("QUOTA_LIST QUOTA_USAGE", need("describe_configs", "cluster")),
        case(Api.QUOTA_BOOK, is_for_users=False),
        case(Api.AUDIT_RECORD, is_for_users=False),
    ]


async def is_served(cluster, request):
    """Whether a request is allowed by the controller's shard, with all of its items."""
    api, fields, parts = request
    deadline = cluster.deadline(30)
    link = cluster.link(await cluster.controller_endpoint(deadline))
    await link.ready(deadline)
    try:
        reply = await link.request(api, fields, parts, deadline=deadline)
    except Forbidden:
        return False
    except PeerViolation, TopicExists:
        raise
    except AegisError:
        return True
    if api is Api.METADATA:
        return not reply.fields[8]
    results = reply.fields[0] if reply.fields and isinstance(reply.fields[0], list) else []
    return not any(isinstance(row, list) and row[:1] == [Code.FORBIDDEN] for row in results)
