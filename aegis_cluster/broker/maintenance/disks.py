"""Tracks whether the disks of this shard and of others are full or slow.

The idea: a shard sends the state of its disk with each heartbeat (`liveness`), and at once when
the disk becomes full or has space again. So a leader sends nothing to a follower whose disk is
full, and leadership moves to nodes with enough space and fast disks (`leadership`).

While a disk is full, users' batches are refused (`DiskFull`, which a client may retry), and
followers do not accept them either. Metadata, membership changes and log starts (entries that
delete old records) continue. If a log has no majority without the full disks, its leader refuses
batches too, and sends what it has accepted before. Otherwise no log start behind those could be
committed to free space.

The rule it protects: this is only advice. Wrong or old information costs time, but never an
acknowledged record.
"""

from __future__ import annotations

import logging
from collections import deque
from statistics import median
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.maintenance.disk_advice import advice_for
from aegis_cluster.broker.majority import node_name
from aegis_cluster.ids import METADATA_LOG, NodeId
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import Member

CHECK_EVERY_MS: Final = 250
VALID_MS: Final = 5_000
"""Older reports are ignored."""
SYNCS_KEPT: Final = 64
SYNCS_MIN: Final = 8
"""The least number of syncs for a judgement."""
SLOW_SYNC_MS: Final = 50
SLOW_FACTOR: Final = 8
"""A disk is slow if its syncs take at least `SLOW_SYNC_MS`, and `SLOW_FACTOR` times as long as
those of its peers."""

log = logging.getLogger(__name__)


class DiskState(NamedTuple):
    """The disk state that one shard has reported."""

    full: bool
    sync_ms: int
    """The 90th percentile of its recent sync times, or 0 if there were too few."""
    at_ms: int


