"""The intentional differences from Apache Kafka, from which docs/reference/kafka.md is made."""

from __future__ import annotations

import re
from typing import Final, NamedTuple


class Difference(NamedTuple):
    """One row.

    seen_as: a pattern for the lines in which sessions report it, as narrow as possible; "": no
    session gets there. parts: the brokers have different states afterwards, so the session ends.
    """

    about: str
    here: str
    kafka: str
    seen_as: str = ""
    parts: bool = False


def _code(step: str, ours: str, kafkas: str) -> str:
    """A pattern for a step whose error codes differ."""
    return rf"({step}): \S* is ({ours}) here, ({kafkas}) in Kafka"


def _any(*patterns: str) -> str:
    return "|".join(f"(?:{pattern})" for pattern in patterns)


_STORED = r"/(base_offset|has_append_time) is \w+ here, absent in Kafka"
_CONFIGURE = r"(set|append|subtract|replace all by|create \S+ with \S+ partitions and) (\{')?"

NOT_OFFERED: Final = (
    "Request, controller mutation and connection quotas: only `producer_byte_rate` and"
    " `consumer_byte_rate` can be set.",
    "Kafka Streams' `group.protocol=streams`, configs of groups other than share groups, and"
    " follower fetching.",
    "Unclean leader election, moves between log directories, and dynamic broker configs, apart"
    " from the reassignment throttle.",
    "Transactions with two-phase commits (KIP-939), and the feature `metadata.version`.",
    "Delegation tokens, telemetry, and records in the formats before Kafka 0.11.",
    "DescribeTopicPartitions, and therefore kafka-python's `describe_topic_partitions`. Use"
    " `describe_topics`.",
    "ListConfigResources. As a result, kafka-python infers the broker version 3.8.",
    "Plugins for [tiered storage](../operations/tiered-storage.md#kafka-clients), which is built"
    " in, and `kafka-get-offsets --time earliest-pending-upload`.",
    "`kafka-metadata-quorum`, `kafka-transactions abort` (use `aegis txn`) and its"
    " `--transactional-id-pattern`.",
    "Request versions that Kafka 4 has dropped, such as CreateTopics 1 from Faust with aiokafka"
    " 0.12. The client sees only a closed connection; the node's log has the reason.",
)

_RECORDS: Final = (
    Difference(
        "`acks=1`",
        "Waits for a majority of the replicas, like every write, so a failover never loses an"
        " acknowledged record.",
        "Waits only for the leader.",
    ),
    Difference(
        "batches in flight behind a batch that failed with a transient error",
        "They also fail with a retriable code. Without idempotence, the connection is then"
        " closed, unless the partition has moved or the client retries only that batch.",
        "`OUT_OF_ORDER_SEQUENCE_NUMBER`. Without idempotence, they may overtake the failed batch.",
    ),
    Difference(
        "different records with the sequence numbers of a stored batch",
        "`OUT_OF_ORDER_SEQUENCE_NUMBER`, unless retention or compaction has removed that batch.",
        "Acknowledged but not stored.",
    ),
    Difference(
        "an unknown producer with a non-zero sequence number",
        "After a leader change, the batch is rejected once and accepted on retry.",
        "Accepted immediately, even ahead of the producer's first batch.",
    ),
    Difference(
        "records that cannot be decoded",
        "`INVALID_RECORD`.",
        "Often `UNKNOWN_SERVER_ERROR`.",
        _code(r"produce a batch with .*", "INVALID_RECORD", "UNKNOWN_SERVER_ERROR"),
    ),
    Difference(
        "records that some clients cannot read, such as a header whose name is not UTF-8",
        "Rejected.",
        "Stored.",
    ),
    Difference(
        "a produced batch with the `LogAppendTime` flag",
        "Stored without the flag.",
        "Sometimes `INVALID_TIMESTAMP`.",
        _code(r"produce a batch with the bit of append times.*", "NONE", "INVALID_TIMESTAMP"),
        parts=True,
    ),
    Difference(
        "an idempotent producer resends a batch",
        "Batches older than the last five are also recognized. The response has an append time"
        " only with `LogAppendTime`.",
        "Only the last five are recognized. The response has the batch's largest timestamp.",
        _any(
            r"produce a repeat .*: /has_append_time is False here, True in Kafka",
            _code(r"produce a repeat from ([5-9]|\d\d) .*", "NONE", "OUT_OF_ORDER_SEQUENCE_NUMBER"),
            rf"produce a repeat from ([5-9]|\d\d) .*: {_STORED}",
        ),
    ),
    Difference(
        "the last stable offset in a fetch with `read_uncommitted`",
        "The high watermark. ListOffsets and fetches with `read_committed` return the actual"
        " value.",
        "The actual value.",
        r"(fetch .*'committed': False.*|wait for compaction): /stable is \d+ here, \d+ in Kafka",
    ),
    Difference(
        "batches that compaction has emptied",
        "Never sent.",
        "Each producer's last batch is sent.",
        r".*: /answers_of_empty_batches is 0 here, \d+ in Kafka",
    ),
    Difference(
        "the offset for a timestamp",
        "Always points to a record.",
        "Can point to a transaction marker.",
    ),
    Difference(
        "a request with several errors",
        "Returns the code of one of the errors.",
        "May return a different code.",
        _any(
            _code(
                r"produce a batch with .*, codec zstd, version [3-6]",
                "INVALID_RECORD|CORRUPT_MESSAGE|MESSAGE_TOO_LARGE",
                "UNSUPPORTED_COMPRESSION_TYPE",
            ),
            _code(r"produce a batch with .*", "MESSAGE_TOO_LARGE", "INVALID_RECORD"),
            _code(rf"{_CONFIGURE}.*", "UNKNOWN_TOPIC_OR_PARTITION", "INVALID_CONFIG"),
        ),
    ),
)

