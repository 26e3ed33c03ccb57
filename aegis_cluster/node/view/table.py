"""The view's table: the nodes' latest announcements, leases, and its own clock.

The view is the soft state that all nodes share. A node announces its processes and load there.

The idea: a pure state machine that applies the log replicated by PySyncObj. It uses no wall clock
and no random numbers, so equal logs give equal tables. Its time is the sum of the ticks that
leaders write. A leader measures from the start of its own *epoch*, ticks of another epoch are
refused, and one tick is at most `TICK_MS_MAX`. So a change of leaders can slow the clock down, but
never make it jump ahead.

Each tick contains the leader's digest of the table after the previous tick. If a replica has
another digest at that point, it sets `diverged`, and its host discards it.

The rule it protects: `apply` never raises and never stops half-way. PySyncObj would repeat the
same exception at every tick, for ever.
"""

from __future__ import annotations

import hashlib
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from aegis_cluster import limits, versions
from aegis_cluster.node.view.leases import (
    REFUSED,
    TICK_MS_MAX,
    Lease,
    LeaseResult,
    LeaseTable,
)

UP_MS: Final = 7_000
"""A node without an announcement for this long is shown as down."""
FORGET_MS: Final = 600_000
"""A node without an announcement for this long is no longer shown."""
RECORD_BYTES_MAX: Final = 16 * limits.KIB
_VERSION: Final = versions.VIEW_TABLE.newest

REFUSAL: Final = LeaseResult(REFUSED)


class NodeRecord(NamedTuple):
    """A node's latest announcement, and its time on the table's clock."""

    announcement: dict[str, Any]
    seen_ms: int


