"""Every changing operation against every preset: natively, over HTTP and through Kafka's protocol.

Each request and route must be in `TABLE`, or be listed as one that changes nothing.
"""

from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from aegis_cluster.broker.acl.permissions import REQUEST_PERMISSIONS
from aegis_cluster.client.admin.acls import change_rules
from aegis_cluster.errors import TopicExists
from aegis_cluster.http.ui.routes import dashboard_routes
from aegis_cluster.kafka.admin.config_values import AFTER_MS, BEFORE_MS, CONFIGS
from aegis_cluster.kafka.security.permissions import REQUIRED_PERMISSIONS
from aegis_cluster.security.acl.model import Effect, Rule, name_and_pattern, principal_of
from aegis_cluster.security.acl.sets import PRESETS
from aegis_cluster.testing import simulated
from chaos.kafka.answers import plain
from chaos.kafka.pair import Broker
from chaos.kafka.rights import samples
from chaos.kafka.rights.login import logged_in
from chaos.kafka.rights.table import ADMIN, CODES
from tests.http import route_table
from tests.http.users import visit
from tests.kafka.guarded import GuardedBroker
from tests.security.acl import native
from tests.security.acl.cluster import keyed
from tests.security.acl.test_native_table import Stays


class Row(NamedTuple):
    """allowed: the presets besides `admin`. native, kafka: names of requests. http: routes."""

    operation: str
    allowed: str
    native: str = ""
    kafka: str = ""
    http: tuple[str, ...] = ()