_TOPICS: Final = (
    Difference(
        "an auto-created topic",
        "Gets 1 partition and up to 3 replicas. Change this with the `aegis kafka up` options"
        " `--no-create-topics` and `--partitions`, or in the [settings](configuration.md).",
        "Gets 1 partition and 1 replica.",
    ),
    Difference(
        "manual replica assignment",
        "Sets only the number of replicas. The cluster places them.",
        "Places the replicas.",
    ),
    Difference(
        "topic names that begin with `__`",
        "Only Kafka clients can create such topics, but all clients can use them. The names of"
        " the cluster's and Kafka's internal topics are reserved.",
        "Ordinary names.",
    ),
    Difference(
        "`__consumer_offsets`",
        "Is listed with the group coordinators as its leaders, but appears empty and is read-only.",
        "Holds the offsets.",
    ),
    Difference(
        "`_schemas`",
        "Belongs to the [registry](http.md). It has one partition, keeps all its records and"
        " cannot be deleted.",
        "An ordinary topic.",
    ),
    Difference(
        "in-sync replicas in metadata",
        "At most about 2 s old in a request for all topics. A request for named topics gets the"
        " result of an earlier request or, after 30 s without one, the replicas whose nodes are"
        " up.",
        "The controller's list.",
    ),
)

_CONFIGS: Final = (
    Difference(
        "`max.message.bytes`",
        "Capped at 8 MB. For the native client, it limits a single message.",
        "Any size.",
    ),
    Difference(
        "`compression.type`",
        "Sets the default for native producers. Batches keep their producer's codec.",
        "The broker recompresses batches.",
    ),
    Difference(
        "`segment.ms`, `segment.bytes`, `max.compaction.lag.ms`, `min.cleanable.dirty.ratio`",
        "A partition is compacted after 8 MB or an hour, even without another write, and these"
        " configs can only make that sooner. A segment spans at least a second or 1 MB, and a"
        " partition with 500 segments gets no more short segments.",
        "After 1 GB or a week, and `segment.ms` waits for the next write.",
    ),
    Difference(
        "`min.insync.replicas` and other configs that tune Kafka's files and replicas",
        "Stored and described, but have no effect. Some values that Kafka rejects are accepted,"
        " including values of `segment.bytes`.",
        "Take effect.",
        _code(rf"{_CONFIGURE}(segment.bytes|compression.gzip.level).*", "NONE", "INVALID_CONFIG"),
        parts=True,
    ),
    Difference(
        "an empty item in a list",
        "Ignored.",
        "Rejected.",
        _code(r"append \S+ ''", "NONE", "INVALID_CONFIG"),
    ),
    Difference(
        "configs that Kafka 4 has dropped, such as `message.format.version`",
        "Stored and described for older clients.",
        "Unknown.",
        r"describe configs: /message\.(downconversion.enable|format.version"
        r"|timestamp.difference.max.ms) is default here, absent in Kafka",
    ),
)

