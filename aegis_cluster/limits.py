"""Every limit of the system, and the relations between them, checked at import.

The rule it protects: every queue, retry, cache, message and batch has a limit, so memory is limited
whatever clients and other nodes do. Numbers are bytes unless the name says otherwise.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.errors import invariant

KIB: Final = 1024
MIB: Final = 1024 * 1024

# Records, batches and topics
MESSAGE_BYTES_DEFAULT: Final = 1 * MIB
MESSAGE_BYTES_MAX: Final = 8 * MIB
BUFFERED_RECORD_EXTRA_BYTES: Final = 64
"""The bytes that a record counts in a producer's buffer, beside its key, value and headers."""
RECORD_EXTRA_BYTES_MAX: Final = 4 * KIB
"""The most that the key, headers and framing of a record may add to the largest message."""
BATCH_BYTES_DEFAULT: Final = 1 * MIB
BATCH_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 64 * KIB
"""A batch has space for one record of the largest size and the batch header."""
BATCH_RECORDS_MAX: Final = 100_000
"""Records that our own producers put into one batch."""
RECORD_HEADERS_MAX: Final = 1_000
TOPIC_NAME_CHARS_MAX: Final = 249
"""Kafka's limit. Longer names made from a topic's name are shortened, see `names`."""
TOPIC_PARTITIONS_MAX: Final = 10_000
BOUNDARY_OFFSETS_MAX: Final = 16_384
"""The sum of the former partition counts that a topic remembers from its growths."""
REPLICATION_FACTOR_MAX: Final = 7
DEFAULT_REPLICATION: Final = 3
PAYLOAD_DEPTH_MAX: Final = 64

# Frames and requests
ANNOTATION_BYTES_MAX: Final = 60 * KIB
FRAME_BYTES_MAX: Final = BATCH_BYTES_MAX + ANNOTATION_BYTES_MAX + KIB
CONTROL_PART_BYTES_MAX: Final = 4 * MIB
"""The largest msgpack part of a reply that clients of releases 0.1 and 0.2 read."""
REPLY_FIELDS_BYTES_MAX: Final = 48 * MIB
"""The largest one that is read now: the members of a large group, or a list of long names."""
REQUEST_PARTS_MAX: Final = 1_024
REQUEST_BYTES_MAX: Final = 64 * MIB
REMOTE_CACHE_BYTES = 64 * MIB
"""The blocks and indexes from remote storage that one shard keeps."""
FETCH_BYTES_DEFAULT: Final = 4 * MIB
FETCH_BYTES_MAX: Final = 32 * MIB
FETCH_WAIT_MS_MAX: Final = 30_000

# Idempotent producers
PRODUCER_WINDOW_BATCHES: Final = 16
"""Batches that one producer may have in flight to a partition. The leader remembers as many, to
recognise retries."""
PRODUCERS_PER_PARTITION_MAX: Final = 10_000
PRODUCERS_IN_MEMORY_MAX: Final = 40_000
"""The producers that a shard keeps in memory, counted once for each of their partitions."""
PRODUCER_EXPIRY_MS: Final = 7 * 24 * 3_600_000
"""A compacted topic forgets a producer that has not written for this time."""
PRODUCER_IDLE_MS: Final = 5 * 60_000
"""A producer leaves memory after this time without a batch."""
PRODUCER_ID_BLOCK: Final = 1_000

# Change feeds
FEED_MARK_BYTES_MAX: Final = 16 * KIB
"""The metadata that a CDC source stores with its position, in the annotation of a frame."""
CONNECTOR_SILENT_S: Final = 15.0
"""A connector that has not published its status for this long counts as dead."""

# Transactions
TRANSACTIONAL_ID_CHARS_MAX: Final = 255
TRANSACTION_TIMEOUT_MS_DEFAULT: Final = 60_000
TRANSACTION_TIMEOUT_MS_MIN: Final = 1_000
TRANSACTION_TIMEOUT_MS_MAX: Final = 15 * 60_000
TRANSACTION_PARTICIPANTS_MAX: Final = 10_000
"""Partitions in one transaction, including those with the positions of groups."""
TRANSACTIONAL_ID_EXPIRY_MS: Final = 7 * 24 * 3_600_000
"""The coordinator forgets an id after this time without use, with the outcomes of its
transactions."""
RECOVERY_SKIP: Final = 1_000_000_000
"""The least that a recovery skips where records may be lost: more than a lost replica was ahead."""
RECOVERY_SKIP_EMPTY: Final = 100 * RECOVERY_SKIP
"""The same where no replica is left, so that it has to exceed the whole log."""
RECOVERY_SKIP_MAX: Final = 1 << 40
"""The most offsets that a recovery skips. A position further past the end is nobody's real one."""
MARKERS_PER_CALL_MAX: Final = 1_000
OPEN_TRANSACTIONS_PER_PARTITION_MAX: Final = 1_000
ABORTED_PER_FETCH_MAX: Final = 1_000
"""Aborted ranges of one partition in the reply to a fetch."""

