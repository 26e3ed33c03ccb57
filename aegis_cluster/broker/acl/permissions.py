"""The permissions that each request of a client needs. A request without an entry here is refused
to all users.

The rule it protects: a partition is authorized by the topic of its log id, never by a name that the
request claims."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.names import is_pattern
from aegis_cluster.broker.acl import reply_filters
from aegis_cluster.broker.groups.readers import without_reader
from aegis_cluster.ids import TRANSACTIONAL_TOPICS
from aegis_cluster.security.acl.model import ANY, CLUSTER_NAME, Kind, Operation, Permission
from aegis_cluster.wire.messages import (
    acls,
    audit,
    backups,
    bootstrap,
    delayed,
    erasure,
    events,
    feeds,
    groups,
    hosted,
    joining,
    moves,
    notes,
    quotas,
    records,
    recovery,
    reports,
    subscription_admin,
    subscriptions,
    tasks,
    tokens,
    transactions,
    users,
    workflows,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.base import Request

    Names = Callable[[Any], Iterable[object]]

READ = Operation.READ
WRITE = Operation.WRITE
DESCRIBE = Operation.DESCRIBE
ALTER = Operation.ALTER
DELETE = Operation.DELETE


class ResourcePermission(NamedTuple):
    """An operation on the resources that `names` finds in a request. A number is a log id, and
    stands for its topic; None and `UNSET` stand for nothing.

    alternatives: each of these will do, too.
    for_any: some resource of the kind is enough.
    or_on_queue: this operation on the request's queue will do, too.
    """

    operation: Operation
    kind: Kind
    names: Names
    alternatives: tuple[Permission, ...] = ()
    for_any: bool = False
    or_on_queue: Operation | None = None


class RequestPermissions(NamedTuple):
    """The needs of one type of request.

    items: the field with a list whose items are refused one by one; each: what an item needs.
    reply_filter: removes what the caller may not see.
    is_audited: its success is recorded in the audit log.
    waits: it is checked again if the rules change before its reply.
    is_for_repair: an operator needs the request to repair a cluster. A shard serves it by the ACLs
        that the shard has, even before catching up with the cluster.
    for_gateways: no user may send it, in any mode.
    producer: returns the producer whose transaction the request enters, if any; its transactional
        id needs `write`.
    audits: whether this very request is audited.
    is_node_operation: `write` on the cluster is enough, unless an ACL about `alter` on it applies.
    """

    needs: tuple[ResourcePermission, ...] = ()
    items: str = ""
    each: tuple[ResourcePermission, ...] = ()
    reply_filter: reply_filters.ReplyFilter | None = None
    is_audited: bool = False
    waits: bool = False
    is_for_repair: bool = False
    for_gateways: bool = False
    producer: Callable[[Any], object] | None = None
    audits: Callable[[Any], bool] | None = None
    is_node_operation: bool = False


def _cluster(operation: Operation) -> ResourcePermission:
    return ResourcePermission(operation, Kind.CLUSTER, lambda _: [CLUSTER_NAME])


def _on(operation: Operation, kind: Kind, field: str) -> ResourcePermission:
    return ResourcePermission(operation, kind, lambda request: [getattr(request, field)])


def _topic(operation: Operation, field: str) -> ResourcePermission:
    return _on(operation, Kind.TOPIC, field)


def _group(operation: Operation) -> ResourcePermission:
    return _on(operation, Kind.GROUP, "group")


def _id(operation: Operation) -> ResourcePermission:
    return _on(operation, Kind.TRANSACTIONAL_ID, "transactional_id")


def _queue(
    operation: Operation, on_topic: Operation = READ
) -> tuple[ResourcePermission, ResourcePermission]:
    return _on(operation, Kind.QUEUE, "name"), _topic(on_topic, "topic")


def _only_if(
    applies: Callable[[Any], object], *needs: ResourcePermission
) -> tuple[ResourcePermission, ...]:
    def limited(names: Names) -> Names:
        return lambda request: names(request) if applies(request) else ()

    return tuple(need._replace(names=limited(need.names)) for need in needs)


def _needs_consumer(request: subscriptions.OpenSubscription) -> bool:
    """Whether it does more than to look at a queue, pause it or set its limits."""
    others = (
        rule for rule in subscriptions.QueueSettings.__struct_fields__ if rule not in _CONTROLS
    )
    return request.mode != "look" and (bool(request.definition) or any(map(request.sets, others)))


def _named_topics(request: groups.GroupHeartbeat) -> Iterable[str]:
    return (topic for topic in without_reader(request.topics) if not is_pattern(topic))


def _committed_topics(request: groups.CommitOffsets) -> Iterable[str | int]:
    return (name for row in request.positions for name in (row.topic, row.log))


def _logs_of_items(request: Any) -> Iterable[int]:
    return (item.log for item in request.items)


def _logs_with_watermarks(request: events.AskStamps) -> Iterable[int]:
    return (item.log for item in request.items if item.stamp)


def _joined(request: transactions.JoinTransaction) -> Iterable[str]:
    return (row.topic for row in request.partitions if row.topic not in TRANSACTIONAL_TOPICS)


def _resized_topics(request: records.AlterTopic) -> list[str]:
    has_counts = request.partitions is not None or isinstance(request.replicas, int)
    return [request.name] if has_counts or not request.settings else []


def _republisher(request: subscription_admin.ReplayLetters) -> int | None:
    return request.producer if request.republishes else None


def _dead_letter(request: subscriptions.OpenSubscription) -> list[str | None]:
    rules = request.rules if request.sets("dead_letter") else None
    return [rules.dead_letter or None] if rules else []


def _logs_with_deletions(append: events.Append) -> list[int]:
    return [append.log for stream in append.streams if stream.marks and stream.hides_events]


def _consumer(
    on_own: Operation, on_read: Operation, on_written: Operation
) -> tuple[ResourcePermission, ...]:
    """The needs on a reporting consumer's group or queue, and on its topic.

    A report's `subject` identifies the consumer. `WRITERS` are the kinds that write their topic.
    """

    def read(request: Any) -> list[str]:
        kind, topic, _ = request.subject
        return (
            []
            if kind in reports.WRITERS or (kind in reports.GROUP_BASED_KINDS and not topic)
            else [topic]
        )

    def of(kinds: tuple[str, ...], field: str) -> Names:
        return lambda r: [getattr(r.subject, field)] if r.subject.kind in kinds else []

    return (
        ResourcePermission(on_own, Kind.GROUP, of(reports.GROUP_BASED_KINDS, "name")),
        ResourcePermission(on_own, Kind.QUEUE, of(("queue",), "name")),
        ResourcePermission(on_read, Kind.TOPIC, read),
        ResourcePermission(on_written, Kind.TOPIC, of(reports.WRITERS, "topic")),
    )


OPERATING: Final = (_cluster(WRITE),)
_ADMINISTER: Final = (_cluster(ALTER),)
_ADMIN_CHANGE: Final = RequestPermissions(_ADMINISTER, is_audited=True)
_NODE_CHANGE: Final = _ADMIN_CHANGE._replace(is_node_operation=True)
_AS_CLUSTER: Final = RequestPermissions((_cluster(Operation.CLUSTER_ACTION),))
"""The permission for what only gateways and backups ask."""
_SEE_QUOTAS: Final = RequestPermissions((_cluster(Operation.DESCRIBE_CONFIGS),))
_CONSUME: Final = RequestPermissions(_queue(READ))
_CONTROLS: Final = ("paused", "limit", "limit_per_key", "rate_limit", "rate_limit_per_key")
_REPAIR: Final = (_topic(WRITE, "topic")._replace(or_on_queue=ALTER), *_queue(READ))
"""The needs for dropping or repeating messages. In a queue with tasks, the handler insists on
`write`, as for a single task."""

REQUEST_PERMISSIONS: Final[dict[type[Request[Any]], RequestPermissions]] = {
    # ---- topics
    records.AskMetadata: RequestPermissions(
        is_for_repair=True
    ),  # its handler leaves out what is hidden
    records.EnsureInternalTopic: RequestPermissions(),
    records.CreateTopic: RequestPermissions(
        (
            _topic(Operation.CREATE, "name")._replace(
                alternatives=(Permission(Operation.CREATE, Kind.CLUSTER),)
            ),
        ),
        is_audited=True,
    ),
    records.AlterTopic: RequestPermissions(
        (
            ResourcePermission(ALTER, Kind.TOPIC, _resized_topics),
            ResourcePermission(
                Operation.ALTER_CONFIGS, Kind.TOPIC, lambda r: [r.name] if r.settings else []
            ),
        ),
        is_audited=True,
    ),
    records.FixPartitioner: RequestPermissions((_topic(WRITE, "name"),)),
    records.DeleteTopic: RequestPermissions((_topic(DELETE, "name"),), is_audited=True),
    records.ChangeTopics: RequestPermissions(),  # each change is authorized as a request of its own
    # ---- records
    records.InitProducer: RequestPermissions(
        (
            ResourcePermission(
                WRITE,
                Kind.TOPIC,
                lambda _: [ANY],
                (Permission(Operation.IDEMPOTENT_WRITE, Kind.CLUSTER),),
                for_any=True,
            ),
        )
    ),
    records.Produce: RequestPermissions((_id(WRITE),), "batches", (_topic(WRITE, "log_id"),)),
    # It asks `Authorization.check_read` at each look at a partition.
    records.Fetch: RequestPermissions(),
    records.ListOffsets: RequestPermissions(
        (), "logs", (ResourcePermission(DESCRIBE, Kind.TOPIC, lambda log: [log]),)
    ),
    records.DeleteRecords: RequestPermissions((_topic(DELETE, "log"),), is_audited=True),
    records.RestoreBatches: RequestPermissions((_topic(WRITE, "log"),)),
    records.ImportBatches: RequestPermissions((_topic(WRITE, "log"), _topic(ALTER, "log"))),
    records.DescribeProducers: RequestPermissions((_topic(READ, "log"),)),
    feeds.ReadFeed: RequestPermissions((_topic(READ, "log"),)),
    feeds.FenceFeed: RequestPermissions((_topic(WRITE, "log"),)),
    feeds.AppendToFeed: RequestPermissions((_topic(WRITE, "log"),)),
    erasure.SealLog: RequestPermissions((_topic(WRITE, "log"),)),
    erasure.EraseLog: RequestPermissions(
        (_topic(WRITE, "log"),), reply_filter=reply_filters.awaited
    ),
    events.AppendEvents: RequestPermissions(
        (),
        "appends",
        (
            _topic(WRITE, "log"),
            _id(WRITE),
            ResourcePermission(DELETE, Kind.TOPIC, _logs_with_deletions),
        ),
        audits=lambda r: any(map(_logs_with_deletions, r.appends)),
    ),
    events.ReadStream: RequestPermissions((_topic(READ, "log"),)),
    events.ReadStreams: RequestPermissions((ResourcePermission(READ, Kind.TOPIC, _logs_of_items),)),
    events.ReadPrefix: RequestPermissions((_topic(READ, "log"),)),
    events.ListStreams: RequestPermissions((_topic(READ, "log"),)),
    events.AskStamps: RequestPermissions(
        (
            ResourcePermission(READ, Kind.TOPIC, _logs_with_watermarks),
            ResourcePermission(DESCRIBE, Kind.TOPIC, _logs_of_items),
        )
    ),
    events.ReserveStamps: RequestPermissions(
        (ResourcePermission(WRITE, Kind.TOPIC, _logs_of_items),)
    ),
    # Its handler asks for `delete` if the message is another user's.
    delayed.CancelDelayed: RequestPermissions((_topic(WRITE, "topic"),), is_audited=True),
    delayed.ListDelayed: RequestPermissions((_topic(READ, "topic"),)),
    delayed.CountDelayed: RequestPermissions(reply_filter=reply_filters.waiting),
    # ---- groups and leases
    groups.GroupHeartbeat: RequestPermissions(
        (_group(READ), ResourcePermission(READ, Kind.TOPIC, _named_topics)), waits=True
    ),
    groups.LeaveGroup: RequestPermissions((_group(READ),)),
    groups.CommitOffsets: RequestPermissions(
        (_group(READ), ResourcePermission(READ, Kind.TOPIC, _committed_topics)),
        producer=lambda r: r.producer_id,
        audits=lambda r: not r.member,
    ),
    groups.AskOffsets: RequestPermissions(
        (
            _group(DESCRIBE),
            ResourcePermission(
                DESCRIBE, Kind.TOPIC, lambda r: [row.topic for row in r.partitions or ()]
            ),
        ),
        reply_filter=reply_filters.positions,
    ),
    groups.DescribeGroup: RequestPermissions((_group(DESCRIBE),), reply_filter=reply_filters.group),
    groups.DescribeGroups: RequestPermissions(reply_filter=reply_filters.described_groups),
    groups.DeleteGroup: RequestPermissions((_group(DELETE),), is_audited=True),
    groups.ListGroups: RequestPermissions(reply_filter=reply_filters.groups),
    hosted.AskConfigs: RequestPermissions((_group(Operation.DESCRIBE_CONFIGS),)),
    hosted.ChangeConfigs: RequestPermissions((_group(Operation.ALTER_CONFIGS),), is_audited=True),
    hosted.AskMembers: _AS_CLUSTER,
    hosted.StoreMembers: _AS_CLUSTER,
    hosted.CommitHosted: _AS_CLUSTER,
    reports.SendReport: RequestPermissions(_consumer(READ, READ, WRITE)),
    reports.ForgetReports: RequestPermissions(_consumer(DELETE, ALTER, ALTER), is_audited=True),
    reports.ListReports: RequestPermissions(reply_filter=reply_filters.reports),
    records.LeaseAction: RequestPermissions((_on(READ, Kind.GROUP, "name"),)),
    # ---- queues
    subscriptions.OpenSubscription: RequestPermissions(
        (
            *_only_if(_needs_consumer, *_queue(READ)),
            *_only_if(lambda r: r.mode == "update", _on(ALTER, Kind.QUEUE, "name")),
            *_only_if(lambda r: not _needs_consumer(r), *_queue(DESCRIBE, DESCRIBE)),
            ResourcePermission(WRITE, Kind.TOPIC, _dead_letter),
        ),
        audits=lambda r: r.mode == "update",
        reply_filter=reply_filters.dead_letters,
    ),
    subscriptions.PollSubscription: RequestPermissions(
        _queue(READ), reply_filter=reply_filters.dead_letter, waits=True
    ),
    subscriptions.ReportMessages: _CONSUME,
    subscriptions.SettleMessages: _CONSUME,
    subscriptions.SettleDeadLetters: RequestPermissions(
        _queue(READ), producer=lambda r: r.producer
    ),
    subscriptions.LeaveSubscription: _CONSUME,
    subscription_admin.ListParked: RequestPermissions(_queue(DESCRIBE)),
    subscription_admin.ReplayParked: RequestPermissions(_REPAIR, is_audited=True),
    subscription_admin.ReplayLetters: RequestPermissions(
        (
            *_only_if(lambda r: r.number, *_REPAIR),
            *_only_if(lambda r: not r.number, *_queue(DESCRIBE)),
            _topic(READ, "log"),
        ),
        is_audited=True,
        producer=_republisher,
    ),
    subscription_admin.DismissParked: RequestPermissions(_REPAIR, is_audited=True),
    subscription_admin.DismissLetters: RequestPermissions(
        (*_only_if(lambda r: not r.is_release, _REPAIR[0]), *_queue(READ), _topic(READ, "log")),
        is_audited=True,
    ),
    subscription_admin.PurgeSubscription: RequestPermissions(_REPAIR, is_audited=True),
    subscription_admin.ResetSubscription: RequestPermissions(_REPAIR, is_audited=True),
    subscription_admin.DescribeSubscription: RequestPermissions(
        (
            ResourcePermission(
                DESCRIBE, Kind.QUEUE, lambda r: [] if r.of_group is True else [r.name]
            ),
            ResourcePermission(
                DESCRIBE, Kind.GROUP, lambda r: [r.name] if r.of_group is True else []
            ),
            _topic(DESCRIBE, "topic"),
        ),
        reply_filter=reply_filters.dead_letters,
    ),
    subscription_admin.DeleteSubscription: RequestPermissions(
        _queue(DELETE, DESCRIBE), is_audited=True
    ),
    subscription_admin.ListSubscriptions: RequestPermissions(reply_filter=reply_filters.queues),
    # ---- tasks; their handlers refuse a log that is not the first of the topic
    tasks.UseTasks: RequestPermissions((_topic(WRITE, "topic"),)),
    tasks.EnqueueTasks: RequestPermissions((_topic(WRITE, "topic"),)),
    tasks.ChangeValues: RequestPermissions((_topic(WRITE, "topic"),)),
    tasks.BindTasks: RequestPermissions((_on(READ, Kind.QUEUE, "queue"), _topic(READ, "topic"))),
    tasks.AskTasks: RequestPermissions((_topic(READ, "topic"),)),
    tasks.WatchTasks: RequestPermissions((_topic(READ, "topic"),), waits=True),
    tasks.EndTask: RequestPermissions(
        (_topic(WRITE, "topic"), _topic(READ, "topic")), audits=lambda r: r.state == "cancelled"
    ),
    tasks.CancelTasks: RequestPermissions(
        (_topic(WRITE, "topic"), _topic(READ, "topic")), is_audited=True
    ),
    tasks.ResolveTask: RequestPermissions(
        (_topic(WRITE, "topic"), _topic(READ, "topic")), is_audited=True
    ),
    tasks.ListTasks: RequestPermissions((_topic(READ, "topic"),)),
    tasks.ListOutcomes: RequestPermissions((_topic(READ, "topic"),)),
    tasks.ListRemoved: RequestPermissions((_topic(READ, "topic"),)),
    tasks.ReportProgress: _CONSUME,
    workflows.OpenWorkflows: _CONSUME,
    workflows.RecordSteps: _CONSUME,  # its handler checks the topics that a step writes
    workflows.SignalTask: RequestPermissions(
        (_topic(WRITE, "topic"), _topic(READ, "topic")), is_audited=True
    ),
    workflows.RestoreWorkflow: RequestPermissions((_topic(WRITE, "topic"), _topic(ALTER, "topic"))),
    workflows.AskHistory: RequestPermissions((_topic(READ, "topic"),)),
    # ---- transactions
    transactions.BeginProducer: RequestPermissions((_id(WRITE),)),
    transactions.JoinTransaction: RequestPermissions(
        (_id(WRITE), ResourcePermission(WRITE, Kind.TOPIC, _joined))
    ),
    transactions.EndTransaction: RequestPermissions((_id(WRITE),)),
    transactions.ReleaseProducer: RequestPermissions((_id(WRITE),)),
    transactions.AbortTransaction: RequestPermissions((_id(WRITE),), is_audited=True),
    transactions.DescribeTransaction: RequestPermissions(
        (_id(DESCRIBE),), reply_filter=reply_filters.transaction
    ),
    # Its handler makes pages of what is not hidden.
    transactions.ListTransactions: RequestPermissions(),
    # ---- the cluster
    records.AskStatus: RequestPermissions(reply_filter=reply_filters.status, is_for_repair=True),
    records.AskNodeState: RequestPermissions(is_for_repair=True),
    records.AskView: RequestPermissions(reply_filter=reply_filters.view, is_for_repair=True),
    records.StepDown: _NODE_CHANGE._replace(is_for_repair=True),
    records.Finalize: _NODE_CHANGE,
    joining.AddNode: _NODE_CHANGE,
    bootstrap.AskBootstrapStatus: RequestPermissions((_cluster(DESCRIBE),), is_for_repair=True),
    bootstrap.BootstrapCluster: RequestPermissions(_ADMINISTER, is_for_repair=True),
    moves.AskMoves: RequestPermissions((_cluster(DESCRIBE),), reply_filter=reply_filters.moves),
    moves.ChangeNode: _NODE_CHANGE,
    moves.Rebalance: _NODE_CHANGE,
    moves.Reassign: _NODE_CHANGE,
    moves.LimitMoves: _NODE_CHANGE,
    moves.ElectPreferred: _NODE_CHANGE,
    recovery.AskInventory: RequestPermissions(
        _ADMINISTER, reply_filter=reply_filters.inventory, is_for_repair=True
    ),
    recovery.RecoverLogs: _ADMIN_CHANGE._replace(is_for_repair=True),
    backups.PinLogs: _AS_CLUSTER,
    backups.HoldLogs: _AS_CLUSTER,
    backups.CutLogs: _AS_CLUSTER._replace(is_audited=True),
    backups.ReadState: _AS_CLUSTER,
    backups.NoteBackup: _AS_CLUSTER,
    backups.ReadFrames: _AS_CLUSTER,
    # ---- users and rules
    users.SetUser: _ADMIN_CHANGE,
    users.RemoveUser: _ADMIN_CHANGE,
    users.AskUsers: RequestPermissions((_cluster(DESCRIBE),), reply_filter=reply_filters.users),
    users.AskKeys: RequestPermissions((_cluster(DESCRIBE),)),
    users.IssueKey: _ADMIN_CHANGE,
    users.RevokeKeys: _ADMIN_CHANGE,
    tokens.AddToken: _ADMIN_CHANGE,
    tokens.RemoveToken: _ADMIN_CHANGE,
    tokens.AskTokens: RequestPermissions(_ADMINISTER),
    notes.SetNote: RequestPermissions(_ADMINISTER),
    notes.AskNote: RequestPermissions(_ADMINISTER),
    acls.ChangeRules: _ADMIN_CHANGE,
    acls.SetMode: _ADMIN_CHANGE,
    acls.AskAcls: RequestPermissions((_cluster(DESCRIBE),)),
    acls.CheckAcls: RequestPermissions(),
    acls.ChangeGrants: RequestPermissions(_ADMINISTER),
    acls.AskGrants: RequestPermissions((_cluster(DESCRIBE),)),
    quotas.ChangeQuotas: RequestPermissions((_cluster(Operation.ALTER_CONFIGS),), is_audited=True),
    quotas.AskQuotas: _SEE_QUOTAS,
    quotas.AskUsages: _SEE_QUOTAS,
    quotas.ReserveQuota: RequestPermissions(for_gateways=True),
    audit.RecordAudit: RequestPermissions(for_gateways=True),
}
