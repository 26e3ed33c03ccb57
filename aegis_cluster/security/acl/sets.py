"""ACL presets: the permissions of each role, also on the topics and ids that its client generates.

A feed's control topic holds its connector's state.

Names are written as for people: `orders`, the prefix `orders*`, or `*`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from aegis_cluster.basics.topic_roles import SCHEDULES_PREFIX
from aegis_cluster.ids import AUDIT_TOPIC, SCHEMAS_TOPIC
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.security.acl.model import ANY, BACK_UP, OPERATE, Kind, Operation, Permission

READ = Operation.READ
WRITE = Operation.WRITE
CREATE = Operation.CREATE
_CONFIGS: Final = (Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS)
_ALL_AND_DESCRIBE: Final = (Operation.ALL, Operation.DESCRIBE)
_NAMED: Final = (Kind.TOPIC, Kind.GROUP, Kind.QUEUE, Kind.TRANSACTIONAL_ID, Kind.SUBJECT)
REGISTRY_ID: Final = "schema-registry"
WORKER_IDS: Final = "-/"
"""Follows an application's id in its transactional ids. No id has a slash, so the prefix covers no
other application. The hyphen keeps the ACLs of release 0.3 valid."""

OPERATIONS: Final = {
    Kind.TOPIC: (
        *_ALL_AND_DESCRIBE,
        READ,
        WRITE,
        CREATE,
        Operation.DELETE,
        Operation.ALTER,
        *_CONFIGS,
    ),
    Kind.GROUP: (*_ALL_AND_DESCRIBE, READ, Operation.DELETE, *_CONFIGS),
    Kind.TRANSACTIONAL_ID: (*_ALL_AND_DESCRIBE, WRITE),
    Kind.QUEUE: (*_ALL_AND_DESCRIBE, READ, Operation.ALTER, Operation.DELETE),
    Kind.SUBJECT: (*_ALL_AND_DESCRIBE, READ, WRITE, Operation.DELETE, *_CONFIGS),
    Kind.CLUSTER: (
        *(*_ALL_AND_DESCRIBE, WRITE, CREATE, Operation.ALTER, *_CONFIGS),
        *(Operation.CLUSTER_ACTION, Operation.IDEMPOTENT_WRITE),
    ),
}
"""The operations that mean something for each kind of resource."""


def producer(topics: Sequence[str], transactional_ids: Sequence[str] = ()) -> list[Permission]:
    """A producer may create its topics, as with Kafka's `--producer`, and register their
    schemas."""
    return [
        *_each([WRITE, CREATE], Kind.TOPIC, topics),
        *_each([READ, WRITE], Kind.SUBJECT, _subjects(topics)),
        *_each([WRITE], Kind.TRANSACTIONAL_ID, transactional_ids),
    ]


def scheduler(topics: Sequence[str]) -> list[Permission]:
    """A process that runs schedules. It deletes their earlier states."""
    stores = [SCHEDULES_PREFIX + topic for topic in topics]
    return [
        *_each([WRITE], Kind.TOPIC, topics),
        *_each([READ, WRITE, CREATE, Operation.DELETE], Kind.TOPIC, stores),
    ]


def consumer(
    topics: Sequence[str],
    groups: Sequence[str] = (),
    queues: Sequence[str] = (),
    dead_letters: Sequence[str] = (),
) -> list[Permission]:
    return [
        *_each([READ], Kind.TOPIC, topics),
        *_each([READ], Kind.SUBJECT, _subjects(topics)),
        *_each([READ], Kind.GROUP, groups),
        *_each([READ, Operation.ALTER], Kind.QUEUE, queues),
        *_own_topics(dead_letters),
    ]


def viewer(
    topics: Sequence[str], queues: Sequence[str] = (), dead_letters: Sequence[str] = ()
) -> list[Permission]:
    """A viewer sees messages, tasks and failures, and can neither take nor change any."""
    return [
        *_each([READ], Kind.TOPIC, [*topics, *dead_letters]),
        *_each([READ], Kind.SUBJECT, _subjects(topics)),
        *_each([Operation.DESCRIBE], Kind.QUEUE, queues or [ANY]),
    ]


def processor(
    application_id: str,
    sources: Sequence[str],
    outputs: Sequence[str] = (),
    dead_letters: Sequence[str] = (),
) -> list[Permission]:
    """A processor's changelogs, repartition topics and so on have the names that
    `stream.deployments.layout` gives. The processor reads the table schemas of a feed from that
    feed's control topic.
    """
    return [
        *consumer(sources, [application_id], (), dead_letters),
        *_each([READ], Kind.TOPIC, map(control_topic_of, sources)),
        *producer(outputs, [f"{application_id}{WORKER_IDS}{ANY}"]),
        *_own_topics([f"{application_id}.{ANY}"]),
    ]


def connector(
    feed: str, outputs: Sequence[str] = (), dead_letters: Sequence[str] = ()
) -> list[Permission]:
    """Return a connector's permissions.

    outputs: the topics of an outbox, or those in Debezium's format.
    """
    publishers = [f"cdc-{kind}/{feed}/{ANY}" for kind in ("outbox", "debezium")]
    return [
        *_own_topics([feed, *dead_letters]),
        *_each([READ, WRITE], Kind.TOPIC, [control_topic_of(feed)]),
        *_each([READ], Kind.GROUP, [f"cdc/{feed}", *publishers]),  # the first is its lease
        *producer(outputs, publishers),
    ]


def lease(name: str) -> list[Permission]:
    return [Permission(READ, Kind.GROUP, name)]


def registry() -> list[Permission]:
    """An application that registers schemas without HTTP can change those of all subjects."""
    return [*_own_topics([SCHEMAS_TOPIC]), Permission(WRITE, Kind.TRANSACTIONAL_ID, REGISTRY_ID)]


def backup() -> list[Permission]:
    return [BACK_UP]


def monitor() -> list[Permission]:
    """A monitor sees states, lags and settings, and no messages."""
    seeing = [Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS]
    return [
        *(Permission(operation, Kind.CLUSTER) for operation in seeing),
        *(Permission(op, kind, ANY) for kind in _NAMED for op in seeing if op in OPERATIONS[kind]),
        *_each([Operation.DESCRIBE], Kind.TOPIC, [AUDIT_TOPIC, SCHEMAS_TOPIC]),
    ]


def operator() -> list[Permission]:
    """An operator can neither read nor delete messages, nor give itself the permission."""
    return [
        *monitor(),
        OPERATE,  # change nodes and move replicas
        Permission(Operation.ALTER_CONFIGS, Kind.CLUSTER),
        *_each([Operation.ALTER, Operation.ALTER_CONFIGS], Kind.TOPIC, [ANY]),
        Permission(Operation.ALTER, Kind.QUEUE, ANY),  # pause queues, and set their limits
    ]


def admin() -> list[Permission]:
    return [
        Permission(Operation.ALL, Kind.CLUSTER),
        *(Permission(Operation.ALL, kind, ANY) for kind in _NAMED),
    ]


class Preset(NamedTuple):
    """An option of `aegis acl add`.

    needs: gets the option's value, if it has a `metavar`, and then the names for each of its
        `resources`.
    """

    needs: Callable[..., list[Permission]]
    help: str
    resources: tuple[str, ...] = ()
    metavar: str = ""


PRESETS: Final = {
    "producer": Preset(producer, "a producer for --topic", ("topic", "transactional_id")),
    "consumer": Preset(
        consumer,
        "a consumer of --topic, by --group or --queue",
        ("topic", "group", "queue", "dead_letter"),
    ),
    "viewer": Preset(
        viewer,
        "looking at the messages, tasks and failures of --topic",
        ("topic", "queue", "dead_letter"),
    ),
    "processor": Preset(
        processor, "a processor of --topic", ("topic", "output", "dead_letter"), "APPLICATION_ID"
    ),
    "connector": Preset(connector, "the connector of a feed", ("output", "dead_letter"), "FEED"),
    "scheduler": Preset(scheduler, "the schedules of --topic", ("topic",)),
    "lease": Preset(lease, "the holder of a lease", (), "NAME"),
    "registry": Preset(registry, "registering any schema without HTTP"),
    "backup": Preset(backup, "backups, which read everything"),
    "monitor": Preset(monitor, "status, lags and metrics, without messages"),
    "operator": Preset(
        operator, "a monitor that also changes nodes, topic settings and quotas, and pauses queues"
    ),
    "admin": Preset(admin, "full access"),
}


def _own_topics(names: Sequence[str]) -> list[Permission]:
    return _each([READ, WRITE, CREATE], Kind.TOPIC, names)


def _subjects(topics: Sequence[str]) -> list[str]:
    """Return the schema subjects that serializers use by default."""
    return [
        subject
        for topic in topics
        for subject in ([topic] if topic.endswith(ANY) else [f"{topic}-key", f"{topic}-value"])
    ]


def _each(operations: Sequence[Operation], kind: Kind, names: Iterable[str]) -> list[Permission]:
    return [Permission(operation, kind, name) for name in names for operation in operations]