# Consumer groups
TOPIC_CHANGES_MAX: Final = 250
"""The changes of topics in one request to the controller, which decides on all in one turn."""
INTERNAL_PARTITIONS: Final = 8
"""Partitions of each internal topic except `__cluster`. The number never changes."""
GROUP_NAME_CHARS_MAX: Final = 255
GROUP_CONFIGS_MAX: Final = 32
FIGURES_OLD_S_MAX: Final = 10.0
"""The monitoring uses no figure for longer. Collecting is slowest while it waits for a node that is
down, which is when its result matters most."""
REPORT_TEXT_CHARS_MAX: Final = 1_000
REPORT_NAMES_MAX: Final = 100
"""The topics that a consumer's status report names as read or as written, and its databases."""
REPORT_BYTES_MAX: Final = 32 * KIB
"""A report without its offsets. Coordinators keep them in memory."""
REPORTS_OF_ANCHOR_MAX: Final = 1_000
"""The reporting consumers of one topic ("anchor"), so that they cannot crowd out all others."""
REPORTS_OF_COORDINATOR_MAX: Final = 10_000
GROUPS_DESCRIBED_MAX: Final = 250
"""Groups that one request asks about."""
GROUP_MEMBERS_MAX: Final = 1_000
GROUP_TOPICS_MAX: Final = 1_000
"""Names and patterns to which one member subscribes."""
TOPIC_PATTERN_CHARS_MAX: Final = 1_024
"""The length of a name or pattern in a subscription."""
GROUP_COMMIT_POSITIONS_MAX: Final = 10_000
SESSION_TIMEOUT_MS_MIN: Final = 1_000
SESSION_TIMEOUT_MS_MAX: Final = 3_600_000
REBALANCE_TIMEOUT_MS: Final = 5 * 60_000
"""A group excludes a member that has not given up a revoked partition after this time."""

# The event store
STREAM_NAME_CHARS_MAX: Final = 255
EVENTS_PER_APPEND_MAX: Final = 3_000
"""The ids of these events have to fit the annotation of one frame."""
STREAMS_PER_APPEND_MAX: Final = 100
EVENT_STREAMS_CACHED: Final = 131_072
"""The streams that a shard keeps in memory, in all its partitions together."""
EVENT_IDS_REMEMBERED: Final = 65_536
"""The newest event ids of each partition. A repeated append of these events is recognised, whatever
version it expects."""
EVENT_READ_BYTES_MAX: Final = 4 * MIB
"""Frames of a stream in one reply. The client requests the rest."""
EVENT_READS_WAITING_MAX: Final = 1_000
"""Reads of streams that may wait in one shard until its index has the requested events."""

# Delayed messages
MESSAGE_DELAY_MS_MAX: Final = 10 * 366 * 24 * 3_600_000
DELAYED_CANCELLED_KEPT_MS: Final = 24 * 3_600_000
"""For so long after its time, it is remembered that a message was cancelled."""
DELAYED_LIST_MAX: Final = 1_000
"""Messages in one page of a list."""

