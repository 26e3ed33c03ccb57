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
    " from the throttle of partition reassignment.",
    "Transactions with two-phase commits (KIP-939), and the feature `metadata.version`.",
    "Delegation tokens, telemetry, and records in the formats before Kafka 0.11.",
    "DescribeTopicPartitions, and so kafka-python's `describe_topic_partitions`. Use"
    " `describe_topics`.",
    "ListConfigResources. From the requests on offer, kafka-python infers the broker version 3.8.",
    "Plugins for [tiered storage](../operations/tiered-storage.md#kafka-clients), which is built"
    " in, and `kafka-get-offsets --time earliest-pending-upload`.",
    "`kafka-metadata-quorum`, `kafka-transactions abort` (use `aegis txn`) and its"
    " `--transactional-id-pattern`.",
    "Versions of requests that Kafka 4 has dropped, such as CreateTopics 1 of Faust with aiokafka"
    " 0.12. The client sees only a closed connection; the node's log has the reason.",
)

_RECORDS: Final = (
    Difference(
        "`acks=1`",
        "Waits for a majority of the replicas, like every write. So no leader ever lacks a record"
        " that was acknowledged.",
        "Waits for the leader alone.",
    ),
    Difference(
        "batches in flight behind one that has failed for a passing reason",
        "Fail with a retriable code, too. Without idempotence, the connection is then closed,"
        " unless the partition has moved or the client repeats just that batch.",
        "`OUT_OF_ORDER_SEQUENCE_NUMBER`. Without idempotence, they may overtake it.",
    ),
    Difference(
        "other records under the sequence numbers of a stored batch",
        "`OUT_OF_ORDER_SEQUENCE_NUMBER`, unless retention or compaction has removed that batch.",
        "Acknowledged, and not stored.",
    ),
    Difference(
        "a producer that a partition does not know, with a sequence above 0",
        "After the partition's first term, it is accepted once it repeats the batch.",
        "Accepted at once, even ahead of its first batch.",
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
        "a client's batch that is marked as having append times",
        "Stored without the mark.",
        "Sometimes `INVALID_TIMESTAMP`.",
        _code(r"produce a batch with the bit of append times.*", "NONE", "INVALID_TIMESTAMP"),
        parts=True,
    ),
    Difference(
        "an idempotent producer repeats a batch",
        "Also older ones than its last five are recognised. The answer has an append time only with"
        " `LogAppendTime`.",
        "Only the last five. The answer has the batch's largest timestamp.",
        _any(
            r"produce a repeat .*: /has_append_time is False here, True in Kafka",
            _code(r"produce a repeat from ([5-9]|\d\d) .*", "NONE", "OUT_OF_ORDER_SEQUENCE_NUMBER"),
            rf"produce a repeat from ([5-9]|\d\d) .*: {_STORED}",
        ),
    ),
    Difference(
        "the last stable offset in a fetch with `read_uncommitted`",
        "The high watermark. ListOffsets and fetches with `read_committed` have the real one.",
        "The real one.",
        r"(fetch .*'committed': False.*|wait for compaction): /stable is \d+ here, \d+ in Kafka",
    ),
    Difference(
        "batches that compaction has emptied",
        "Never sent.",
        "The last one of each producer is sent.",
        r".*: /answers_of_empty_batches is 0 here, \d+ in Kafka",
    ),
    Difference(
        "the offset for a time",
        "Always that of a record.",
        "Can be that of a transaction's marker.",
    ),
    Difference(
        "a request with several errors",
        "Gets the code of one of them.",
        "May name another one.",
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
        "Gets 1 partition and up to 3 replicas. `aegis kafka up --no-create-topics` and"
        " `--partitions 12` change that, as do the [settings](configuration.md).",
        "Gets 1 partition and 1 replica.",
    ),
    Difference(
        "manual replica assignment",
        "Only gives their number; the cluster places them.",
        "Places them.",
    ),
    Difference(
        "names that begin with `__`",
        "Only Kafka clients create them, such as Debezium's heartbeat topic; others use them like"
        " any other. Those of the cluster's own topics and of Kafka's are reserved.",
        "Ordinary names.",
    ),
    Difference(
        "`__consumer_offsets`",
        "Is listed with the leaders that coordinate the groups. It appears empty, and cannot be"
        " written or changed.",
        "Has the offsets.",
    ),
    Difference(
        "`_schemas`",
        "Belongs to the [registry](http.md): it has one partition, keeps all its records, and"
        " cannot be deleted.",
        "An ordinary topic.",
    ),
    Difference(
        "in-sync replicas in metadata",
        "For all topics, about 2 s old at most. For named ones, those of an earlier request, or"
        " after 30 s without any, the replicas whose nodes are up.",
        "The controller's list.",
    ),
)