QUEUE = "/ui/api/queues/{topic}/{queue}"
TASKS = "/ui/api/tasks/{topic}"
SUBJECT = "/subjects/{subject}"
# "worker" is --consumer, and "owner" is --consumer with --producer. Each preset is for the topic,
# group, queue and transactional ID of the request, and --processor reads that topic.
# fmt: off
TABLE = [
    Row("publish or enqueue", "producer scheduler owner",
        "PRODUCE RESTORE_BATCHES FEED_FENCE FEED_APPEND EVENT_RESERVE TASK_USE TASK_ENQUEUE"
        " TASK_VALUES LOG_SEAL LOG_ERASE FIX_PARTITIONER", "Produce",
        ("POST /topics/{topic}/messages", "POST /ui/api/topics/{topic}/messages",
         "POST /topics/{topic}/streams/{stream}")),
    Row("cancel a delayed message", "producer scheduler owner", "LATER_CANCEL", "",
        ("POST /ui/api/later/{topic}/cancel",)),
    Row("use a transaction", "producer owner",
        "EVENT_APPEND TRANSACTION_INIT TRANSACTION_JOIN TRANSACTION_END TRANSACTION_ABORT"
        " TRANSACTION_RELEASE", "InitProducerId AddPartitionsToTxn EndTxn"),
    Row("commit in a transaction", "owner", "", "AddOffsetsToTxn TxnOffsetCommit"),
    Row("get a producer ID", "producer scheduler owner processor connector registry",
        "INIT_PRODUCER"),
    Row("create a topic", "producer owner", "CREATE_TOPIC", "CreateTopics",
        ("POST /ui/api/topics",)),
    Row("alter a topic", "operator", "ALTER_TOPIC REPORT_FORGET", "CreatePartitions",
        ("PATCH /ui/api/topics/{topic}",)),
    Row("import records at their offsets", "", "IMPORT_BATCHES"),
    Row("alter settings", "operator", "QUOTA_CHANGE",
        "AlterConfigs IncrementalAlterConfigs AlterClientQuotas",
        ("PUT /config", "DELETE /config", "PUT /mode", "DELETE /mode")),
    Row("delete a topic or records", "", "DELETE_TOPIC CHANGE_TOPICS DELETE_RECORDS",
        "DeleteTopics DeleteRecords", ("DELETE /ui/api/topics/{topic}",)),
    Row("consume in a group, or move its offsets", "worker owner",
        "GROUP_BEAT GROUP_LEAVE GROUP_COMMIT",
        "JoinGroup SyncGroup Heartbeat LeaveGroup ConsumerGroupHeartbeat OffsetCommit"
        " ShareGroupHeartbeat ShareFetch ShareAcknowledge AlterShareGroupOffsets",
        ("POST /ui/api/groups/{group}/reset",)),
    Row("configure or delete a group", "", "GROUP_CONFIGURE GROUP_DELETE",
        "OffsetDelete DeleteGroups DeleteShareGroupOffsets"),
    Row("hold a lease, which is a group", "lease processor", "LEASE"),
    Row("consume from a queue", "worker owner",
        "SUBSCRIPTION_OPEN SUBSCRIPTION_POLL SUBSCRIPTION_REPORT SUBSCRIPTION_LEAVE"
        " SUBSCRIPTION_SETTLE SUBSCRIPTION_DEAD_LETTERS TASK_BIND TASK_PROGRESS"
        " TASK_OPEN TASK_RECORD"),
    Row("pause a queue", "worker owner operator", "SUBSCRIPTION_OPEN:pause", "",
        (f"POST {QUEUE}/pause", f"POST {QUEUE}/resume")),
    Row("drop or repeat one task", "owner", "TASK_END TASK_CANCEL TASK_RESOLVE", "",
        tuple(f"POST {TASKS}/{verb}" for verb in ("cancel", "cancel-key", "retry", "dismiss"))),
    Row("signal a workflow", "owner", "TASK_SIGNAL", "", (f"POST {TASKS}/signal",)),
    Row("drop or repeat many tasks", "owner",
        "SUBSCRIPTION_PURGE SUBSCRIPTION_REPLAY SUBSCRIPTION_REPLAY_LETTERS SUBSCRIPTION_DISMISS"
        " SUBSCRIPTION_DISMISS_LETTERS SUBSCRIPTION_RESET", "",
        tuple(f"POST {QUEUE}/{verb}" for verb in ("purge", "replay", "dismiss"))),
    Row("restore a workflow", "", "TASK_RESTORE"),
    Row("delete a queue", "", "SUBSCRIPTION_DELETE"),
    Row("register a schema", "producer owner", "", "", (f"POST {SUBJECT}/versions",)),
    Row("configure or delete a subject", "", "", "",
        (f"DELETE {SUBJECT}", f"DELETE {SUBJECT}/versions/{{version}}",
         *(f"{verb} /{what}/{{subject}}"
           for verb in ("PUT", "DELETE") for what in ("config", "mode")))),
    Row("change nodes and replicas", "operator",
        "STEP_DOWN FINALIZE NODE_ADD NODE_CHANGE REASSIGN MOVES_LIMIT ELECT REBALANCE",
        "AlterPartitionReassignments ElectLeaders"),
    Row("hold logs for a backup", "backup",
        "BACKUP_NOTE BACKUP_HOLD BACKUP_CUT BACKUP_PIN MEMBERS_KEEP HOSTED_COMMIT"),
    Row("change users, keys and ACLs, or recover", "",
        "USER_SET USER_REMOVE TOKEN_ADD TOKEN_REMOVE RULES_CHANGE RULES_MODE GRANT_CHANGE KEY_ISSUE"
        " KEY_REVOKE NOTE_SET FOUND RECOVER", "CreateAcls DeleteAcls AlterUserScramCredentials"),
]
NATIVE_WITHOUT_CHANGE = """
    METADATA STATUS CLUSTER_VIEW NODE_STATE FETCH LIST_OFFSETS DESCRIBE_PRODUCERS FEED_READ
    EVENT_READ EVENT_READ_MANY EVENT_READ_PREFIX EVENT_LIST EVENT_STAMPS LATER_LIST LATER_COUNT
    GROUP_LIST GROUP_DESCRIBE GROUP_DESCRIBE_MANY GROUP_OFFSETS GROUP_CONFIGS MEMBERS_READ
    REPORT_LIST SUBSCRIPTION_LIST SUBSCRIPTION_DESCRIBE SUBSCRIPTION_PARKED TASK_DESCRIBE TASK_WATCH
    TASK_LIST TASK_OUTCOMES TASK_REMOVED TRANSACTION_LIST TRANSACTION_DESCRIBE SURVEY GRANT_LIST
    KEY_LIST STANDING RULES_CHECK RULES_LIST MOVES USER_LIST TOKEN_LIST BACKUP_STATE BACKUP_FRAMES
    QUOTA_LIST QUOTA_USAGE TASK_HISTORY NOTE_READ"""