# Persistent subscriptions
ACK_TIMEOUT_MS_MIN: Final = 100
ACK_TIMEOUT_MS_MAX: Final = 12 * 3_600_000
NACK_DELAY_MS_MAX: Final = 30 * 24 * 3_600_000
SUBSCRIPTION_IN_FLIGHT_MAX: Final = 10_000
"""Messages that one consumer may hold, or settle in one request."""
SUBSCRIPTION_UNSETTLED_MAX: Final = 100_000
"""Messages of one subscription that were delivered and are not settled."""
SUBSCRIPTION_PARKED_MAX: Final = 100_000
SUBSCRIPTION_READY_MAX: Final = 20_000
"""Messages that a coordinator knows before it delivers them. One more announcement of prefetched
messages for each partition may exceed this.
"""
SUBSCRIPTION_STALLED_MAX: Final = 1_000_000
"""The events that may wait behind parked ones, beside those. Each takes about 100 bytes."""
SUBSCRIPTION_REPORT_OFFSETS_MAX: Final = 4_096
SUBSCRIPTION_CONSUMERS_MAX: Final = 1_000
SUBSCRIPTION_SESSIONS_KEPT: Final = 1_000
"""Consumers whose last settling request is remembered, so that a retry is recognised."""
SUBSCRIPTION_PERIODS_KEPT: Final = 16
"""Resets of a queue that are remembered, so that a replay repeats no job that they have done."""
SUBSCRIPTIONS_DELETED_KEPT: Final = 1_000
"""Deleted queues whose replays a coordinator remembers for the next queue of the same name."""
SUBSCRIPTION_REMEMBERED_RUNS_MAX: Final = 10_000
"""The ranges of offsets that are remembered of one queue's resets, and of its replays."""
SUBSCRIPTION_INHERITED_MAX: Final = 500
"""The ranges and parked messages that a renamed queue takes over in one request."""
DEAD_LETTER_ID_NAME_CHARS: Final = 100
"""So much of the names of a topic and a queue is in the transactional id of their dead letters."""
SUBSCRIPTION_DEAD_LETTERS_MAX: Final = 500
"""Dead letters that are written in one transaction."""
SUBSCRIPTION_FORMER_DEAD_LETTERS_KEPT: Final = 8
"""Earlier dead letter topics of a queue, whose letters it still lists."""
SUBSCRIPTION_DEFINITION_CHARS_MAX: Final = 200_000
SUBSCRIPTION_REASON_CHARS_MAX: Final = 500
SUBSCRIPTION_TRACE_CHARS_MAX: Final = 8_000
SUBSCRIPTION_TRACES_MAX: Final = 10_000
"""Tracebacks that wait for their dead letters. Further letters have the error alone."""
SUBSCRIPTION_LANES_MAX = 100_000
"""The keys whose waiting messages a queue with tasks or limits knows, once for each priority."""
SUBSCRIPTION_BACKLOG_BYTES_MAX = 16 * MIB
"""The index of those messages, which mostly has two bytes for each."""
SUBSCRIPTION_STARTS_MAX: Final = 500_000
"""The recent handler starts that a rate limit for keys remembers. Further messages wait."""

# Tasks
TASK_VALUE_BYTES_MAX: Final = 4_000_000
"""A result, or a task that goes through its coordinator, whose frame has it twice."""
TASK_PROGRESS_BYTES_MAX: Final = 256 * KIB
TASKS_AT_ONCE_MAX: Final = 1_000
"""The tasks that one request names."""
TASK_RESULT_MS_DEFAULT: Final = 24 * 3_600_000
TASK_KEPT_MS_MAX: Final = MESSAGE_DELAY_MS_MAX
TASK_NAME_KEPT_MS: Final = 366 * 24 * 3_600_000
"""How long the name of a task is known if its topic keeps messages for ever."""
TASK_FUNCTIONS_COUNTED_MAX: Final = 500
"""The functions of one queue whose runs are counted separately."""
TASK_PURGES_KEPT: Final = 100
TASK_UNFLUSHED_BYTES_MAX: Final = 32 * MIB
"""Results of one topic that wait in memory for their way to disk. Above it, no task begins."""
TASK_UNIQUE_NAMES_MAX: Final = 200_000
"""The unique names of one topic that have an unfinished task."""
TASK_CANCELLED_RUNS_MAX: Final = 100_000
"""The ranges of cancelled tasks, and of succeeded ones, that are remembered of one partition."""
TASKS_WATCHED_MAX: Final = 500_000
"""The tasks of one topic for which clients wait."""
WORKFLOW_ENTRIES_MAX: Final = 20_000
"""The entries in the history of one task with durable steps."""
WORKFLOW_BYTES_MAX: Final = 8 * MIB
WORKFLOW_WAIT_MS_MAX: Final = 5 * 366 * 24 * 3_600_000
"""One sleep or timeout, which has to end long before an entry is forgotten."""
WORKFLOWS_MAX: Final = 1_000_000
"""The tasks of one topic that have a living history or parent."""

