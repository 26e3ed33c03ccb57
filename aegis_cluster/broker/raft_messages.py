"""Exchanges Raft messages between the replicas of this shard and those of other shards.

The rule it protects: a message is attributed to the node incarnation that said hello on its
connection. Only members of a partition and registered nodes are heard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.reconcile.members import is_first_successor, is_preferred_leader
from aegis_cluster.ids import METADATA_LOG, LogId, Member, NodeId
from aegis_cluster.raft.codec import message_from_fields, message_to_fields
from aegis_cluster.raft.messages import (
    AppendRequest,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from aegis_cluster.wire.messages.peers import SendRaft
from aegis_cluster.wire.protocol import buffer_at

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.network.violations import ViolationLog
    from aegis_cluster.broker.replica.campaigns import Campaigns
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.raft.messages import Message as RaftMessage

_URGENT: Final = frozenset(
    {Heartbeat, HeartbeatReply, PreVoteRequest, PreVoteReply, VoteRequest, VoteReply, TimeoutNow}
)
"""The messages that decide who leads. They must not wait behind data."""


@dataclass(slots=True, eq=False)
class RaftMessages:
    """Sends and receives the Raft messages of one shard.

    join_metadata: opens a replica of the metadata log `__cluster/0`, if this shard may have one.
    heard: notes a sign of life from another shard.
    """

    env: Environment
    campaigns: Campaigns
    violations: ViolationLog
    join_metadata: Callable[[Member], Partition | None]
    heard: Callable[[Client], object]
    _routes: dict[tuple[NodeId, LogId], PeerKey] = field(default_factory=dict)
    """The shards of the replicas that were sent to since the metadata has last changed."""

    def __post_init__(self) -> None:
        self.env.registry.register(peer_handlers={SendRaft: self.receive})

    def metadata_changed(self) -> None:
        self._routes.clear()

    def send(
        self, log_id: LogId, recipient: Member, message: RaftMessage, frames: bytes | None
    ) -> None:
        """Queue a message and its frames for the recipient's shard."""
        env = self.env
        key = self._routes.get((recipient.node, log_id))
        if key is None:
            key = env.shard_of(recipient.node, log_id)
            env.ensure_link(key)
            if key in env.links:  # otherwise its address is not known yet
                self._routes[recipient.node, log_id] = key
        fields = message_to_fields(message)
        is_urgent = type(message) in _URGENT
        env.links.queue_raft(
            key, recipient, log_id=log_id, fields=fields, frames=frames, is_urgent=is_urgent
        )

    def receive(self, exchange: Exchange, request: SendRaft) -> None:
        """Handle the Raft messages that another shard has sent in one turn of its event loop."""
        sender = exchange.client.member
        parts = exchange.request.parts
        partitions = self.env.partitions
        assert sender is not None, "a peer has greeted"
        self.heard(exchange.client)
        for item in request.messages:
            frames = None if item.part < 0 else buffer_at(parts, item.part, "frames")
            partition = partitions.get(item.log)
            if partition is None and item.log == METADATA_LOG:
                partition = self.join_metadata(sender)
            if partition is None:
                continue
            if sender in partition.replica.voters or self._knows(sender, partition):
                message = message_from_fields(item.fields)
                is_cut_off = sender in partition.replica.links_lost
                if not (is_cut_off and self._is_unanswerable(sender, message, partition)):
                    partition.receive(sender, message, frames)
                    partition.due()  # schedules the replica's next step
            else:
                self.violations.say(
                    "Ignored a Raft message for %s: its sender, node %s, is neither a member nor"
                    " registered.",
                    partition.name,
                    sender.node,
                )

    def _is_unanswerable(self, sender: Member, message: RaftMessage, partition: Partition) -> bool:
        """Whether a leader's message cannot be answered, because our own link to it is lost. It
        would only keep a leader in office that can commit nothing."""
        links = self.env.links
        key = self.env.shard_of(sender.node, partition.log_id)
        is_lost = key in links and not links.is_up(key)  # a missing link is opened by the answer
        return is_lost and isinstance(message, (Heartbeat, AppendRequest))

    def _knows(self, sender: Member, partition: Partition) -> bool:
        """Whether the sender may be a member of the partition.

        For `__cluster/0` every sender is accepted, because only that log itself records who has
        joined it.
        """
        registered = self.env.metadata.nodes.get(sender.node)
        return (
            (registered is not None and registered.incarnation == sender.incarnation)
            or partition.log_id == METADATA_LOG
            or sender in partition.replica.membership.members
        )

    # ---- links

    def link_up(self, key: PeerKey, member: Member) -> None:
        for partition in self._shared_with(key, member):
            partition.replica.link_up(member)
            if partition.replica.leader is None and is_preferred_leader(self.env, partition):
                self.campaigns.want(partition)
            partition.due()

    def link_lost(self, key: PeerKey, member: Member) -> None:
        for partition in self._shared_with(key, member):
            had_led = partition.replica.leader == member
            partition.replica.link_lost(member)
            if had_led and is_first_successor(self.env, partition, member):
                self.campaigns.want(partition)
            partition.due()

    def peer_connected(self, key: PeerKey, member: Member) -> None:
        """Wake the quiet leaders that a member out of their reach may have replaced. The peer's
        notice of that election would have been lost with its last connection."""
        for partition in self._shared_with(key, member):
            replica = partition.replica
            if replica.quiet and replica.leadership is not None and replica.links_lost - {member}:
                replica.leadership.wake()
                partition.due()

    def _shared_with(self, key: PeerKey, member: Member) -> list[Partition]:
        """Return our replicas that have a counterpart in that shard."""
        return [
            partition
            for partition in self.env.partitions.values()
            if member in partition.replica.membership.members
            and self.env.shard_of(member.node, partition.log_id) == key
        ]
