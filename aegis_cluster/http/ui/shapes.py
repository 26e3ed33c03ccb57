"""The JSON of the dashboard's routes. A figure that is not known is null.

A field `unknown` says what is missing, and why. A lag beside it is a lower bound.
"""

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct

from aegis_cluster.client.message_json import Binary
from aegis_cluster.http.data.shapes import Problem
from aegis_cluster.limits import GROUP_COMMIT_POSITIONS_MAX
from aegis_cluster.monitoring import model
from aegis_cluster.topic_options import OPTIONS, Unit

_Number = Annotated[int, Meta(ge=0, lt=2**62)]


class FormField(Struct):
    """An option of topics, as the forms show it. `unit` is count, duration, size or word."""

    name: str
    label: str
    unit: str
    default: str
    choices: tuple[str, ...]


class Me(Struct):
    """Who asks, and what is switched on. `user` is null without a login. `is_local`: the server is
    `aegis ui`."""

    user: str | None
    version: str
    cluster_id: str
    embedded: bool
    sql: bool
    data: bool
    sees_nodes: bool
    has_acls: bool = False
    may_create: bool = False
    topic_options: list[FormField] = []
    has_logins: bool = False
    is_local: bool = False


class Disk(Struct):
    """The disk with a node's data."""

    free_bytes: int
    total_bytes: int
    is_low: bool


class Node(Struct):
    """A node. It is `alive` if all its shards answer."""

    name: str
    endpoint: str
    alive: bool
    state: str
    version: str | None
    rack: str | None
    leaders: int
    replicas: int
    disk: Disk | None


class Cluster(Struct):
    """The nodes, and numbers of partitions. `troubled`: some topics that lack a replica.
    `leaderless` and `under_replicated` also count the partitions that the user may not see.
    `attention`, `details`: what is wrong, as in `aegis cluster status`; null until known."""

    controller: str | None
    nodes: list[Node]
    topics: int
    partitions: int
    leaderless: int
    under_replicated: int
    troubled: list[str]
    hidden_partitions: int = 0
    internal_under_replicated: int = 0
    unknown: str | None = None
    attention: list[str] | None = None
    details: list[str] = []


class Point(Struct):
    """New messages in a second, and those that groups have not read. `offline`: `messages` lacks
    partitions without a leader."""

    time_ms: int
    messages: float
    lag: int | None
    unknown: str | None = None
    offline: bool = False


class Rates(Struct):
    """The oldest point first."""

    points: list[Point]


class Move(Struct, rename={"origin": "from"}):
    """A partition that moves between nodes. `stuck`: why it does not go on."""

    topic: str
    partition: int
    origin: list[str]
    to: list[str]
    bytes: int
    bytes_left: int
    stuck: str | None


class Backup(Struct):
    """A backup that is being taken, by a program on the machine `host`."""

    id: str
    host: str


class Work(Struct):
    """`waiting`: the moves that have not begun. `backups`: those that run now."""

    moves: list[Move]
    waiting: int
    bytes_left: int
    rebalancing: bool
    backups: list[Backup]
    unknown: str | None = None
    last_backup_seconds: int | None = None


class TopicRow(Struct):
    """A topic. `messages` counts offsets, also those that compaction has left empty. `table` is
    its name in SQL, or that of the view whose rows it holds."""

    name: str
    table: str
    kind: str
    holds_events: bool
    compacted: bool
    partitions: int
    replicas: int
    messages: int | None
    bytes: int | None
    rate: float
    leaderless: int
    under_replicated: int
    remote_bytes: int | None


class Topics(Struct):
    """A page of `total` topics."""

    total: int
    topics: list[TopicRow]


class PartitionRow(Struct):
    """A partition, with the names of its nodes."""

    partition: int
    leader: str | None
    replicas: list[str]
    in_sync: list[str]
    start: int | None
    end: int | None
    bytes: int | None
    remote_bytes: int | None = None