class ViewTable:
    """One copy of the table. Every replica of the view has an equal one."""

    def __init__(self) -> None:
        self.clock_ms = 0
        self.epoch = 0
        """The term of the leader whose ticks advance the clock; 0 before the first."""
        self.nodes: dict[int, NodeRecord] = {}
        self.leases = LeaseTable()
        self.voters: tuple[int, ...] = ()
        """The voters; none until a leader has written them; see
        `versions.RESIZED_INTERNAL_LOGS`."""
        self.ticks = 0
        self.digest = b""
        """The digest of the table after `ticks` ticks."""
        self.diverged = False
        """Whether a leader's digest differed from ours. This is not part of the state."""

    def is_up(self, record: NodeRecord) -> bool:
        """Whether a node has announced itself recently."""
        return self.clock_ms - record.seen_ms <= UP_MS

    def clocks_ahead(self) -> dict[int, int]:
        """Return how many ms each node's wall clock is ahead of the median, for nodes that are up.

        The error may be some seconds, because announcements take time. With two nodes, the earlier
        clock counts as right.
        """
        offsets = {
            node: record.announcement["wall_ms"] - record.seen_ms
            for node, record in self.nodes.items()
            if self.is_up(record) and isinstance(record.announcement.get("wall_ms"), int)
        }
        if not offsets:
            return {}
        median = statistics.median_low(offsets.values())
        return {node: offset - median for node, offset in offsets.items()}

    # ---- commands

    def apply(self, blob: bytes) -> LeaseResult:
        """Apply one command. A malformed one is refused and changes nothing."""
        try:
            match msgpack.unpackb(blob, use_list=False):
                case ("node", int(node), dict(announcement)):
                    return self._node(node, announcement)
                case ("reign", int(term)):  # a leader begins its epoch
                    return self._begin_epoch(term)
                case ("voters", tuple(voters)):
                    return self._voters(voters)
                case ("tick", int(term), int(delta_ms), int(ticks), bytes(digest)):
                    return self._tick(term, delta_ms, ticks, digest)
                case (("acquire" | "renew" | "release") as action, *fields):
                    return self._lease(action, fields)
        except Exception:  # noqa: BLE001 - a malformed command; see the module's docstring
            return REFUSAL
        return REFUSAL

    def _node(self, node: int, announcement: Mapping[str, Any]) -> LeaseResult:
        known = node in self.nodes or len(self.nodes) < limits.VIEW_NODES_MAX
        if not known or len(msgpack.packb(announcement)) > RECORD_BYTES_MAX:
            return REFUSAL
        self.nodes[node] = NodeRecord(dict(announcement), self.clock_ms)
        return LeaseResult("announced")

    def _begin_epoch(self, term: int) -> LeaseResult:
        self.epoch = max(self.epoch, term)
        return LeaseResult("reigns")

    def _voters(self, voters: tuple[Any, ...]) -> LeaseResult:
        is_valid = all(type(node) is int and 0 < node <= limits.NODE_ID_MAX for node in voters)
        if not is_valid or not 0 < len(voters) <= limits.VIEW_NODES_MAX:
            return REFUSAL
        self.voters = tuple(sorted(set(voters)))
        return LeaseResult("voters")

    def _tick(self, term: int, delta_ms: int, ticks: int, digest: bytes) -> LeaseResult:
        if term != self.epoch or delta_ms < 0:
            return REFUSAL
        if ticks == self.ticks and digest != self.digest:
            self.diverged = True
        self.clock_ms += min(delta_ms, TICK_MS_MAX)
        self.leases.expire(self.clock_ms)
        for node in [n for n, r in self.nodes.items() if self.clock_ms - r.seen_ms > FORGET_MS]:
            del self.nodes[node]
        self.ticks += 1
        self.digest = hashlib.blake2b(msgpack.packb(self._state()), digest_size=8).digest()
        return LeaseResult("ticked")

    def _lease(self, action: str, fields: Sequence[Any]) -> LeaseResult:
        lease = check_lease(fields)
        if not self.epoch:
            return REFUSAL  # the clock has not started yet
        return self.leases.apply(action, *lease, now_ms=self.clock_ms, epoch=self.epoch)

    # ---- snapshots

    def to_fields(self) -> tuple[Any, ...]:
        """Return the whole state, for a snapshot."""
        return (_VERSION, self._state(), self.digest)

    def restore(self, fields: Any) -> None:
        """Load the state of a snapshot. Raises `ValueError`, `TypeError` or `KeyError`."""
        version, state, digest = fields
        if version != _VERSION:
            raise ValueError(f"a view of version {version}")
        clock_ms, epoch, ticks, last_token, nodes, leases, *voters = state
        self.voters = tuple(voters)
        self.clock_ms = clock_ms
        self.epoch = epoch
        self.ticks = ticks
        self.nodes = {node: NodeRecord(dict(record), seen_ms) for node, record, seen_ms in nodes}
        self.leases = LeaseTable({name: Lease(*lease) for name, *lease in leases}, last_token)
        self.digest = digest

    def _state(self) -> tuple[Any, ...]:
        nodes = tuple((node, r.announcement, r.seen_ms) for node, r in sorted(self.nodes.items()))
        leases = tuple((name, *lease) for name, lease in sorted(self.leases.held.items()))
        last_token = self.leases.last_token
        return (self.clock_ms, self.epoch, self.ticks, last_token, nodes, leases, *self.voters)


def check_lease(fields: Sequence[Any]) -> tuple[str, str, int, int]:
    """Return (name, holder, token, ttl_ms) of a lease request. Raises `ValueError`."""
    match fields:
        case [str(name), str(holder), int(token), int(ttl_ms)]:
            short = (
                0 < len(name) <= limits.LEASE_NAME_CHARS_MAX
                and 0 < len(holder) <= limits.LEASE_NAME_CHARS_MAX
            )
            lasts = limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX
            if short and lasts and token >= 0:
                return name, holder, token, ttl_ms
    raise ValueError(
        f"a lease has a name and a holder of 1 to {limits.LEASE_NAME_CHARS_MAX} characters, and"
        f" lasts {limits.LEASE_TTL_MS_MIN} to {limits.LEASE_TTL_MS_MAX} ms"
    )