_CONFIGS: Final = (
    Difference(
        "`max.message.bytes`",
        "More than 8 MB counts as 8 MB. For the native client, it limits one message.",
        "Any size.",
    ),
    Difference(
        "`compression.type`",
        "The default of native producers. Batches keep their producer's codec.",
        "The broker compresses batches again.",
    ),
    Difference(
        "`segment.ms`, `segment.bytes`, `max.compaction.lag.ms`, `min.cleanable.dirty.ratio`",
        "A partition is compacted after 8 MB or an hour, also without another write; these can only"
        " make that sooner. A segment lasts at least a second or 1 MB, and a partition with 500"
        " gets no more short ones.",
        "After 1 GB or a week, and `segment.ms` waits for the next write.",
    ),
    Difference(
        "`min.insync.replicas`, and others that tune Kafka's files and replicas",
        "Stored and described, without effect. Some values that Kafka rejects are taken, also of"
        " `segment.bytes`.",
        "Take effect.",
        _code(rf"{_CONFIGURE}(segment.bytes|compression.gzip.level).*", "NONE", "INVALID_CONFIG"),
        parts=True,
    ),
    Difference(
        "an empty item in a list",
        "Is left out.",
        "Is rejected.",
        _code(r"append \S+ ''", "NONE", "INVALID_CONFIG"),
    ),
    Difference(
        "configs that Kafka 4 has dropped, such as `message.format.version`",
        "Stored and described, for older clients.",
        "Unknown.",
        r"describe configs: /message\.(downconversion.enable|format.version"
        r"|timestamp.difference.max.ms) is default here, absent in Kafka",
    ),
)

_GROUPS: Final = (
    Difference(
        "committed offsets",
        "Expire only if the nodes have a `group_retention`, with their whole group.",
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
        "`UNKNOWN_MEMBER_ID`, at which clients join again.",
        "`GROUP_ID_NOT_FOUND` or `ILLEGAL_GENERATION`.",
        _code(
            r"commit .* as a (stranger|former member).*|stranger leaves"
            r"|heartbeat with .*epoch': 1\}",
            "UNKNOWN_MEMBER_ID",
            "GROUP_ID_NOT_FOUND|ILLEGAL_GENERATION",
        ),
    ),
    Difference(
        "a commit from outside of a new group that stores no offset",
        "Leaves no group.",
        "Creates the group.",
    ),
    Difference(
        "kinds of members",
        "One at a time: classic ones, those of KIP-848, or native clients. The next kind"
        " continues with the offsets.",
        "Classic ones and those of KIP-848 can mix.",
    ),
    Difference(
        "a topic that is deleted and created again",
        "With KIP-848, librdkafka begins again by `auto.offset.reset`: its old offsets cannot be"
        " committed, and a broker that has served it the old topic holds the new one back for 3 s.",
        "librdkafka resumes at its old offsets, as it does here with the classic protocol.",
    ),
    Difference(
        "DescribeGroups for a group of KIP-848",
        "Lists its members in the classic form. `describeGroups` of @platformatic/kafka 1.35"
        " crashes on that; 2.12 does not.",
        "`Dead`, or `GROUP_ID_NOT_FOUND`.",
    ),
    Difference("a classic member's session timeout", "1 s to an hour.", "6 s to 30 minutes."),
    Difference(
        "the wait of an empty group for more members", "0.5 s (`kafka_first_join`).", "3 s."
    ),
    Difference(
        "the heartbeat interval of KIP-848",
        "1 s, and 0.2 s while a member waits for partitions.",
        "5 s.",
    ),
    Difference(
        "KIP-848",
        r"A session lasts 45 s, and patterns have no `\p{…}` and `\Q…\E`.",
        "The session can be configured, and patterns are those of RE2.",
    ),
)