class May(Struct):
    """The user's permissions on a topic. Feeds, event stores and our own topics take no writes."""

    read: bool
    write: bool


class Reader(Struct, omit_defaults=True):
    """A group, and its lag in one topic."""

    name: str
    lag: int | None
    unknown: str | None = None


class TopicDetails(TopicRow):
    """A topic with its partitions, settings and readers. `options`: as they are written.
    `queues`: their names; null if they are not known."""

    settings: dict[str, Any] | None
    may: May
    partition_list: list[PartitionRow]
    groups: list[Reader]
    unknown: str | None = None
    options: dict[str, str] = {}
    may_alter: bool = False
    may_delete: bool = False
    queues: list[str] | None = None


def _topic_body(name: str, description: str, *required: tuple[str, type]) -> type[Struct]:
    types = {Unit.COUNT: int, Unit.SIZE: str | int}
    optional = [(key, types.get(row.unit, str) | None, None) for key, row in OPTIONS.items()]
    return defstruct(
        name,
        [*optional, *required],
        namespace={"__doc__": description},
        module=__name__,
        forbid_unknown_fields=True,
        kw_only=True,
    )


TopicOptions = _topic_body(
    "TopicOptions",
    'The options of `aegis topic alter`, such as {"retention": "7d"}. Others do not change.',
)
NewTopic = _topic_body(
    "NewTopic", "A topic to create, with the options of `aegis topic create`.", ("name", str)
)


class Done(Struct):
    """A topic, group or queue, and what was done with it."""

    name: str
    done: str


class Content(Struct, kw_only=True):
    """The content of a message. `json`: the payload, or what is `decoded` of it, as exact JSON
    text; null for bytes. `text`: bytes that are UTF-8."""

    key: str | Binary | None
    headers: dict[str, str | Binary]
    payload: Any
    json: str | None
    # "json" marks a payload that only looks like the wrapper for bytes.
    payload_as: Literal["json"] | UnsetType = UNSET
    # Present if the headers have repeated names or null values.
    all_headers: list[tuple[str, str | Binary | None]] | UnsetType = UNSET
    text: str | UnsetType = UNSET
    decoded: Any | UnsetType = UNSET
    decoded_key: Any | UnsetType = UNSET
    # Names the values that JSON has no type for, such as dates.
    types: dict[str, Any] | UnsetType = UNSET
    checksums: dict[str, str] | UnsetType = UNSET


class Shown(Content, kw_only=True):
    """A message, as `aegis find --json` prints it."""

    topic: str
    partition: int
    offset: int
    timestamp: str


class Arrival(Struct, omit_defaults=True):
    """A new message, or the number of offsets that a tail has passed over."""

    message: Shown | None = None
    skipped: int = 0


class Progress(Struct):
    """The offsets that were read, of all."""

    done: int
    total: int


class End(Struct):
    """`complete`: false if the limit has ended the search. `keys`: how many there are. `remarks`:
    why nothing may have matched."""

    matches: int
    complete: bool
    keys: int | UnsetType = UNSET
    remarks: list[str] | UnsetType = UNSET


class Line(Struct):
    """A line of a search, with one of these fields. The last line has `end` or `problem`."""

    progress: Progress | UnsetType = UNSET
    message: Shown | UnsetType = UNSET
    end: End | UnsetType = UNSET
    problem: Problem | UnsetType = UNSET


class Coordinates(Struct, forbid_unknown_fields=True, frozen=True):
    """Where a message is in its topic."""

    partition: _Number
    offset: _Number


class Original(Coordinates, frozen=True):
    """A stored message."""

    topic: str


