"""Takes out of replies what their receiver may not see. Each function changes one type of reply."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.security.acl.model import ADMINISTER, CLUSTER_NAME, Kind, Operation, Permission
from aegis_cluster.security.acl.redaction import REDACTED, visible_damage
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS
from aegis_cluster.wire.messages.users import User
from aegis_cluster.wire.report_rights import visible_part

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.security.acl.authorizer import Authorizer
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.wire.messages import (
        delayed,
        erasure,
        records,
        recovery,
        subscription_admin,
        subscriptions,
        transactions,
    )
    from aegis_cluster.wire.messages import groups as of_groups
    from aegis_cluster.wire.messages import moves as of_moves
    from aegis_cluster.wire.messages.reports import Reports
    from aegis_cluster.wire.messages.users import Users

    ReplyFilter = Callable[["Visibility", Any], None]


class Visibility(NamedTuple):
    """The resources that one caller may see."""

    authorizer: Authorizer
    caller: Caller
    table: MetadataTable

    def sees(self, kind: Kind, name: str = CLUSTER_NAME) -> bool:
        return self.authorizer.sees(self.caller, kind, name)

    def topic(self, name: str) -> bool:
        return self.authorizer.sees_topic(self.caller, name)

    @property
    def sees_all(self) -> bool:
        """Whether it may get free text that may mention any topic."""
        return self.authorizer.permits(self.caller, ADMINISTER) or all(
            map(self.topic, self.table.topics)
        )


def positions(visibility: Visibility, reply: of_groups.GroupPositions) -> None:
    reply.has_hidden = not all(visibility.topic(row.topic) for row in reply.positions)
    reply.positions = tuple(row for row in reply.positions if visibility.topic(row.topic))


def group(visibility: Visibility, reply: of_groups.GroupState) -> None:
    if reply.share_topics:
        reply.has_hidden = not all(map(visibility.topic, reply.share_topics))
        reply.share_topics = tuple(filter(visibility.topic, reply.share_topics))
    for member in reply.members:
        member.topics = tuple(name for name in member.topics if visibility.topic(name))
        for by_topic in (
            member.assigned_by_topic,
            member.revoking_by_topic,
            member.target_by_topic,
        ):
            for name in [name for name in by_topic if not visibility.topic(name)]:
                del by_topic[name]
                reply.has_hidden = True


def described_groups(visibility: Visibility, reply: of_groups.DescribedGroups) -> None:
    """Filter the groups' contents. The handler has already left out the hidden groups."""
    for row in reply.groups:
        group(visibility, row.state)
        positions(visibility, row.offsets)


def groups(visibility: Visibility, reply: of_groups.ListedGroups) -> None:
    reply.groups = tuple(row for row in reply.groups if visibility.sees(Kind.GROUP, row.name))
    for row in reply.groups:
        row.hosted = b""  # the Kafka gateway's state of the group, which may name topics


def reports(visibility: Visibility, reply: Reports) -> None:
    def permits(operation: Operation, kind: Kind, name: str) -> bool:
        return visibility.authorizer.permits(visibility.caller, Permission(operation, kind, name))

    reply.rows = tuple(seen for row in reply.rows if (seen := visible_part(row, permits)))


def awaited(visibility: Visibility, reply: erasure.ErasureState) -> None:
    for row in reply.awaited:
        is_group = row.kind in (*GROUP_BASED_KINDS, "workers")
        is_hidden = is_group and not visibility.sees(Kind.GROUP, row.name)
        if is_hidden or (row.kind == "topic" and not visibility.topic(row.name)):
            row.name = HIDDEN_TOPIC


def dead_letter(
    visibility: Visibility,
    reply: subscriptions.OpenReply | subscriptions.PollReply | subscription_admin.SubscriptionState,
) -> None:
    if reply.rules.dead_letter and not visibility.topic(reply.rules.dead_letter):
        reply.rules.dead_letter = HIDDEN_TOPIC


def dead_letters(
    visibility: Visibility, reply: subscriptions.OpenReply | subscription_admin.SubscriptionState
) -> None:
    dead_letter(visibility, reply)
    reply.former_dead_letters = tuple(filter(visibility.topic, reply.former_dead_letters))


def queues(visibility: Visibility, reply: subscription_admin.ListedSubscriptions) -> None:
    reply.subscriptions = tuple(
        row
        for row in reply.subscriptions
        if visibility.sees(Kind.QUEUE, row.name) and visibility.topic(row.topic)
    )
    reply.unclaimed = tuple(row for row in reply.unclaimed if visibility.topic(row.topic))
    reply.deleted = tuple(
        row
        for row in reply.deleted
        if visibility.sees(Kind.QUEUE, row.name) and visibility.topic(row.topic)
    )


def waiting(visibility: Visibility, reply: delayed.Counts) -> None:
    reply.topics = [row for row in reply.topics if visibility.topic(row.topic)]


def transaction(visibility: Visibility, reply: transactions.TransactionState) -> None:
    reply.parts = tuple(part for part in reply.parts if visibility.topic(part.topic))


def status(visibility: Visibility, reply: records.Status) -> None:
    """Hidden partitions lose their names and sizes, but stay: a health check has to cover them."""
    blank = dict.fromkeys(("partition", "log_start", "high_watermark", "last_stable", "bytes"), 0)
    tiers = dict.fromkeys(("local_start", "remote_bytes", "upload_bytes"))
    reply.replicas = [
        row
        if visibility.topic(row.topic)
        else replace(row, topic=HIDDEN_TOPIC, compaction=None, records_end=None, **blank, **tiers)
        for row in reply.replicas
    ]
    reply.damaged = [
        visible_damage(row, visibility.topic, lambda: visibility.sees_all) for row in reply.damaged
    ]
    if reply.hidden is not None:
        hidden = (
            info for name, info in visibility.table.topics.items() if not visibility.topic(name)
        )
        placed = (partition for info in hidden for partition in info.partitions)
        reply.hidden = [(row.log_id, [node for node, _ in row.replicas]) for row in placed]
    if not visibility.sees(Kind.CLUSTER):
        reply.identity |= {"scrub": None, "machine": None, "tables": None, "remote_storage": None}


def inventory(visibility: Visibility, reply: recovery.ShardInventory) -> None:
    """A recovery needs only the ids of the logs."""
    for row in reply.replicas:
        if not visibility.topic(row.topic):
            row.topic = HIDDEN_TOPIC


def view(visibility: Visibility, reply: records.View) -> None:
    leases = reply.view.get("leases", ())
    reply.view["leases"] = [lease for lease in leases if visibility.sees(Kind.GROUP, lease[0])]


def moves(visibility: Visibility, reply: of_moves.Moves) -> None:
    reply.moves = [row if visibility.topic(row.topic) else row.anonymous() for row in reply.moves]
    if any(node.waits for node in reply.nodes) and not visibility.sees_all:
        for node in reply.nodes:
            node.waits = [REDACTED] if node.waits else []


def users(visibility: Visibility, reply: Users) -> None:
    """A credential lets its reader guess at the password, so only administrators get it."""
    if not visibility.authorizer.permits(visibility.caller, ADMINISTER):
        reply.users = [User(user.name, []) for user in reply.users]
