"""The topics that the cluster and its libraries keep for themselves, and how each is treated.

A new internal topic is one row of `NAMED`. If applications choose its name, it is one row of
`STORED` instead, and is created with that role.
"""

from __future__ import annotations

import re
from typing import Any, Final, Literal, NamedTuple

from aegis_cluster.limits import MESSAGE_BYTES_MAX

HIDDEN_TOPIC: Final = "(hidden)"
"""Stands for a topic whose name a user may not see. No topic can have this name."""
METADATA_TOPIC: Final = "__cluster"
GROUPS_TOPIC: Final = "__groups"
"""The topic of the consumer groups."""
SUBSCRIPTIONS_TOPIC: Final = "__subscriptions"
"""The topic of the persistent subscriptions."""
TRANSACTIONS_TOPIC: Final = "__transactions"
"""The topic of the state of transactional ids."""
DELAYED_TOPIC: Final = "__later+"
"""The topic of the delayed messages. No user's topic ever had a `+` in its name."""
CDC_TOPIC: Final = "aegis.cdc"
"""The statuses of connectors, their commands, and records of the changes that they have skipped."""
CDC_TOPIC_PREFIX: Final = "aegis.cdc-control."
"""Begins the name of a topic that holds the records of `CDC_TOPIC` for one feed; see
`cdc.control_topic`.
"""
SCHEDULES_PREFIX: Final = "aegis.schedules."
"""Followed by the name of a topic, it names the store of the schedules that publish there."""
CHAOS_PREFIX: Final = "aegis-chaos-"
"""Followed by twelve hexadecimal digits, it names a scratch topic of `aegis cluster chaos`."""
AUDIT_TOPIC: Final = "__audit"
"""Denied requests and administrative changes. Clients may read it as any topic, and only shards
write.
"""
SCHEMAS_TOPIC: Final = "_schemas"
"""The records of the schema registry. Clients may read and add to them, but none is ever removed,
by compaction either: a later record with the same key could make an id stand for another schema."""


class Role(NamedTuple):
    """The purpose of a topic.

    is_listed: people see it as a topic of theirs, and the dashboard offers to publish to it.
    is_readable: clients may read it. Otherwise it holds commands of the shards.
    is_writable: clients may write to it.
    needs_exact_acl: it reveals all users' resources, so no wildcard or prefix grants access.
    replicas: whether their number follows the user, the size of the cluster, or users' topics.
    is_transactional: it can take part in a transaction.
    is_table: a snapshot of its state replaces all earlier log entries.
    forbids_removal: neither retention, compaction nor a request removes a record.
    """

    name: str
    is_listed: bool = False
    is_readable: bool = True
    is_writable: bool = True
    needs_exact_acl: bool = True
    replicas: Literal["user", "cluster", "topics"] = "cluster"
    is_transactional: bool = True
    is_table: bool = False
    forbids_removal: bool = False


USER: Final = Role("user", is_listed=True, needs_exact_acl=False, replicas="user")
PROCESSOR: Final = Role("processor", needs_exact_acl=False, replicas="topics")
SCHEDULES: Final = PROCESSOR._replace(name="schedules")
_COMMANDS: Final = Role("cluster", is_readable=False, is_writable=False, is_table=True)

NAMED: Final = {
    METADATA_TOPIC: _COMMANDS._replace(is_transactional=False),
    GROUPS_TOPIC: _COMMANDS,
    SUBSCRIPTIONS_TOPIC: _COMMANDS,
    TRANSACTIONS_TOPIC: _COMMANDS._replace(is_transactional=False),
    DELAYED_TOPIC: _COMMANDS._replace(is_table=False),
    AUDIT_TOPIC: Role("audit", is_writable=False),
    SCHEMAS_TOPIC: Role("schemas", forbids_removal=True),
    CDC_TOPIC: Role("connectors"),
}
STORED: Final = {role.name: role for role in (USER, PROCESSOR, SCHEDULES)}
"""The roles that are stored as the prefix `ROLE:` of the idempotency token with which a topic was
created. All releases store that token.
"""

IMPORT_TOKEN: Final = "user:kafka "
"""Begins the token of a topic that is a copy from Kafka."""

INTERNAL_TOPICS: Final = tuple(
    name for name, role in NAMED.items() if not role.is_readable and name != METADATA_TOPIC
)
"""The topics of coordinators, which the controller creates on first use."""
TRANSACTIONAL_TOPICS: Final = tuple(t for t in INTERNAL_TOPICS if NAMED[t].is_transactional)


def role_by_name(name: str) -> Role:
    """Return the role for which a name is reserved, or `USER`."""
    return NAMED.get(CDC_TOPIC if name.startswith(CDC_TOPIC_PREFIX) else name, USER)


def role_of(name: str, token: str, settings: Any) -> Role:
    """Return the role of an existing topic, for `TopicInfo.role`."""
    if name == AUDIT_TOPIC and token:  # release 0.2 let users take this name
        return USER
    if (role := role_by_name(name)) is not USER:
        return role
    return STORED.get(token.partition(":")[0]) or guessed_role(name, settings)


def guessed_role(name: str, settings: Any) -> Role:
    """Recognize a processor's topic by its name and settings, since clients before 0.4 store no
    role."""
    if re.fullmatch(r".+\.(progress|questions)", name):
        return PROCESSOR if settings.retention_ms == 3_600_000 else USER
    has_state = re.fullmatch(r".+\.(repartition|changelog(-\d+)?)", name)
    return PROCESSOR if has_state and settings.max_message_bytes == MESSAGE_BYTES_MAX else USER


def is_changelog(info: Any) -> bool:
    """Whether a `TopicInfo` is that of a topic with the state of a processor."""
    if info is None or info.settings.cleanup != "compact":
        return False
    return guessed_role(info.name, info.settings) is PROCESSOR and ".changelog" in info.name


def is_internal_topic(name: str) -> bool:
    """Whether this topic holds commands of the shards, and so does not exist for clients."""
    return name in NAMED and not NAMED[name].is_readable


def is_control_topic(name: str) -> bool:
    """Whether connectors keep their statuses and commands in this topic."""
    return role_by_name(name) is NAMED[CDC_TOPIC]


def is_chaos_topic(name: str) -> bool:
    return re.fullmatch(CHAOS_PREFIX + "[0-9a-f]{12}", name) is not None


def is_table_topic(name: str) -> bool:
    return role_by_name(name).is_table