# Received bytes that ZeroMQ may hold before the program takes them
READ_AHEAD_BYTES_MAX: Final = 128 * MIB
"""The limit of one connection. A client sends several requests of 4 MiB for each producer."""
READ_AHEAD_BYTES_TOTAL_MAX: Final = 256 * MIB
"""The limit of one listener. Above it, the connection with the most bytes is closed."""
READ_AHEAD_SHARE_MIN: Final = 1 / 10
"""A node with little memory keeps this part of it, which holds two of the largest batches."""
READ_AHEAD_CHECK_MS: Final = 20

# A shard
CONNECTIONS_MAX: Final = 10_000
"""Connections that one shard remembers. The longest idle clients have to repeat the handshake."""
UNMARKED_BYTES_MAX: Final = 32 * KIB
"""Replies to one connection that may wait in ZeroMQ without being counted below."""

# Memory of a shard that clients use. Each kind has four limits: for one client, for all clients,
# for the reserve that every client still has when others have used up the limit for all, and for
# these reserves together. The names of the reserves end in `_OWN`.
CLIENT_IN_FLIGHT_BYTES_MAX: Final = 32 * MIB
"""Produce requests that wait for their commit. This also limits how long a write waits behind
others. The only request of a client may exceed it."""
SHARD_IN_FLIGHT_BYTES_MAX: Final = 128 * MIB
CLIENT_IN_FLIGHT_BYTES_OWN: Final = 1 * MIB
SHARD_IN_FLIGHT_BYTES_OWN: Final = 64 * MIB
CLIENT_ANSWER_BYTES_MAX: Final = 32 * MIB
"""Replies that are being read from disk or have not left the process."""
SHARD_ANSWER_BYTES_MAX: Final = 128 * MIB
CLIENT_ANSWER_BYTES_OWN: Final = 256 * KIB
SHARD_ANSWER_BYTES_OWN: Final = 128 * MIB
FETCH_ITEMS_WAITING_PER_CLIENT_MAX: Final = 16_384
"""Partitions in fetches that wait for new records."""
FETCH_ITEMS_WAITING_MAX: Final = 131_072
FETCH_ITEMS_WAITING_PER_CLIENT_OWN: Final = 64
FETCH_ITEMS_WAITING_OWN: Final = 65_536
FETCH_ITEMS_IDLE_MAX = 131_072
"""Partitions in fetch sessions between two requests. The readers of the oldest begin new ones."""
FETCHES_WAITING_PER_CLIENT_MAX: Final = 1_024
"""A worker has one for each of its queues."""
CLIENT_WAITING_BYTES_MAX: Final = 1 * MIB
"""Other requests that wait for their reply, measured in memory."""
SHARD_WAITING_BYTES_MAX: Final = 32 * MIB
CLIENT_WAITING_BYTES_OWN: Final = 64 * KIB
SHARD_WAITING_BYTES_OWN: Final = 64 * MIB
SHARD_DRAIN_BYTES: Final = 16 * MIB
SHARD_DRAIN_MESSAGES: Final = 512
SHARD_DRAIN_MS: Final = 20
"""The longest time for messages of one client socket in one turn of the loop."""
FETCHES_PER_TURN: Final = 256
"""Waiting fetches that one turn of the loop checks after new records. The next turn checks the
rest."""
TIMELINE_TERMS_MAX = 64
"""The Raft terms whose times a log remembers, for checkpoints at records that it no longer has."""
LOOK_UPS_PER_TURN: Final = 64
"""Searches for the offset of a time in one turn of the loop. Each reads a part of a file."""
REQUESTS_WAITING_MAX: Final = 4_096
"""Requests of all clients that wait in one shard for metadata, or for a producer id."""
REQUEST_WAIT_MS_MAX: Final = 60_000
LINK_QUEUE_BYTES_MAX: Final = 64 * MIB
CATCH_UP_BYTES_MAX: Final = 16 * MIB
"""The frames that a shard has read from disk for one node, and that are not acknowledged yet."""
TAIL_CACHE_BYTES: Final = 96 * MIB
"""Recent frames of all partitions of one shard, kept in memory."""
TAIL_CACHE_BYTES_MIN: Final = 16 * MIB
SHARD_CACHES_BYTES: Final = 128 * MIB
"""The frames, producers and event streams that one shard keeps in memory together."""