class Disks:
    """The disk states that one shard knows."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._known: dict[PeerKey, DiskState] = {}
        self._syncs: deque[tuple[int, int]] = deque(maxlen=SYNCS_KEPT)
        """The end and duration of each recent sync."""
        self._syncs_seen = 0
        self._waited_ms = 0
        """The time for which a helper thread has been syncing one group commit, as `tick` counts
        it."""
        self._stuck_ms = env.context.timeouts.stuck_ms
        self._was_full = False
        self._holds_back = False
        """Whether any follower gets nothing because its disk is full."""
        env.registry.register(jobs=[(CHECK_EVERY_MS, self.tick)], report=self.report)

    # ---- our own disk

    @property
    def is_stuck_here(self) -> bool:
        """Whether a sync of our own disk has not returned for a long time."""
        return self._waited_ms >= self._stuck_ms

    def note_sync(self, took_ms: int) -> None:
        """Record the duration of a sync on our own disk."""
        self._syncs.append((self._env.now_ms, took_ms))

    @property
    def sync_ms(self) -> int:
        """The 90th percentile of our recent sync times, or 0 if there were too few. While a sync
        is stuck, its time so far."""
        if self.is_stuck_here:
            return self._waited_ms
        since = self._env.now_ms - 2 * VALID_MS
        times = sorted(took for at, took in self._syncs if at >= since)
        return times[len(times) * 9 // 10] if len(times) >= SYNCS_MIN else 0

    @property
    def others_sync_ms(self) -> int:
        """The median of the other shards' sync times, or 0 if none has reported."""
        times = [state.sync_ms for state in self._valid().values() if state.sync_ms]
        return int(median(times)) if times else 0

    @property
    def is_slow_here(self) -> bool:
        """Whether our own disk is far slower than the others."""
        return _is_slow(self.sync_ms, self.others_sync_ms)

    def _why_stuck(self) -> str:
        return (
            f"The disk of {self._env.context.name} has not finished a sync for"
            f" {self._waited_ms // 1_000} s, so other nodes lead its partitions. Check the disk, or"
            " stop the node."
        )

    def _why_full(self) -> str:
        store = self._env.store
        has_free = store.space.free_bytes >= max(
            2 * store.limits.reserve_bytes, store.space.snapshot_space
        )
        left = "free, and refused: a quota?" if has_free else "left"
        return (
            f"The disk of {self._env.context.name} is full"
            f" ({max(store.space.free_bytes, 0) // MIB} MiB {left}): it takes no messages until"
            " there is room. Delete topics, shorten their retention, or make the disk larger."
        )

    # ---- other shards' disks

    def is_full(self, member: Member, partition: Partition) -> bool:
        """Whether the member's shard has reported that its disk is full."""
        state = self._state_of(member, partition)
        return state is not None and state.full

    def is_slow(self, member: Member, partition: Partition) -> bool:
        """Whether the member's disk is slow or unknown."""
        state = self._state_of(member, partition)
        if state is None or state.sync_ms >= self._stuck_ms:
            return True
        return _is_slow(state.sync_ms, self.others_sync_ms)

    def _state_of(self, member: Member, partition: Partition) -> DiskState | None:
        return self._valid().get(self._env.shard_of(member.node, partition.log_id))

    def _valid(self) -> dict[PeerKey, DiskState]:
        since = self._env.now_ms - VALID_MS
        return {key: state for key, state in self._known.items() if state.at_ms >= since}

    def heard(self, key: PeerKey, *, full: bool, sync_ms: int) -> None:
        """Record the disk state that another shard reports."""
        self._known[key] = DiskState(full, sync_ms, self._env.now_ms)
        self._hold_back()

    # ---- regular work

    def tick(self) -> None:
        """Log changes of our disk's state, and hold back followers with full disks."""
        env = self._env
        is_full = self._env.store.space.is_full
        if is_full != self._was_full:
            if is_full:
                log.error("%s %s", self._why_full(), advice_for(env))
            else:
                log.warning("The disk has room again: messages are taken.")
        self._was_full = is_full
        self._follow_sync()
        self._hold_back()

    def _follow_sync(self) -> None:
        rounds = self._env.store.rounds
        was_stuck = self.is_stuck_here
        is_waiting = bool(rounds.open) and rounds.syncs == self._syncs_seen
        self._waited_ms = self._waited_ms + CHECK_EVERY_MS if is_waiting else 0
        self._syncs_seen = rounds.syncs
        if self.is_stuck_here and not was_stuck:
            log.error("%s", self._why_stuck())
        elif was_stuck and not self.is_stuck_here:
            log.warning("The disk answers again.")

    def _hold_back(self) -> None:
        """Stop sending to followers whose disks are full, and resume when they have space."""
        full = frozenset(key.node for key, state in self._valid().items() if state.full)
        self._env.full_nodes = full
        is_full = bool(full)
        if is_full or self._holds_back:
            for partition in self._env.partitions.values():
                if partition.leads and not partition.is_internal:
                    self._hold(partition)
                else:
                    partition.admission.others_are_full = False
        self._holds_back = is_full

    def _hold(self, partition: Partition) -> None:
        replica = partition.replica
        full = [member for member in replica.progress if self.is_full(member, partition)]
        lost = [member for member, progress in replica.progress.items() if progress.link_lost]
        voters = replica.membership.voters
        with_space = [member for member in voters if member not in full and member not in lost]
        are_needed = 2 * len(with_space) <= len(voters) and any(voter in full for voter in voters)
        partition.admission.others_are_full = are_needed
        # Once all records have expired, a follower needs the next entry to delete its last segment.
        has_records = partition.log.begin.offset < partition.log.end.offset
        for member, progress in replica.progress.items():
            frees_space = not has_records and progress.matched < partition.log.last_index
            held = member in full and not (are_needed or frees_space)
            if progress.held != held:
                replica.hold(member, held=held)
                partition.due()  # schedules the replica's next step

    def report(self) -> list[dict[str, Any]]:
        """Return the problems for a status answer: our full disk, and followers with full disks."""
        lacking: dict[NodeId, list[str]] = {}
        if self._holds_back:
            for partition in self._env.partitions.values():
                for member, progress in partition.replica.progress.items():
                    if progress.held or (
                        partition.admission.others_are_full and self.is_full(member, partition)
                    ):
                        lacking.setdefault(member.node, []).append(str(partition.name))
        problems = [("disk", self._why_full())] if self._env.store.space.is_full else []
        if self.is_stuck_here:
            problems.append(("stuck disk", self._why_stuck()))
        problems += [
            (
                "other disk",
                f"{node_name(self._env, node)} takes no messages because its disk is full: it lags"
                f" in {len(names)} partitions that are led here ({', '.join(names[:5])}"
                f"{', …' if len(names) > 5 else ''}) and catches up when it has room again.",
            )
            for node, names in sorted(lacking.items())
        ]
        return [
            {"group": METADATA_LOG, "topic": "", "about": about, "why": why}
            | ({"advice": advice_for(self._env)} if about == "disk" else {})
            for about, why in problems
        ]


def _is_slow(sync_ms: int, others_ms: int) -> bool:
    return others_ms > 0 and sync_ms >= max(SLOW_SYNC_MS, SLOW_FACTOR * others_ms)