_GROUPS: Final = (
    Difference(
        "committed offsets",
        "Expire with their whole group, and only if the nodes set `group_retention`.",
        "Expire after a week without members.",
    ),
    Difference(
        "a commit of the offset -1",
        "Deletes the offset.",
        "Is stored.",
        r"fetch all offsets.*: \S+ is absent here, \{'partition_index': \d+, "
        r"'committed_offset': -1,.* in Kafka",
    ),
    Difference(
        "a member's request to a group that does not exist",
        "`UNKNOWN_MEMBER_ID`, which makes clients rejoin.",
        "`GROUP_ID_NOT_FOUND` or `ILLEGAL_GENERATION`.",
        _code(
            r"commit .* as a (stranger|former member).*|stranger leaves"
            r"|heartbeat with .*epoch': 1\}",
            "UNKNOWN_MEMBER_ID",
            "GROUP_ID_NOT_FOUND|ILLEGAL_GENERATION",
        ),
    ),
    Difference(
        "a non-member's commit to a new group that stores no offset",
        "Does not create the group.",
        "Creates the group.",
    ),
    Difference(
        "mixed group protocols",
        "A group has classic, KIP-848 or native members, one kind at a time. Its offsets carry"
        " over to the next kind.",
        "Classic and KIP-848 members can mix.",
    ),
    Difference(
        "a topic that is deleted and recreated",
        "With KIP-848, librdkafka restarts according to `auto.offset.reset`. Its old offsets"
        " cannot be committed, and a broker that served it the old topic withholds the new topic"
        " for 3 s.",
        "librdkafka resumes at its old offsets, as it does here with the classic protocol.",
    ),
    Difference(
        "DescribeGroups for a KIP-848 group",
        "Lists the members in the classic form. This crashes `describeGroups` in"
        " @platformatic/kafka 1.35, but not in 2.12.",
        "`Dead` or `GROUP_ID_NOT_FOUND`.",
    ),
    Difference("a classic member's session timeout", "1 s to an hour.", "6 s to 30 minutes."),
    Difference("the initial rebalance delay", "0.5 s (`kafka_first_join`).", "3 s."),
    Difference(
        "the KIP-848 heartbeat interval",
        "1 s, and 0.2 s while a member waits for partitions.",
        "5 s.",
    ),
    Difference(
        "KIP-848 sessions and patterns",
        r"A session lasts 45 s. Patterns do not support `\p{…}` or `\Q…\E`.",
        "The session timeout is configurable, and patterns use RE2.",
    ),
)

_SHARE_GROUPS: Final = (
    Difference(
        "a change of `share.isolation.level`",
        "Applies to all records written after the response. Members may see open transactions up"
        " to 2 s late.",
        "Applies once the broker has learned of the change.",
    ),
    Difference(
        "assignments",
        "Each member gets all partitions of its topics.",
        "Each member gets some partitions.",
    ),
    Difference(
        "a record that reaches its delivery limit",
        "Is fetched alone on its last delivery, and then parked until `aegis queue replay`.",
        "Is dropped.",
    ),
    Difference(
        "retention",
        "Keeps the records that a share group has not finished,"
        " [as for any queue](queues.md#retention).",
        "Deletes them.",
    ),
    Difference(
        "`share.heartbeat.interval.ms`, `share.session.timeout.ms`,"
        " `share.partition.max.record.locks`",
        "Stored and described, but have no effect.",
        "Take effect.",
    ),
    Difference(
        "the leader in a fetch or acknowledgement response",
        "Always -1, so a client requests metadata after a leader change.",
        "The new leader, or else 0.",
        r"Share(Fetch|Acknowledge) \d+ with .*/current_leader/leader_(id|epoch) is -1 here, 0 in"
        r" Kafka",
    ),
)