# Raft
MOVE_RATE_DEFAULT: Final = 50 * MIB
"""Bytes per second that a node sends of partitions that move to other nodes."""
MOVE_RATE_MIN: Final = KIB
RAFT_TICK_MS: Final = 50
IDLE_TICK_MS: Final = 3 * RAFT_TICK_MS
"""Waking up is most of what an idle shard costs. A longer pause would look like a stall."""
RAFT_HEARTBEAT_TICKS: Final = 2
RAFT_ELECTION_TICKS_MIN: Final = 10
RAFT_ELECTION_TICKS_MAX: Final = 20
ELECTION_TIMEOUT_MS_DEFAULT: Final = RAFT_ELECTION_TICKS_MIN * RAFT_TICK_MS
ELECTION_TIMEOUT_MS_MIN: Final = 3 * RAFT_HEARTBEAT_TICKS * RAFT_TICK_MS
ELECTION_TIMEOUT_MS_MAX: Final = 30_000
LINK_TIMEOUT_MS_DEFAULT: Final = 1_200
LINK_TIMEOUT_MS_MIN: Final = 1_000
LINK_TIMEOUT_MS_MAX: Final = 2 * ELECTION_TIMEOUT_MS_MAX
RAFT_APPEND_BYTES_MAX: Final = 4 * MIB
RAFT_RESEND_DOUBLINGS_MAX: Final = 4
RAFT_IN_FLIGHT_APPENDS_MAX: Final = 64
RAFT_IN_FLIGHT_BYTES_MAX: Final = 16 * MIB
RAFT_LAZY_ENTRIES: Final = 32
"""A replica that no majority needs gets small entries together, up to this number."""
RAFT_LAZY_BYTES: Final = 64 * KIB

# Storage
FILE_NAME_BYTES_MAX: Final = 255
"""The longest name of a file or folder on nearly every file system."""
SEGMENT_BYTES_MAX: Final = 128 * MIB
JOURNAL_BYTES: Final = 64 * MIB
"""The size to which a journal may grow."""
NEW_JOURNAL_BYTES: Final = 9 * MIB
"""A new journal is filled with zeros, so that writes there are fast. Most shards write less between
two checkpoints. On a full disk it cannot grow, and must still hold the largest frame."""
PAGE_CACHE_BYTES_DEFAULT: Final = 16 * MIB
PAGE_CACHE_STEP_BYTES: Final = 4 * MIB
"""A log releases pages only when it has this many bytes more than it may keep."""
INDEX_INTERVAL_BYTES: Final = 64 * KIB
CHECKPOINT_INTERVAL_MS: Final = 1_000
RESERVE_BYTES: Final = 16 * MIB
SCRUB_BYTES_PER_READ: Final = 1 * MIB
SCRUB_EVERY_MS: Final = 500
"""Each shard checks its stored frames again, at 2 MiB a second at most."""
COMPACTION_MEMORY_BYTES: Final = 32 * MIB
"""The keys that a pass of compaction has in memory, at 24 bytes a record. More go to a file."""
TOMBSTONE_RETENTION_MS_DEFAULT: Final = 24 * 3_600_000
SNAPSHOT_CAPTURES_MAX: Final = 16
"""Snapshots of one shard that other replicas are fetching at the same time."""
SYNC_BEHIND_MS: Final = 100
"""The time between two syncs with `durability = "memory"`. A power cut loses about as much."""
ROUNDS_BEHIND_MAX: Final = 128
"""Group commits that may wait for such a sync."""

# A node and its supervisor
SHARDS_PER_NODE_MAX: Final = 32
NODE_ID_MAX: Final = 999_999
NODES_LOCAL_MAX: Final = 32
"""Nodes that `cluster up` starts on one machine."""
SHARD_STUCK_MS: Final = 2_000
"""A shard whose loop has not turned for this long is reported as stuck."""
SHARD_START_STUCK_MS: Final = 60_000
"""The time after which a shard that does not serve yet counts as stuck. It first replays its
logs."""
RESTART_BACKOFF_MS_MIN: Final = 100
RESTART_BACKOFF_MS_MAX: Final = 5_000
RESTART_BACKOFF_RESET_MS: Final = 30_000
"""After this time without a crash, the back-off of a shard starts again at its minimum."""
RESTART_CONFIG_TRIES_MAX: Final = 10
"""Restarts in a row of a shard that reports wrong settings or ports."""
STEP_ASIDE_MS: Final = 3_000
"""The time that leaders have to transfer leadership before their shard is stopped."""
SHARD_STOP_MS: Final = 5_000
"""The time that a shard has to stop before it is killed."""
NODE_STOP_MS: Final = 12_000
"""The time that a whole node has to stop before it is killed."""
NODE_LOG_BYTES_MAX: Final = 8 * MIB
"""The size of a node's log file. The previous file is kept."""
NODE_LOG_LINE_BYTES_MAX: Final = 16 * KIB
NODE_LOG_QUEUE_LINES: Final = 4_096