class Draft(Struct, forbid_unknown_fields=True):
    """A message with one of `payload`, `json` (JSON text) and `text` (bytes, as UTF-8). With
    `like`, what is left out is as in that message, and `json` is encoded as its payload is.
    Otherwise all but {"base64": …} is encoded in the schema of the topic, if that has one."""

    like: Original | None = None
    key: str | Binary | UnsetType | None = UNSET
    headers: dict[str, str | Binary] | UnsetType = UNSET
    payload: Any | UnsetType = UNSET
    payload_as: Literal["json"] | None = None
    json: str | UnsetType = UNSET
    text: str | UnsetType = UNSET
    partition: _Number | None = None


class GroupRow(Struct):
    """A consumer group. `lag_s`: the age of the oldest message that it has not read."""

    name: str
    members: int
    lag: int | None
    lag_s: float | None
    topics: list[str]
    unknown: str | None = None
    type: str | None = None


class Groups(Struct):
    """A page of `total` groups."""

    total: int
    groups: list[GroupRow]
    unknown: str | None = None


class Source(Struct):
    """A partition of a topic."""

    topic: str
    partition: int


class Member(Struct):
    """A member of a group, with the partitions that it reads, gives up and will have."""

    member_id: str
    client: str
    connected: bool
    static: bool
    assigned: list[Source]
    revoking: list[Source]
    target: list[Source]


class Position(Source):
    """The committed offset of a group; -1 if there is none."""

    offset: int
    lag: int | None


class Group(Struct):
    """A consumer group with its members and positions."""

    name: str
    state: str
    epoch: int
    coordinator: str
    members: list[Member]
    positions: list[Position]
    lag: int | None = None
    unknown: str | None = None
    type: str = "consumer"
    may_reset: bool = False


class OffsetMove(Struct, forbid_unknown_fields=True):
    """A group's committed `offset` in a partition, and its `target`. `log` distinguishes the
    partition from that of a recreated topic."""

    topic: str
    partition: _Number
    log: _Number
    offset: _Number | None
    target: _Number
    lag: int | None = None
    target_lag: int | None = None


class ResetPreview(Struct):
    """The changes that a reset would make. A reset is refused while the group has `members`."""

    moves: list[OffsetMove]
    members: int
    remarks: list[str]


class Reset(Struct, forbid_unknown_fields=True):
    """The moves of a preview."""

    moves: Annotated[list[OffsetMove], Meta(min_length=1, max_length=GROUP_COMMIT_POSITIONS_MAX)]


class ShownCommit(Struct):
    """The last transaction of a captured database that a view shows."""

    feed: str
    lsn: str
    timestamp: datetime


class SqlViewRow(Struct):
    """How fresh a materialized view is. `error`: why it keeps an earlier result."""

    name: str
    is_loaded: bool | None = None
    lag_seconds: float | None = None
    lag_records: int | None = None
    error: str | None = None
    commits: list[ShownCommit] = []
    unknown: str | None = None


class SqlViews(Struct):
    """A page of `total` materialized views."""

    total: int
    views: list[SqlViewRow]


class SqlView(Struct):
    """A materialized view. `query` is null until a worker of release 0.6 has run it."""

    status: SqlViewRow
    application: str
    name: str
    query: str | None


class Feed(Struct):
    """A change feed. `status` and `skipped` are as in `aegis cdc status --json`, and need the right
    `read` on its control topic."""

    feed: str
    partitions: int
    records: int | None
    status: dict[str, Any] | None
    skipped: list[dict[str, Any]]
    unknown: str | None = None


class Feeds(Struct):
    """All change feeds."""

    feeds: list[Feed]


class Consumers(Struct):
    """A page of `total` consumers of all kinds, of which `troubled` need attention."""

    total: int
    troubled: int
    consumers: list[model.ConsumerSummary]
    unknown: str | None = None


class Finding(Struct):
    """A reason, and what to do about it."""

    code: str
    what: str
    do: str
    blocks: bool
    who: list[str]


class Explanation(Struct):
    """As `aegis explain --json` prints it."""

    kind: str
    name: str
    blocked: bool
    summary: str
    findings: list[Finding]
    consumer: model.ConsumerSummary | None = None