NATIVE_BOOKKEEPING = "INTERNAL_TOPIC REPORT_SEND QUOTA_BOOK AUDIT_RECORD"
"""The first creates an empty internal topic, the second is a process's own status, and no user may
send the others."""
KAFKA_WITHOUT_CHANGE = """
    ApiVersions SaslHandshake SaslAuthenticate DescribeCluster Metadata FindCoordinator Fetch
    ListOffsets OffsetForLeaderEpoch DescribeConfigs DescribeLogDirs ListPartitionReassignments
    OffsetFetch ListGroups DescribeGroups ConsumerGroupDescribe ShareGroupDescribe
    DescribeShareGroupOffsets DescribeProducers DescribeTransactions ListTransactions DescribeAcls
    DescribeClientQuotas DescribeUserScramCredentials"""
HTTP_WITHOUT_CHANGE = {
    "POST /sql", f"POST {SUBJECT}", f"POST /compatibility{SUBJECT}/versions",
    f"POST /compatibility{SUBJECT}/versions/{{version}}",
}
# fmt: on


def rules_by_user(topics, groups, queues, ids):
    names = {"topic": topics, "group": groups, "queue": queues, "transactional_id": ids}
    needs = {}
    for user, preset in PRESETS.items():
        value = ["job"] if preset.metavar else []
        needs[user] = preset.needs(*value, *(names.get(kind, []) for kind in preset.resources))
    needs["worker"] = needs.pop("consumer")
    needs["owner"] = needs["worker"] + needs["producer"]
    needs["root"] = needs.pop("admin")
    return {
        user: [
            Rule(principal_of(user), Effect.ALLOW, operation, kind, *name_and_pattern(name))
            for operation, kind, name in sorted({*permissions})
        ]
        for user, permissions in needs.items()
    }


def flat(rules):
    return [rule for of_user in rules.values() for rule in of_user]


def expected(column, **exceptions):
    def names(row):
        cell = getattr(row, column)
        return cell.split() if isinstance(cell, str) else cell

    allowed = {name: row.allowed for row in TABLE for name in names(row)} | exceptions
    return {name: {"root", *users.split()} for name, users in allowed.items()}


def kafka_name(request):
    return request.__name__.removesuffix("Request")


def test_the_table_has_every_operation():
    others = {*NATIVE_WITHOUT_CHANGE.split(), *NATIVE_BOOKKEEPING.split()}
    listed = {name.partition(":")[0] for name in expected("native")}
    assert {request.api.name for request in REQUEST_PERMISSIONS} - others == listed
    requests = set(map(kafka_name, REQUIRED_PERMISSIONS))
    assert requests - {*KAFKA_WITHOUT_CHANGE.split()} == {*expected("kafka")}
    lines = {f"{method} {path}" for method, path, _ in route_table.ROWS}
    lines |= {row.line for row in dashboard_routes(None)}
    changing = {line for line in lines if not line.startswith("GET")}
    assert changing - HTTP_WITHOUT_CHANGE == {*expected("http")}


