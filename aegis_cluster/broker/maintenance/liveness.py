"""Detects which other shards work, which are stuck, and which are only busy.

The idea: an open connection proves nothing, because other threads answer its pings. So each shard's
own loop sends its state to all linked shards once a second, and their loops reply. A shard that
does not reply loses its link until it does. A shard whose own messages stop counts as lost for
Raft, which wakes the idle Raft groups that it leads.

A shard whose loop runs late, or that sends much data, says that it is *busy*. Its heartbeats may
then come late, so Raft's timers run slower here until no shard is busy. A shard also says if its
node is *lossy* (`packet_loss`), and others then lead in its place.

The rule it protects: a stuck shard loses its leadership, and an overloaded one keeps it. A wrong
judgement costs time, never a record.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.broker.network.packet_loss import PacketLoss
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.peers import ShardState
from aegis_cluster.wire.protocol import Reply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.disks import Disks
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.errors import AegisError
    from aegis_cluster.ids import Member

CHECK_EVERY_MS: Final = 250
COUNTED_MS_MAX: Final = 400
"""No more of the time between two checks counts, since our own pause says nothing about others."""
ANNOUNCE_EVERY_MS: Final = 1_000
ANNOUNCE_OFTEN_EVERY_MS: Final = 250
"""The interval of announcements for a shard that is busy, or suspects packet loss."""
LATE_MS: Final = RAFT_TICK_MS
LATE_AGAIN_MS: Final = 3_000
"""One late tick is a pause. Another one within this time shows overload."""
BUSY_MS: Final = 10_000
"""A shard stays busy for this time after the last sign of overload."""

log = logging.getLogger(__name__)


class Replicas(Protocol):
    """Passes changes of links on to the Raft replicas."""

    def link_up(self, key: PeerKey, member: Member) -> None: ...

    def link_lost(self, key: PeerKey, member: Member) -> None: ...

    def peer_connected(self, key: PeerKey, member: Member) -> None: ...


class Liveness:
    """Tracks the event loops of the other shards, and announces the state of this shard's loop."""

    def __init__(self, env: Environment, replicas: Replicas, disks: Disks) -> None:
        self._env = env
        self._replicas = replicas
        self._disks = disks
        self._stuck_ms = env.context.timeouts.stuck_ms
        self.clock_ms = 0
        """The time in which this shard's own loop has run."""
        self._checked_ms = env.now_ms
        self._announced_ms = env.now_ms - ANNOUNCE_EVERY_MS
        self._announced_full = False
        self._answered_ms: dict[PeerKey, int] = {}
        """For each link that is up, when it has last brought a reply."""
        self._heard: dict[PeerKey, tuple[int, Member]] = {}
        """When each shard has last sent something on a connection of its own."""
        self._silent: set[PeerKey] = set()
        """The shards that were heard, and have fallen silent."""
        self._busy_shards: set[PeerKey] = set()
        self._lossy_shards: set[PeerKey] = set()
        self._loss = PacketLoss(env.now_ms)
        self._late_ms = self._busy_until_ms = env.now_ms - LATE_AGAIN_MS
        env.registry.register(
            peer_handlers={ShardState: self._state_heard},
            jobs=[(CHECK_EVERY_MS, self._check_liveness)],
        )

    # ---- overload

    @property
    def is_busy(self) -> bool:
        """Whether this shard was overloaded lately."""
        return self._env.now_ms < self._busy_until_ms

    @property
    def needs_longer_timeouts(self) -> bool:
        """Whether this shard or a linked one is busy."""
        return self.is_busy or bool(self._busy_shards)

    def note_tick(self, late_ms: int) -> None:
        """Note how long after its time a tick of the shard has come."""
        if late_ms >= LATE_MS:
            if self._env.now_ms - self._late_ms < LATE_AGAIN_MS:
                self.become_busy()
            self._late_ms = self._env.now_ms

    def become_busy(self) -> None:
        """Note a sign of overload. The others hear of the first one at once."""
        was_busy = self.is_busy
        self._busy_until_ms = self._env.now_ms + BUSY_MS
        if not was_busy:
            self._announce_to_all()

    # ---- packet loss

    @property
    def is_lossy_here(self) -> bool:
        return self._loss.is_lossy(self._env.now_ms)

    @property
    def is_lossy_alone(self) -> bool:
        """Whether only this node is lossy, so that the others are better off without it."""
        here = self._env.own_peer_key.node
        return self.is_lossy_here and all(key.node == here for key in self._lossy_shards)

    def is_lossy(self, key: PeerKey) -> bool:
        """Whether another shard has last said so of its node."""
        return key in self._lossy_shards

    def _time_round_trip(self, key: PeerKey, asked_ms: int) -> None:
        if self.is_busy or key in self._busy_shards or key.node == self._env.own_peer_key.node:
            return  # overload delays replies too
        was_lossy = self.is_lossy_here
        linked = {other.node for other in self._answered_ms} - {self._env.own_peer_key.node}
        self._loss.note(key.node, asked_ms, self._env.now_ms, linked)
        if self.is_lossy_here and not was_lossy:
            self._announce_loss()

    def note_unheard_majority(self) -> None:
        """Note that a leader here has stepped down, although its links are up."""
        if self.needs_longer_timeouts:
            return
        was_lossy = self.is_lossy_here
        self._loss.note_silence(self._env.now_ms)
        if not was_lossy:
            self._announce_loss()

    def _announce_loss(self) -> None:
        log.warning(
            "Replies from most other nodes come late, so this node's network seems to lose packets."
            " Other nodes lead its partitions meanwhile."
        )
        self._announce_to_all()

    # ---- our links

    def link_up(self, key: PeerKey, member: Member) -> None:
        log.info("Linked to node %s, shard %s.", key.node, key.shard)
        self._silent.discard(key)
        if key != self._env.own_peer_key:  # a message to this node's earlier incarnation opens one
            self._answered_ms[key] = self.clock_ms
            self._announce(key)
        self._replicas.link_up(key, member)

    def link_lost(self, key: PeerKey, member: Member) -> None:
        log.info("Lost the link to node %s, shard %s.", key.node, key.shard)
        self._answered_ms.pop(key, None)
        self._heard.pop(key, None)
        self._busy_shards.discard(key)
        self._replicas.link_lost(key, member)

    def _announce_to_all(self) -> None:
        env = self._env
        self._announced_ms = env.now_ms
        self._announced_full = env.store.space.is_full
        for key in list(self._answered_ms):
            self._announce(key)

    def _announce(self, key: PeerKey) -> None:
        env = self._env
        is_full = env.store.space.is_full
        sync_ms = self._disks.sync_ms
        state = ShardState(is_full, sync_ms, self.is_busy, self.is_lossy_here)
        done = partial(self._answered, key, env.now_ms)
        env.call(key, state, done, wait_ms=self._stuck_ms)

    def _answered(self, key: PeerKey, asked_ms: int, reply: Reply | AegisError) -> None:
        if isinstance(reply, Reply) and key in self._answered_ms:
            self._answered_ms[key] = self.clock_ms
            self._time_round_trip(key, asked_ms)

    # ---- their links

    def heard(self, client: Client) -> PeerKey:
        """Note a message from the loop of another shard, and return that shard."""
        key = client.peer
        member = client.member
        assert key is not None, "a peer has greeted"
        assert member is not None, "a peer has greeted"
        self._heard[key] = (self.clock_ms, member)
        if key in self._silent:
            self._silent.remove(key)
            if self._env.links.is_up(key):
                log.info("Node %s, shard %s is heard again.", key.node, key.shard)
                self._replicas.link_up(key, member)
        if not client.was_heard:
            client.was_heard = True
            self._replicas.peer_connected(key, member)
        return key

    def _state_heard(self, exchange: Exchange, state: ShardState) -> None:
        key = self.heard(exchange.client)
        if state.is_busy:
            self._busy_shards.add(key)
        else:
            self._busy_shards.discard(key)
        if state.is_lossy:
            self._lossy_shards.add(key)
        else:
            self._lossy_shards.discard(key)
        exchange.reply(EmptyReply())
        self._disks.heard(key, full=state.full, sync_ms=state.sync_ms)

    # ---- regular work

    def _check_liveness(self) -> None:
        env = self._env
        self.clock_ms += min(env.now_ms - self._checked_ms, COUNTED_MS_MAX)
        self._checked_ms = env.now_ms
        since_ms = self.clock_ms - self._stuck_ms
        for key in [key for key, at_ms in self._answered_ms.items() if at_ms <= since_ms]:
            self._give_up_link(key)
        for key in [key for key, (at_ms, _) in self._heard.items() if at_ms <= since_ms]:
            self._miss(key)
        is_often = self.is_busy or self._loss.is_suspected(env.now_ms)
        every_ms = ANNOUNCE_OFTEN_EVERY_MS if is_often else ANNOUNCE_EVERY_MS
        if (
            env.now_ms - self._announced_ms >= every_ms
            or env.store.space.is_full != self._announced_full
        ):
            self._announce_to_all()

    def _give_up_link(self, key: PeerKey) -> None:
        log.warning(
            "Node %s, shard %s is connected, but has not answered for %.1f s. It is stuck, perhaps"
            " on its disk. Other replicas take over until it answers.",
            key.node,
            key.shard,
            self._stuck_ms / 1_000,
        )
        self._env.links.suspend(key)

    def _miss(self, key: PeerKey) -> None:
        _, member = self._heard.pop(key)
        self._silent.add(key)
        self._busy_shards.discard(key)
        if self._env.links.is_up(key):
            log.warning(
                "Nothing has come from node %s, shard %s for %.1f s. It is stuck, or its"
                " connections to this node are blocked. Other replicas take over meanwhile.",
                key.node,
                key.shard,
                self._stuck_ms / 1_000,
            )
        self._replicas.link_lost(key, member)