_SHARE_GROUPS: Final = (
    Difference(
        "a change of `share.isolation.level`",
        "Holds for all records that are written after its answer. Members may see open"
        " transactions up to 2 s late.",
        "Holds once the broker has learned of it.",
    ),
    Difference(
        "assignments",
        "Each member gets all partitions of its topics.",
        "Each gets some.",
    ),
    Difference(
        "a record that has used up its deliveries",
        "Its last delivery is alone in its fetch. Then it is parked, until `aegis queue replay`.",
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
        "Stored and described, without effect.",
        "Take effect.",
    ),
    Difference(
        "the leader in the answer to a fetch or an acknowledgement",
        "Always -1, so a client asks for metadata when a leader has changed.",
        "The new leader, or else 0.",
        r"Share(Fetch|Acknowledge) \d+ with .*/current_leader/leader_(id|epoch) is -1 here, 0 in"
        r" Kafka",
    ),
)

_TRANSACTIONS: Final = (
    Difference(
        "a commit after an abort, in the second protocol",
        "`PRODUCER_FENCED`, since the transaction's timeout may have aborted it.",
        "`INVALID_TXN_STATE`.",
        _code(r".*protocol 2: commit as a repeat.*", "PRODUCER_FENCED", "INVALID_TXN_STATE"),
    ),
    Difference(
        "a commit of the second protocol that is repeated in the first, as Flink does",
        "Succeeds.",
        "Is fenced.",
    ),
    Difference(
        "a request while the last transaction is still ending",
        "Waits.",
        "`CONCURRENT_TRANSACTIONS`.",
    ),
    Difference(
        "two open transactions with offsets for one partition",
        "The one that commits last wins.",
        "The one that has sent its offset last wins.",
    ),
)

_RIGHTS: Final = (
    Difference(
        "enabling ACLs",
        "A cluster with keys enforces them. Any other stores those that allow, and refuses those"
        " that deny, until `aegis acl enable --without-keys`.",
        "`authorizer.class.name`. Without it, calls about ACLs answer `SECURITY_DISABLED`.",
    ),
    Difference(
        "`super.users`, `allow.everyone.if.no.acl.found`",
        "Write ACLs for them. A change that would lock out the last administrator gets"
        " `POLICY_VIOLATION`.",
        "Settings of each broker.",
    ),
    Difference(
        "topics that a user may not describe",
        "Are also left out of described groups, log directories, reassignments and elections.",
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
        "a regular expression of KIP-848",
        "Finds the topics that the member's own user may describe.",
        "Those of the member whose heartbeat has made the group look.",
    ),
    Difference(
        "shorter retention, enabling compaction",
        "Needs `Delete` on the topic too.",
        "`AlterConfigs` is enough.",
    ),
    Difference(
        "ACLs on queues and subjects",
        "Kafka's tools neither list nor delete them.",
        "There are none.",
    ),
    Difference(
        "a user that is removed, or gets another password",
        "Its connections are closed within 2 s.",
        "They stay.",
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
        "a broker that is down or cut off",
        "Leaves the metadata after about 5 s. librdkafka is told of it for 20 more minutes, to"
        " avoid [its bug 5511](kafka-clients.md#failures).",
        "Leaves the metadata after 9 s.",
    ),
    Difference(
        "a broker that finds no coordinator three times, or is cut off and knows no leader",
        "Names another broker to librdkafka, so that it asks there, and closes its connection only"
        " if it names an unknown topic. After 3 s of a cut, it closes the connections of other"
        " clients that name their software (not aiokafka or KafkaJS) once it has answered, names"
        " another broker as the controller, and answers `LEADER_NOT_AVAILABLE` for unknown topics.",
        "Only answers.",
    ),
    Difference(
        "a TLS handshake or a login that takes over 30 s",
        "The connection is closed.",
        "It is closed after 10 idle minutes.",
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