@pytest.mark.simulation
def test_native_requests():
    async def prepare(engine):
        log = await native.prepare(engine)
        await engine.enqueue("t", 1)
        async with engine.persistent_subscription("t", "s") as queue:
            await (await anext(queue)).ack()
        return log

    rules = rules_by_user(["t", "new", "none"], ["g", "k"], ["s"], ["x"])
    wanted = expected("native")
    with keyed(nodes=1) as cluster:
        cases = {case.name: case.request for case in native.cases(cluster.run("admin", prepare))}
        cases["SUBSCRIPTION_OPEN:pause"] = cases["SUBSCRIPTION_OPEN to pause it"]
        # A program named "operator" would have the cluster's own key.
        cluster.enforce([rule._replace(principal=f"{rule.principal}-1") for rule in flat(rules)])
        users = {user: Stays(cluster.world, f"{user}-1") for user in rules}

        async def is_served(client, request):
            try:
                return await native.is_served(client, request)
            except TopicExists:
                return True

        served = {
            name: {u for u, at in users.items() if at.run(is_served(at.cluster, cases[name]))}
            for name in wanted
        }
    assert served == wanted


@pytest.mark.simulation
def test_kafkas_requests(monkeypatch):
    monkeypatch.setitem(CONFIGS, AFTER_MS, CONFIGS[BEFORE_MS])  # the samples have today's time
    own = [f"{samples.PREFIX}*"]
    rules = rules_by_user(own, own, own, own)
    # Kafka has no permission for moving replicas but `alter`, which also changes ACLs.
    wanted = expected("kafka", AlterPartitionReassignments="", ElectLeaders="")
    with simulated(nodes=1) as world, ExitStack() as stack:
        guarded = GuardedBroker(world)

        def connect(user):
            broker = Broker(guarded.bootstrap_servers, lambda at: logged_in(guarded.wire(at), user))
            return stack.enter_context(closing(broker))

        for user in rules:
            guarded.user(user)
        guarded.change(flat(rules))
        stage, users = samples.Stage(connect(ADMIN)), {user: connect(user) for user in rules}

        def is_served(broker, sample):
            answer = str(plain(broker.ask(sample.make(stage)), "topic_config_error_code"))
            return not any(code.name in answer for code in CODES.values())

        first = {kafka_name(sample.request): sample for sample in reversed(samples.SAMPLES)}
        served = {
            name: {user for user, broker in users.items() if is_served(broker, first[name])}
            for name in wanted
        }
    assert served == wanted


@pytest.mark.simulation
def test_http_routes():
    rules = rules_by_user(["t*"], ["g"], ["q"], [])
    wanted = expected("http")
    move = {"topic": "t", "partition": 0, "log": 1, "offset": 0, "target": 0}
    bodies = route_table.BODIES | {
        "/versions": route_table.SCHEMA,
        "/cancel-key": {"key": "k"},
        "/signal": {"id": "t:none", "name": "go"},
        "/tasks/": {"id": "t:none"},
        "/later/": {"id": "t:0:0"},
        "/replay": {"all": True},
        "/dismiss": {"all": True},
        "/reset": {"moves": [move]},
        "PATCH": {"retention": "9d"},
    }

    async def test(site):
        engine = site.engine
        await site.enforce()
        users = {user: await site.user(user) for user in rules}
        await change_rules(site.cluster, flat(rules), [], site.deadline)
        await engine.create_topic("t", partitions=1)
        await engine.enqueue("t", 1)
        async with engine.persistent_subscription("t", "q") as queue:
            await (await anext(queue)).ack()
        served = {}
        for route in sorted(wanted, key=lambda route: route.startswith("DELETE")):
            line = route.format(topic="t", queue="q", group="g", subject="t", stream="a", version=1)
            body = next((body for part, body in bodies.items() if part in route), {})
            served[route] = set()
            for user, visitor in users.items():
                given = {"name": f"t-{user}"} if route == "POST /ui/api/topics" else body
                if (await visitor(line, given)).status != 403:
                    served[route].add(user)
        assert served == wanted

    visit(test, serves_ui=True)