# The cluster view: the replicated table of nodes and leases
VIEW_OP_BYTES_MAX: Final = 32 * KIB
"""One command in the log of the cluster view. PySyncObj splits larger ones, and mishandles the
parts."""
VIEW_SNAPSHOT_BYTES_MAX: Final = 16 * MIB
VIEW_NODES_MAX: Final = 256
VIEW_REQUESTS_WAITING_MAX: Final = 64
"""Commands of one node that wait for the log of the cluster view."""
VIEW_ANSWER_BYTES_MAX: Final = 128 * KIB
"""One message between a supervisor and a shard, which is one packet of a socket pair."""
LEASES_MAX: Final = 1_000
LEASE_NAME_CHARS_MAX: Final = 128
"""The length of a lease's name, and of its holder's name."""
LEASE_TTL_MS_MIN: Final = 5_000
LEASE_TTL_MS_MAX: Final = 300_000
LEASE_HOLDER_SHARE: Final = 0.9
"""The share of a lease's duration after which its holder stops, by the holder's own clock."""

# Keys
KEY_FILE_BYTES_MAX: Final = 4 * KIB
KEYS_PER_LIST_MAX: Final = 10_000
"""Public keys in one directory. A node logs an error about more, and ignores these."""
REFUSED_KEYS_LOGGED_MAX: Final = 1_000
"""Refused keys that are remembered, so that each is logged once and not at every attempt."""

# Users
USERS_MAX: Final = 1_000
USER_NAME_CHARS_MAX: Final = 128
PASSWORD_BYTES_MAX: Final = 1 * KIB
QUOTAS_MAX: Final = 4_000
QUOTA_NAME_CHARS_MAX: Final = 255
TOKENS_MAX: Final = 1_000
TOKEN_NOTE_CHARS_MAX: Final = 100
NOTES_MAX: Final = 10_000
NOTES_PER_OWNER_MAX: Final = 200
"""A user's sessions of the dashboard, and again the forms that they have sent. The oldest go."""
NOTE_BYTES_MAX: Final = 2_000

# ACLs ("rules")
RULES_MAX: Final = 40_000
RULES_AT_ONCE_MAX: Final = 400
"""The most ACLs in one request, command, or slice of a snapshot."""
GRANT_BYTES_MAX: Final = 2_000
"""The options of one recorded preset (a role's ACLs). Each topic has a record of its own."""
REVOKED_KEYS_MAX: Final = 100_000
RULE_NAME_BYTES_MAX: Final = 512
RULE_PRINCIPAL_BYTES_MAX: Final = 256

# A client
CLIENT_BUFFER_BYTES_DEFAULT: Final = 64 * MIB
REQUEST_TIMEOUT_MS_DEFAULT: Final = 30_000
LINKS_PER_CLIENT_MAX: Final = 4_096

# Stream processing
STREAM_WINDOW_VALUES_MAX: Final = 1_000_000
"""Single values that one window of one key keeps, unless the window sets another limit."""
STREAM_COLLECTED_MAX: Final = 10_000
"""The values in one result of `Collect`, unless it sets another limit."""
STREAM_CACHE_ENTRIES_MAX: Final = 100_000
"""Unchanged values that one step of a task keeps in memory."""
STREAM_TIMES_MAX: Final = 50_000
"""Due times that one step of a task keeps in memory."""
STREAM_KEYS_REMEMBERED: Final = 65_536
"""Keys whose encoded form a process remembers."""
STREAM_STORE_ROWS_WAITING: Final = 20_000
"""Rows of one task that may wait until they are written to its file."""
STREAM_STORE_BYTES_CACHED: Final = 16 * MIB
"""Pages of one task's file that SQLite keeps in memory."""
STREAM_FILE_NAME_BYTES_MAX: Final = 128
"""The length of the name of an application's folder, and of a task's file in it. SQLite accepts
paths of 512 bytes."""
STREAM_REPARTITIONS_MAX: Final = 1_000
"""The repartition topics of all versions of an application, since its last reset."""
STREAM_RESTORE_ROWS: Final = 200_000
"""Rows of a changelog that are read before they are written to a task's file."""
STREAM_CYCLE_RECORDS_MAX: Final = 20_000
"""Records that are processed between two commits; see `Task.absorbed`."""
STREAM_TERMS_MAX: Final = 20_000
"""Summands ("terms") that a step collects before it adds them to the states of their windows."""
STREAM_BATCH_TERMS_MAX: Final = 500_000
"""The limit on terms within one batch, whose records may each be in thousands of hopping
windows."""
STREAM_PAGE_ROWS: Final = 1_000
"""Rows of a materialized table that a step reads or passes on at once."""
STREAM_VIEW_BEHIND_BYTES: Final = 32 * MIB
"""Committed rows that wait to be written to the file of a task, in a processor with views."""
STREAM_VIEW_BYTES_MIN: Final = 64 * MIB
"""The least memory that DuckDB needs for the views of one task."""
STREAM_MERGED_CHANGES_MAX: Final = 50_000
"""Changes after which a view that is behind shows its next consistent result."""
STREAM_RELEASE_RECORDS: Final = 2_000
"""Records that have waited for a join, and are processed in one go."""