_TRANSACTIONS: Final = (
    Difference(
        "a commit after an abort, in transaction protocol 2",
        "`PRODUCER_FENCED`, because the transaction may have timed out.",
        "`INVALID_TXN_STATE`.",
        _code(r".*protocol 2: commit as a repeat.*", "PRODUCER_FENCED", "INVALID_TXN_STATE"),
    ),
    Difference(
        "a protocol 2 commit that is retried with protocol 1, as Flink does",
        "Succeeds.",
        "Is fenced.",
    ),
    Difference(
        "a request while the previous transaction is still completing",
        "Waits.",
        "`CONCURRENT_TRANSACTIONS`.",
    ),
    Difference(
        "two open transactions with offsets for one partition",
        "The transaction that commits last wins.",
        "The transaction that sent its offset last wins.",
    ),
)

_RIGHTS: Final = (
    Difference(
        "enabling ACLs",
        "A cluster with keys enforces ACLs. A cluster without keys stores allow rules and rejects"
        " deny rules until `aegis acl enable --without-keys`.",
        "Needs `authorizer.class.name`. Without it, ACL calls return `SECURITY_DISABLED`.",
    ),
    Difference(
        "`super.users`, `allow.everyone.if.no.acl.found`",
        "Use ACLs instead. A change that would lock out the last administrator gets"
        " `POLICY_VIOLATION`.",
        "Settings of each broker.",
    ),
    Difference(
        "topics that a user may not describe",
        "Are also omitted from described groups, log directories, reassignments and elections.",
        "Are named there.",
    ),
    Difference(
        "`__audit`",
        "Is listed to administrators.",
        "Denials are in a log file.",
        r"Metadata of all \d+ with all but describe on the topic: /topics/0 is \{'error_code':"
        r" 'NONE', 'name': '__audit', .* here, absent in Kafka",
    ),
    Difference(
        "a KIP-848 subscription pattern",
        "Matches the topics that the member's own user may describe.",
        "Uses the permissions of the member whose heartbeat triggered the lookup.",
    ),
    Difference(
        "shortening retention or enabling compaction",
        "Also needs `Delete` on the topic.",
        "`AlterConfigs` is enough.",
    ),
    Difference(
        "ACLs on queues and subjects",
        "Kafka's tools neither list nor delete them.",
        "Do not exist.",
    ),
    Difference(
        "a user that is removed or gets a new password",
        "Its connections are closed within 2 s.",
        "Its connections stay open.",
    ),
    Difference(
        "a changed ACL or quota",
        "Reaches every broker within about a second.",
        "Usually within milliseconds.",
    ),
    Difference("a quota", "Applies to the whole cluster.", "Applies to each broker."),
)

_BROKERS: Final = (
    Difference(
        "a broker that is down or unreachable",
        "Leaves the metadata after about 5 s. It stays in librdkafka's metadata for 20 more"
        " minutes to avoid [bug 5511](#failures).",
        "Leaves the metadata after 9 s.",
    ),
    Difference(
        "a broker that fails three times to find a coordinator, or is isolated and knows no leader",
        "Redirects librdkafka to another broker, and closes the connection only if the request"
        " names an unknown topic. After 3 s of isolation, it names another broker as the"
        " controller and returns `LEADER_NOT_AVAILABLE` for unknown topics. It then closes the"
        " connections of other clients that report their software name, which aiokafka and KafkaJS"
        " do not.",
        "Only responds.",
    ),
    Difference(
        "a TLS handshake or a login that takes over 30 s",
        "The connection is closed.",
        "The connection is closed after 10 idle minutes.",
    ),
)

DIFFERENCES: Final = {
    "Brokers and connections": _BROKERS,
    "Records": _RECORDS,
    "Topics": _TOPICS,
    "Topic configs": _CONFIGS,
    "Consumer groups": _GROUPS,
    "Share groups": _SHARE_GROUPS,
    "Transactions": _TRANSACTIONS,
    "ACLs and quotas": _RIGHTS,
}


def meant(line: str) -> Difference | None:
    """The row that a session's line about unequal answers belongs to."""
    rows = (row for section in DIFFERENCES.values() for row in section)
    return next((row for row in rows if row.seen_as and re.fullmatch(row.seen_as, line)), None)
