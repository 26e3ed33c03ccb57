"""The release of this program, and the versions of each protocol and stored format that it knows.

The idea: a release opens the data of all earlier ones and serves their clients, and an upgraded
cluster can go back until somebody runs `aegis cluster finalize`. So this module lists, for each
format, the release that first wrote each version. Readers accept every version that a release has
written. Writers use the version of the release at which the cluster is finalized, however old that
is: `Format.written`, `supports_feature`. Only nodes that run at the same time have to be of
neighbouring releases.

The rule it protects: nothing that an older release cannot read is written while a node may still go
back to it. The page docs/internals/design/formats.md is made from these tables.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from aegis_cluster.errors import UnsupportedVersion

PROGRAM: Final = "0.8.0.dev0"

RELEASES: Final = {number: f"0.{number}" for number in range(1, 9)}
"""Release names, by the number that programs use. The number is also the newest version of the
protocol that a release speaks; it speaks all earlier ones, too."""
NEWEST: Final = max(RELEASES)
"""The number of this release."""
PREVIOUS: Final = NEWEST - 1
"""The oldest release whose nodes run beside ours, in a rolling upgrade. It limits nothing else."""
FIRST: Final = 1
"""Every release opens the data of this one, and serves its clients."""
FIRST_PROGRAM: Final = "0.1.0"
"""A program that does not send its version, nor the release of a cluster."""
OLDEST: Final = FIRST
"""The name that programs for release 0.2 use."""


class Format(NamedTuple):
    """A protocol or stored format.

    since: by version, the release that first wrote it.
    oldest: the lowest version that is still read.
    """

    name: str
    since: Mapping[int, int]
    oldest: int = 1

    @property
    def newest(self) -> int:
        """The highest version that this program reads."""
        return max(self.since)

    def written(self, finalized: int) -> int:
        """The version to write in a cluster that is finalized at a release."""
        return max(version for version, release in self.since.items() if release <= finalized)


class FormatFeature(NamedTuple):
    """An addition to a format that keeps its version.

    where, what: clients name an addition by these texts (`needed_for`), so they never change.
    is_passed_over: older releases ignore it, so it may be written before the cluster is finalized.
    """

    where: str
    what: str
    since: int
    is_passed_over: bool = False

    def __str__(self) -> str:
        return f"{self.where}: {self.what}"


# --- messages between nodes and clients -----------------------------------------------------------

REQUESTS: Final = Format("requests and replies", {1: 1})
VIEW_FRAMES: Final = Format("messages of the cluster view", {1: 1})
VIEW_TABLE: Final = Format("snapshots of the cluster view", {1: 1})

# --- contents of logs -----------------------------------------------------------------------------

FRAMES: Final = Format("frames of a log", {1: 1})
METADATA_COMMANDS: Final = Format("commands in `__cluster`", {n: n for n in RELEASES})
"""A command has the version of the first release that knows it, so older ones refuse it with a
clear reason. Each release has at least one of its own: the one that finalizes a cluster at it."""
GROUP_COMMANDS: Final = Format("commands in `__groups`", {1: 1})
TRANSACTION_COMMANDS: Final = Format("commands in `__transactions`", {1: 1})
SUBSCRIPTION_COMMANDS: Final = Format("commands in `__subscriptions`", {1: 1})
DELAYED_COMMANDS: Final = Format("messages and commands in `__later+`", {1: 3})

# --- other files in a node's directory ------------------------------------------------------------

CHECKED_FILES: Final = Format("checked files, which hold the next ones", {1: 1})
IDENTITY: Final = Format("`identity`", {1: 1})
FORMAT_PLAN: Final = Format("`format-plan`", {1: 1})
LAYOUT: Final = Format("`layout`", {1: 1})
MANIFEST: Final = Format("`manifest`", {1: 1})
MARKER: Final = Format("marker of a damaged replica", {1: 1})
SNAPSHOT_FILES: Final = Format("`snapshot`", {2: 1}, oldest=2)
SNAPSHOT_BODIES: Final = Format("the body of a snapshot", {3: 1}, oldest=3)
SNAPSHOT_BLOCKS: Final = Format("the chunks that a snapshot is cut into", {1: 1})
SNAPSHOT_STATES: Final = Format("the state in a snapshot", {4: 1}, oldest=4)
CHECKPOINTS: Final = Format("checkpoints of a shard", {1: 1})
JOURNALS: Final = Format("journals", {1: 1})
SEGMENTS: Final = Format("segments", {1: 1})
SPARSE_INDEXES: Final = Format("indexes of segments", {1: 1})
STREAM_INDEX: Final = Format("`streams-N.sqlite`, which is built again when needed", {1: 1})
TIMETABLES: Final = Format("`later-N.sqlite`, which is built again when needed", {1: 3, 2: 6})

# --- files of applications ------------------------------------------------------------------------

PLAN_FILES: Final = Format("files of `aegis plan --save`", {1: 1})

FORMATS: Final = tuple(value for value in list(globals().values()) if isinstance(value, Format))

# --- additions ------------------------------------------------------------------------------------

GREETING: Final = FormatFeature(
    "greetings", "the newest protocol that the sender speaks, and its program's version", 2, True
)
LOG_CLOCK: Final = FormatFeature(
    "`NOOP` frames of a log, and the body of its snapshots",
    "what the log's clock has skipped",
    2,
    True,
)
AGGREGATES: Final = FormatFeature(
    "snapshots of aggregates",
    "what they were made from; events `PackedSnapshot` where JSON does not hold a state",
    2,
    True,
)
CDC_PROGRESS: Final = FormatFeature(
    "`aegis_cdc_offsets` of a mirror, `_aegis_cdc_state` of a SQLite file, the topic `aegis.cdc`",
    "rows, a key and a message of their own",
    2,
    True,
)
FINALIZED: Final = FormatFeature(
    "`identity`",
    "the release at which the cluster is, and for older programs a sentence that says so",
    2,
)
USERS: Final = FormatFeature("`__cluster` and its snapshots", "users", 2)
LONG_TOPICS: Final = FormatFeature(
    "folders of partitions",
    "a digest in the place of what makes a topic's name too long for one",
    2,
)
PACKED_STATES: Final = FormatFeature(
    "states of a `StateProjection`", "bytes where JSON does not hold them", 2
)
LOCAL_TIMES: Final = FormatFeature("state of processors", "times with a `ZoneInfo` or `fold=1`", 2)
KAFKA_GROUPS: Final = FormatFeature(
    "commands in `__groups`, and its snapshots",
    "the members of Kafka's groups; the text and leader epoch of a committed offset",
    2,
)
KEPT_EPOCHS: Final = FormatFeature(
    "commands in `__transactions`, transaction markers and snapshots",
    "producers that keep their epoch, as Kafka's do, and the numbers of their transactions",
    2,
)
KAFKA_CONFIGS: Final = FormatFeature(
    "topics in `__cluster` and its snapshots", "the configs that Kafka's clients have set", 2
)
UNDERSCORED_TOPICS: Final = FormatFeature(
    "topics in `__cluster` and its snapshots", "users' topics whose names begin with `__`", 2
)
KAFKA_LISTENERS: Final = FormatFeature(
    "announcements of nodes in the cluster view", "the addresses of `kafka_listeners`", 3, True
)
ASSIGNMENT_EPOCHS: Final = FormatFeature(
    "members of Kafka's groups in `__groups`",
    "the epochs since which they hold their partitions",
    3,
    True,
)
LONG_NAMES: Final = FormatFeature(
    "requests, `__groups` and `__transactions`",
    "groups and transactional ids of more than 255 characters",
    3,
)
LARGE_GROUPS: Final = FormatFeature(
    "requests about Kafka's groups, and commands in `__groups`",
    "compressed changes of members; more than 1,000 KiB of their data",
    3,
)
FORGOTTEN_TOPICS: Final = FormatFeature(
    "commands in `__groups`", "a group forgets topics that were deleted", 3
)
JOINING_WRITES: Final = FormatFeature(
    "requests to write, and to verify a transaction",
    "a batch adds its partition to its transaction",
    3,
    True,
)
RAISED_EPOCHS: Final = FormatFeature(
    "requests to end a transaction", "one of Kafka's producers gets its next epoch", 3
)
LOST_MESSAGES: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots, and requests about subscriptions",
    "counts of messages that retention has removed; the limits that hold messages back",
    3,
    True,
)
HELD_RECORDS: Final = FormatFeature(
    "state of processors, and their repartition and progress topics",
    "records that wait for a join with a table, and the times at which they were stored",
    3,
)
LARGE_BATCHES: Final = FormatFeature(
    "frames of a log", "batches of Kafka's clients with more than 100,000 records", 3
)
LONG_CONFIGS: Final = FormatFeature(
    "topics in `__cluster` and its snapshots",
    "a config of Kafka with more than 100 characters, in pieces",
    3,
    True,
)
RANDOM_TOPIC_IDS: Final = FormatFeature(
    "topics in `__cluster`, its snapshots and replies", "a random id for Kafka's clients", 3
)
HOME: Final = FormatFeature(
    "a node's directory",
    "the file `home`, by which a copy is recognised; an ending for the cluster id of a copy",
    3,
    True,
)
SEEN_LOGS: Final = FormatFeature(
    "heartbeats of a group's members", "the newest log that the member has seen", 3, True
)
VERIFICATIONS: Final = FormatFeature(
    "the topic `aegis.cdc`",
    "requests of verifications, their answers, and the last result",
    3,
    True,
)
FORGOTTEN_IDS: Final = FormatFeature(
    "`_schemas`", "up to which id the records of removed schemas may be lost", 3, True
)
BROKER_ADDRESSES: Final = FormatFeature(
    "nodes in `__cluster`, its snapshots, requests and replies",
    "the addresses at which Kafka's clients reach a node",
    3,
)
RACKS: Final = FormatFeature(
    "nodes in `__cluster`, its snapshots, requests and replies", "the rack of a node", 3
)
MOVES: Final = FormatFeature(
    "`__cluster` and its snapshots",
    "nodes that join, are drained, leave or were removed; moves of replicas, and their limit",
    3,
)
TOKENS: Final = FormatFeature("`__cluster` and its snapshots, requests", "the hashes of tokens", 3)
RESTORED_TOPICS: Final = FormatFeature(
    "requests, and frames of a log", "the batches of a topic that is restored from a backup", 3
)
RESTORED_FEEDS: Final = FormatFeature(
    "the writer of a feed's position", "where the feed was in the backup that it is from", 3, True
)
DEPARTING: Final = FormatFeature(
    "replies with metadata; requests to finalize",
    "the nodes that a moving partition leaves; nodes that need not answer",
    3,
    True,
)
ACLS: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "rules, their mode, and the keys of gateways", 3
)
READERS: Final = FormatFeature(
    "members in `__groups`; replies with metadata",
    "the user of a member that follows patterns; the topics that are hidden from a client",
    3,
    True,
)
SHORT_SALTS: Final = FormatFeature(
    "users in `__cluster`, its snapshots and replies", "salts of less than 16 bytes", 3
)
NAMED_CALLERS: Final = FormatFeature("greetings", "the user for whom a gateway acts", 3, True)
RECOVERIES: Final = FormatFeature(
    "`__cluster` and its snapshots, the terms of logs, requests",
    "logs that go on without their majority; the replicas that topics had before",
    3,
)
UNUSED_GROUPS: Final = FormatFeature(
    "commands in `__groups`, and its snapshots", "since when a group is unused", 3
)
MACHINE_INFO: Final = FormatFeature(
    "the status of a shard", "facts about its machine; why replicas lag", 3, True
)
SORTED_BODIES: Final = FormatFeature(
    "the ids of HTTP writes to new topics", "made from the body with sorted fields", 4
)
UNKNOWNS: Final = FormatFeature(
    "the status of a shard or group", "what is hidden; where records end; share topics", 4, True
)
ADDRESSES: Final = FormatFeature(
    "a node's directory, and requests between nodes of this release",
    "the file `addresses`; where a node is, and where it reaches the others",
    3,
    True,
)
RESIZED_INTERNAL_LOGS: Final = FormatFeature(
    "members of `__cluster`; commands and snapshots of the cluster view",
    "voters that follow the size of the cluster",
    3,
)
GAPS: Final = FormatFeature(
    "frames of a log, and its segments",
    "`GAP` frames in the place of what compaction has removed; segments that it has joined",
    3,
)
AGREED_COMPACTION: Final = FormatFeature(
    "`POSITION` frames, snapshots, requests between nodes",
    "how far all replicas are compacted, and since when; the log's clock in a snapshot's transfer",
    3,
)
SKIPPED_CHANGES: Final = FormatFeature(
    "the topic `aegis.cdc`", "records of skipped changes; the tables that are no copies", 3, True
)
CDC_TYPES: Final = FormatFeature(
    "records of a feed; the comment of its publication in PostgreSQL; a captured SQLite file",
    "`declared`, the types of columns; the stamps of tables; the table `_aegis_cdc_rowids`",
    3,
    True,
)
MYSQL_NOTES: Final = FormatFeature(
    "marks of a MySQL feed",
    "its tables, those that are stale or skipped, a digest of them, and each partition's GTIDs",
    3,
    True,
)
BACKUPS: Final = FormatFeature(
    "backups", "their manifests, whose version is 3, and chunks", 3, True
)
METADATA_CHANGES: Final = FormatFeature(
    "requests about topics and for status, and their replies",
    "only the topics that have changed; only some replicas; several changes at once",
    3,
    True,
)
FETCH_SESSIONS: Final = FormatFeature(
    "requests to fetch, and their replies",
    "sessions, in which only the partitions that have changed are named",
    3,
    True,
)
FAILURE_REASONS: Final = FormatFeature(
    "requests about subscriptions, and their replies",
    "why a message has failed, and whether it may have ended its consumer",
    3,
    True,
)
DEAD_LETTER_STATES: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots, and requests",
    "the errors for dead letters; the letters that were replayed",
    3,
)
STORED_MODELS: Final = FormatFeature(
    "state and repartition topics of processors", "dataclasses, structs and Pydantic models", 3
)
TIMETABLE_LINES: Final = FormatFeature(
    "`later-N.sqlite`", "the order of messages for a time of day", 4, is_passed_over=True
)
DECLARED_TYPES: Final = FormatFeature(
    "headers of messages and events",
    "where the JSON has decimals, times and the like; the name of a model's class",
    4,
    is_passed_over=True,
)
STORED_TYPES: Final = FormatFeature(
    "state of processors, projections and aggregates",
    "UUIDs, times of day, `UNCHANGED`; what a model has beside its JSON",
    4,
)
SNAPSHOT_STEPS: Final = FormatFeature(
    "state of processors",
    "the keys that a stream of changes has had, and changes that wait for a snapshot",
    4,
)
RECORD_METADATA: Final = FormatFeature(
    "repartition topics of processors", "the headers and the window of a record", 4
)
BATCH_ENDS: Final = FormatFeature(
    "headers in feeds with several partitions", "where a batch ends in each", 4, is_passed_over=True
)
READING_DIGESTS: Final = FormatFeature(
    "polls of a subscription, and their replies",
    "a digest in the place of the partitions to read ahead, while they stay the same",
    3,
    True,
)
QUOTAS: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "quotas, and bookings of their bytes", 3
)
DELAY_NOTICES: Final = FormatFeature("replies", "notices that a quota delays an answer", 3, True)
AUDIT: Final = FormatFeature("the topic `__audit`, requests", "refusals and administrative acts", 3)
DELAYED_MESSAGES: Final = FormatFeature(
    "the topic `__later+`; annotations and snapshots of the logs that it delivers to; requests",
    "messages for a later time; in `__subscriptions`, messages that are shelved",
    3,
)
SHARE_GROUPS: Final = FormatFeature(
    "`__groups`, `__subscriptions`, their snapshots and requests",
    "Kafka's share groups and the configs of groups; polls and resets of only some partitions",
    3,
)
SCHEMA_CONTEXTS: Final = FormatFeature(
    "the topic `_schemas`", "an id with different schemas in different contexts", 4
)
PERIODS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots and replies",
    "what resets have delivered again; the replays of deleted subscriptions",
    4,
)
GRANTS: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "ACL presets; revoked keys", 4
)
OWN_USER: Final = FormatFeature(
    "replies with metadata; messages in `__later+`",
    "the client's user, and the topics that it may not read; the user who has published a message",
    4,
    True,
)
DEPLOYMENTS: Final = FormatFeature(
    "topics and state of processors; replies with committed offsets",
    "the stored topology, the offsets of sources, fills; whether an offset was reset",
    4,
    True,
)
EVENT_STAMPS: Final = FormatFeature(
    "annotations, `POSITION` frames, snapshots and index of an event store; requests",
    "the order of all events; reads of many streams and of prefixes",
    4,
    True,
)
EPOCH_BASES: Final = FormatFeature(
    "`__cluster`, its snapshots and replies", "where the leader epochs of a topic begin", 4
)
LAST_BACKUP: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "the time of the last backup", 4
)
BACKUP_KEYS: Final = FormatFeature("manifests of backups", "whether the cluster had keys", 4, True)
TIMELINES: Final = FormatFeature(
    "snapshots, `LOG_START` frames, requests for records and offsets, stored positions",
    "the times of a log's terms; where its removed records end; fingerprints of frames",
    4,
    True,
)
LIVENESS: Final = FormatFeature(
    "requests between nodes; replies to greetings",
    "whether a shard is overloaded or loses packets; calls through a third node; a node's"
    " `link_timeout`",
    5,
    True,
)
GATEWAY_WATCH: Final = FormatFeature("requests", "whether a node's Kafka gateway is silent", 5)
MUST_KEEP: Final = FormatFeature(
    "requests that change a topic", "whether the change must not remove records", 5, True
)
WRITE_LINES: Final = FormatFeature(
    "requests to write", "the earlier batch behind which one without a sequence belongs", 5, True
)
BOOTSTRAP: Final = FormatFeature(
    "a node's directory, and requests",
    "the file `candidate`; the founders' names in `identity`; whether a node has a cluster",
    5,
    True,
)
REBUILDS: Final = FormatFeature(
    "a processor's topology, state and repartition topics; a feed's control topic",
    "rebuilds of live tables, which release 0.4 refuses until they have ended; notes of snapshots",
    5,
    True,
)
RELEASED_IDS: Final = FormatFeature("requests", "a producer releases its transactional id", 6, True)
MANY_GROUPS: Final = FormatFeature(
    "requests", "the members and offsets of many groups at once", 6, True
)
KEEPS_FINAL: Final = FormatFeature(
    "requests that store a value", "whether a final value stays in place", 6, True
)
POLL_WAITS: Final = FormatFeature(
    "replies about queues", "how long a poll has waited; the lowest unfinished offset", 6, True
)
QUEUE_CONTROLS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots and requests",
    "paused queues; `keep_unfinished`; the offsets of shelved tasks; keys that are learned late",
    6,
)
ISSUED_KEYS: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "the public keys of credentials", 5
)
DISK_MARKS: Final = FormatFeature(
    "a node's directory; greetings and requests between nodes; surveys",
    "the files `marks-N`, by which an old copy is recognised; `has_gone_back` in `identity`",
    5,
    True,
)
SINK_COUNTS: Final = FormatFeature(
    "the offsets topic of a processor, `aegis_stream_fences`",
    "the number of each task's rows in a `DatabaseSink`, and the name of its database",
    5,
    True,
)
TARGET_NOTES: Final = FormatFeature(
    "`aegis_projection`, `aegis_cdc_offsets`, the columns of a `TableSink`",
    "a projection's decoding, layout and unsent dead letters; a chosen schema; guessed types",
    5,
    True,
)
CATALOGS: Final = FormatFeature(
    "the topic `aegis.cdc`, the writer of a feed's position, a publication's comment",
    "the catalog of a feed, and which one holds; the parents of a table",
    5,
    True,
)
DECLARED_TABLES: Final = FormatFeature(
    "state of processors, and their repartition topics",
    "rows of partitions and of tables with a replica identity; texts with their declared types",
    5,
)
REPORTS: Final = FormatFeature(
    "commands in `__groups`, its snapshots, requests", "what consumers report about themselves", 5
)
UNREAD_ENDS: Final = FormatFeature(
    "replies with offsets", "the age of a batch, and its end if no reader gets it", 5, True
)
VIEWS: Final = FormatFeature(
    "a processor's topology, state and topics", "views in SQL, their rows, and how far they are", 5
)
POLL_REPLIES: Final = FormatFeature(
    "commands in `__subscriptions`, and its snapshots",
    "the last poll of each consumer that has got messages",
    5,
)
TASKS: Final = FormatFeature(
    "`__subscriptions`, `__later+`, their snapshots and requests; a header of messages",
    "tasks with their states and results; the limits of queues, and their recent starts",
    5,
)
STAGED_TASKS: Final = FormatFeature(
    "messages in `__later+`, and requests about tasks",
    "tasks that are enqueued in a transaction; a name that stands for another task",
    6,
)
CELERY_CHUNKS: Final = FormatFeature(
    "messages and results of Celery", "references to large ones, which are stored in chunks", 6
)
FINGERPRINTS: Final = FormatFeature(
    "snapshots of aggregates; notes of projections; a processor's topology",
    "fingerprints of functions, version 2; the settings of the stream `$fingerprints`",
    6,
    True,
)
DUPLICATES: Final = FormatFeature(
    "the directory of a node that was refused", "the file `duplicate`", 6, True
)
FAILED_BACKUPS: Final = FormatFeature(
    "`__cluster` and its snapshots, requests", "how many backups have failed since the last one", 6
)
SKIPPED_FAILURES: Final = FormatFeature(
    "a processor's topology; notes of projections", "the failures that an operator skips", 6, True
)
OWN_FINGERPRINTS: Final = FormatFeature(
    "snapshots of aggregates; notes of projections", "a fingerprint of their own functions", 6, True
)
CREATOR_MARKS: Final = FormatFeature(
    "comments of publications and of SQLite's tables", "whether Aegis has created them", 6, True
)
REVOCABLE_TASKS: Final = FormatFeature("Celery's delayed tasks", "the header `kombu-sent`", 6, True)
SCHEDULE_VERSIONS: Final = FormatFeature(
    "the states of schedules", "which of two versions with different timings ticks", 6
)
STREAM_RUNS: Final = FormatFeature(
    "folders of partitions, and their snapshots",
    "the files `run-N` with the versions, settings and event ids of streams",
    6,
)
WAITING_LOOKUPS: Final = FormatFeature(
    "the state of stream processors", "records that wait for the row of a join's table", 6
)
PURGES: Final = FormatFeature(
    "commands in `__subscriptions`, and its snapshots",
    "the tasks and shelved messages that a purge has dropped",
    6,
)
KEY_IDS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots, and requests",
    "the digests and IDs of keys that have limits",
    6,
)
SUCCESSIONS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots, and requests",
    "the handler of a topic's tasks; what a queue has finished before it was renamed",
    6,
)
TASK_DEPARTURES: Final = FormatFeature(
    "rows of tasks in `__subscriptions` and `__later+`; requests; a header of dead letters",
    "where the message of a named task has arrived; the unique names and options of failed tasks",
    6,
    True,
)
VIEW_PAGES: Final = FormatFeature(
    "a processor's state and repartition topics", "the inputs of views, as pages of columns", 6
)
CAPTURE_DEFINITIONS: Final = FormatFeature(
    "control topics; a mirror's offsets; a captured SQLite file",
    "the definitions of connectors, subscriptions and publishers; tables with other rows",
    7,
    True,
)
SNAPSHOT_SUBJECTS: Final = FormatFeature(
    "snapshots of aggregates; the settings of the stream `$upcasters`",
    "the subjects whose data a snapshot has; the types of events that have upcasters",
    7,
    True,
)
STEP_DEFINITIONS: Final = FormatFeature(
    "a processor's topology",
    "fingerprints and versions of the steps of streams; waiting records; the rows that tables keep",
    7,
    True,
)
REPLAYED_LETTERS: Final = FormatFeature(
    "a processor's repartition topics and offsets",
    "the source message of a record; the dead letters that were replayed",
    7,
    True,
)
RECORD_TRACES: Final = FormatFeature(
    "a processor's repartition topics, state and topology",
    "the offset and version from which a record was made; the version of converted state; the"
    " tables that statements overwrite",
    7,
    True,
)
QUEUE_DEFINITIONS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots and requests; the states of schedules",
    "what the code of a queue or schedule declares; former dead letter topics; restored progress",
    7,
)
TASK_FUNCTIONS: Final = FormatFeature(
    "rows, headers and requests about tasks",
    "why a task waits; the names of failed tasks; unset fields of arguments; runs by function",
    7,
    is_passed_over=True,
)
WORKFLOWS: Final = FormatFeature(
    "commands in `__subscriptions`, its snapshots, rows and requests about tasks",
    "the histories, suspensions, children and notes of workflows",
    7,
)
REPLACED_VIEWS: Final = FormatFeature(
    "the schema `aegis_views` in PostgreSQL", "the definitions of replaced materialized views", 7
)
VIEW_CHECKS: Final = FormatFeature(
    "the progress of views", "requests of waiters to check the source, and their answers", 7, True
)
VIEW_SIGNALS: Final = FormatFeature(
    "the feed of `aegis view run`, and its control topic",
    "tables without rows, for views that their source computes",
    7,
)
DROPPABLE_COLUMNS: Final = FormatFeature(
    "a captured SQLite file", "triggers that allow `DROP COLUMN`", 7
)
GROWTH: Final = FormatFeature(
    "the metadata, and the logs and snapshots of partitions",
    "the boundaries and fences of topics that have grown",
    7,
)
HANDOVERS: Final = FormatFeature(
    "a processor's changelogs, offsets and topology",
    "the state that moves with its keys at such a boundary",
    7,
)
IMPORTS: Final = FormatFeature(
    "the metadata, and the logs and snapshots of partitions",
    "topics that are being imported from Kafka; the times of their cutovers",
    7,
)
TIERED_STORAGE: Final = FormatFeature(
    "the metadata, the logs and snapshots of partitions, and remote storage",
    "topics whose old records are in an object store; the lists of their objects; these objects,"
    " whose version is 7",
    7,
)
PRODUCER_EXPIRY: Final = FormatFeature(
    "the logs and snapshots of compacted topics", "the times by which producers are forgotten", 7
)

FORMAT_FEATURES: Final = tuple(
    value for value in list(globals().values()) if isinstance(value, FormatFeature)
)


def supports_feature(addition: FormatFeature, finalized: int) -> bool:
    """Whether an addition may be written in a cluster that is finalized at this release."""
    return addition.is_passed_over or addition.since <= finalized


def needed_for(addition: str, otherwise: int) -> int:
    """The release that first writes an addition, which is given as its `str`."""
    return next((known.since for known in FORMAT_FEATURES if str(known) == addition), otherwise)


def node_too_old_error(node: str, program: str) -> UnsupportedVersion:
    """The error for a cluster that cannot be finalized yet, because a node is too old."""
    if release_of(program) < PREVIOUS:
        how = "Stop all nodes and start them with that"
    else:
        how = f"Install that there and restart the node (`aegis cluster restart {node}`)"
    return UnsupportedVersion(
        f"{node} runs aegis-cluster {program}, and would have no part in a cluster that is"
        f" finalized at release {name_of(NEWEST)}. {how}, then finalize the cluster.",
        node=node,
    )


def skipped(node: str, program: str) -> str:
    """Return the advice about a node that is more than one release behind this one."""
    return (
        f"{node} runs aegis-cluster {program}, which does not run beside {PROGRAM}. Stop all nodes"
        f" and start them with release {name_of(NEWEST)}. Or, to upgrade one node at a time, go"
        f" through release {name_of(release_of(program) + 1)}: install that on all nodes first,"
        " then the next one."
    )


def not_finalized(what: str, finalized: int) -> UnsupportedVersion:
    """The error for things, such as "Users", that the cluster's release cannot read."""
    return UnsupportedVersion(
        f"{what} cannot be stored while nodes may go back to release {name_of(finalized)}. Run"
        f" release {name_of(NEWEST)} on all nodes, and then `aegis cluster finalize`."
    )


def name_of(release: int) -> str:
    """The name of a release, such as "0.2"."""
    return RELEASES.get(release, f"of protocol {release}")


def release_of(program: str) -> int:
    """The release of a version such as "0.2.1". An unknown one counts as the next release."""
    known = (release for release, name in RELEASES.items() if program.startswith(f"{name}."))
    return next(known, NEWEST + 1)