# The gateway for Kafka clients
KAFKA_REQUEST_BYTES_MAX: Final = 60 * MIB
KAFKA_LISTENERS_MAX: Final = 8
"""Addresses of a gateway beside its first one."""
KAFKA_LOGIN_BYTES_MAX: Final = 64 * KIB
"""One request of a client that has not logged in yet."""
KAFKA_REQUEST_ITEMS_MAX: Final = 200_000
"""The items of all arrays in one request. An item takes far more memory than it has bytes."""
KAFKA_BATCH_RECORDS_MAX: Final = 1_000_000
"""Records in one batch, which is the most that librdkafka can be set to."""
KAFKA_FETCH_PARTITIONS_MAX: Final = 262_144
"""Partitions in the fetch sessions that a gateway keeps between their requests."""
KAFKA_WRITES_IN_FLIGHT_MAX: Final = 16
"""Produce requests of one connection that are under way together."""
KAFKA_WRITES_IN_FLIGHT_BYTES_MAX: Final = 8 * MIB
"""No more of them begin while they have so many bytes."""
KAFKA_NAME_BYTES_MAX: Final = 32_767
"""The name of a group, a member or a transactional id: the longest text in Kafka's protocol."""
KAFKA_PARTITIONS_DEFAULT: Final = 1
"""The partitions of a topic that a client creates without giving a number."""
KAFKA_SHARE_SESSIONS_MAX: Final = 2_000
"""Share sessions at one gateway. A member of a share group has one at each node."""
KAFKA_SHARE_PARTITIONS_MAX: Final = 20_000
"""Partitions in one share session."""
KAFKA_GROUPS_MAX: Final = 10_000
"""Groups with members that one gateway coordinates."""
KAFKA_GROUP_BYTES_MAX: Final = 30 * MIB
"""The subscriptions and assignments of all members of a group, which are stored in one frame."""
KAFKA_GROUP_PACKED_BYTES_MAX: Final = 7 * MIB
"""The limit on a group's compressed state."""
KAFKA_GROUP_PLAIN_BYTES_MAX: Final = 1_000 * KIB
"""The limit on a group's state in a cluster that cannot store it compressed yet."""
KAFKA_GROUP_TOPICS_MAX: Final = 10_000
"""The topics that one member subscribes to by name."""
KAFKA_OFFSET_NOTE_BYTES_MAX: Final = 4_096
"""The text that is committed with an offset, as in Kafka."""

# The command line
PUBLISH_ROWS_MAX: Final = 4_000
"""Rows that `aegis publish` has read and not yet published."""
PUBLISH_BYTES_MAX: Final = 64 * MIB
"""The total size of these rows."""
PUBLISH_CHUNK_ROWS: Final = 2_000
"""Rows in one `publish_many`. The next ones are read meanwhile."""

invariant(
    2 * OPEN_TRANSACTIONS_PER_PARTITION_MAX <= PRODUCERS_PER_PARTITION_MAX,
    "a producer with an open transaction is never forgotten",
)
invariant(MESSAGE_BYTES_DEFAULT <= MESSAGE_BYTES_MAX, "the default message fits the largest")
invariant(MESSAGE_BYTES_MAX < BATCH_BYTES_MAX < FRAME_BYTES_MAX, "message < batch < frame")
invariant(
    OPEN_TRANSACTIONS_PER_PARTITION_MAX <= ABORTED_PER_FETCH_MAX,
    "a fetch can name all aborted transactions that include its first offset",
)
invariant(FRAME_BYTES_MAX <= FETCH_BYTES_MAX, "a fetch can carry the largest frame")
invariant(FRAME_BYTES_MAX <= RAFT_IN_FLIGHT_BYTES_MAX, "the largest frame can be replicated")
invariant(FETCH_BYTES_MAX <= REQUEST_BYTES_MAX, "a fetch's answer fits a message")
invariant(FETCH_BYTES_MAX <= CLIENT_ANSWER_BYTES_MAX, "one answer fits a client's share")
invariant(KAFKA_REQUEST_BYTES_MAX < REQUEST_BYTES_MAX, "a gateway can forward any request")
invariant(KAFKA_GROUP_PACKED_BYTES_MAX < BATCH_BYTES_MAX, "a group's members fit a frame")
invariant(KAFKA_GROUP_BYTES_MAX < REPLY_FIELDS_BYTES_MAX < REQUEST_BYTES_MAX, "and a reply")
invariant(REQUEST_BYTES_MAX < READ_AHEAD_BYTES_MAX, "the largest request is never cut")
invariant(REQUEST_BYTES_MAX <= SHARD_IN_FLIGHT_BYTES_OWN, "the largest request fits")
invariant(
    TOPIC_PARTITIONS_MAX <= FETCH_ITEMS_WAITING_PER_CLIENT_MAX,
    "a client may wait for a whole topic",
)
invariant(
    2 * SHARD_DRAIN_MS < RAFT_TICK_MS * RAFT_HEARTBEAT_TICKS,
    "draining the clients' sockets leaves time for a heartbeat",
)
for _client, _all, _own, _all_own in (
    (
        CLIENT_IN_FLIGHT_BYTES_MAX,
        SHARD_IN_FLIGHT_BYTES_MAX,
        CLIENT_IN_FLIGHT_BYTES_OWN,
        SHARD_IN_FLIGHT_BYTES_OWN,
    ),
    (
        CLIENT_ANSWER_BYTES_MAX,
        SHARD_ANSWER_BYTES_MAX,
        CLIENT_ANSWER_BYTES_OWN,
        SHARD_ANSWER_BYTES_OWN,
    ),
    (
        FETCH_ITEMS_WAITING_PER_CLIENT_MAX,
        FETCH_ITEMS_WAITING_MAX,
        FETCH_ITEMS_WAITING_PER_CLIENT_OWN,
        FETCH_ITEMS_WAITING_OWN,
    ),
    (
        CLIENT_WAITING_BYTES_MAX,
        SHARD_WAITING_BYTES_MAX,
        CLIENT_WAITING_BYTES_OWN,
        SHARD_WAITING_BYTES_OWN,
    ),
):
    invariant(2 * _client <= _all, "one client leaves capacity for others")
    invariant(_own <= _client, "a client's own share is a part of what it may have")
    invariant(50 * _own <= _all_own, "many clients find their own share")
invariant(UNMARKED_BYTES_MAX * CONNECTIONS_MAX <= 512 * MIB, "what is not counted is small")
invariant(FEED_MARK_BYTES_MAX + KIB < ANNOTATION_BYTES_MAX, "a feed's position fits a frame")
invariant(
    16 * EVENTS_PER_APPEND_MAX < ANNOTATION_BYTES_MAX, "an append's event ids fit an annotation"
)
invariant(FRAME_BYTES_MAX + MIB // 2 < NEW_JOURNAL_BYTES, "the largest frame fits a new journal")
invariant(FRAME_BYTES_MAX < SEGMENT_BYTES_MAX, "the largest frame fits a segment")
invariant(
    RAFT_HEARTBEAT_TICKS * 3 <= RAFT_ELECTION_TICKS_MIN,
    "two heartbeats may be lost",
)
invariant(RAFT_ELECTION_TICKS_MIN < RAFT_ELECTION_TICKS_MAX, "elections need spread")
invariant(
    RESTART_BACKOFF_MS_MIN < RESTART_BACKOFF_MS_MAX < RESTART_BACKOFF_RESET_MS, "back-off can end"
)
invariant(STEP_ASIDE_MS + SHARD_STOP_MS < NODE_STOP_MS, "a node is killed after its shards")
