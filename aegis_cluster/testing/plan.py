"""The plan that a seed decides for a simulation: the cluster, its load, and the possible faults.

The idea, from FoundationDB and TigerBeetle: the seed also chooses the configuration, and many runs
allow only some kinds of faults. So the system recovers from time to time, and rare combinations
appear. A plan is plain data, which a test can change before it runs it."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from aegis_cluster import versions
from aegis_cluster.broker.machine_clock import DOUBT_TIMEOUT_MS
from aegis_cluster.raft.config import RaftConfig
from aegis_cluster.storage.types import StoreLimits
from aegis_cluster.testing.simulator.network import NetworkFaults
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

FAULTS: Final = (
    "kill",
    "power",
    "power_all",
    "pause_kill",
    "cut_kill",
    "disk_crash",
    "pause",
    "cut_node",
    "cut_half",
    "cut_one_way",
    "cut_leader",
    "reset",
    "sync_error",
    "write_error",
    "disk_full",
    "client_crash",
    "step_down",
    "wall_jump",
    "kill_shard",
    "reshard",
    "move",
)
"""All kinds of faults that a plan can have without further conditions."""

DISK_FAULTS: Final = ("rot", "roll_back", "cut_tail")
"""Damage to synced data. It happens on one node of a run at most, so that a good copy is left."""

LOST_DISK: Final = "wipe"
"""A node loses its directory and returns as a new member. This happens to one node at a time."""

CLOCK_FAULTS: Final = ("wall_jump", "wrong_boot")
"""A node's time of day jumps, or is wrong for a while after a restart of its machine."""

CLIENT_FAULT: Final = "hide"
"""No client reaches the node, but other nodes do."""

GATEWAY_FAULT: Final = "kill_gateway"
"""The gateways of a node end, and its shards continue."""

PARTIAL_FAULTS: Final = ("hung_sync", "block")
"""A node's syncs hang, or its connections in one direction pass nothing, while the rest works."""

SHARD_FAULT: Final = "pause_shard"
"""One shard stands still, and the other processes of its node continue."""

GROWTH_FAULT: Final = "growth"
"""The power or the disk's space fails when a journal grows."""

COORDINATOR_FAULTS: Final = ("kill_coordinator", "pause_coordinator", "cut_coordinator")
"""Faults of nodes that coordinate groups or transactions, if there are any."""

SHARDS_MAX: Final = 3

SMALL_STORE: Final = StoreLimits(
    segment_bytes=4 * 1024,
    journal_bytes=16 * 1024,
    index_interval_bytes=512,
    tail_cache_bytes=4 * 1024,
    checkpoint_interval_ms=200,
    reserve_bytes=1024,
    # In a group commit, up to two logs with this many bytes may bypass the journal.
    direct_log_bytes=1024,
    direct_logs=2,
    open_segments=2,
)


@dataclass(slots=True)
class MachineTraits:
    """The properties of one machine, drawn from the seed.

    drift: how much faster than virtual time its monotonic clock runs.
    """

    drift: float = 0.0
    wall_offset_ms: int = 0
    sync_us: int = 300
    sync_slow: float = 0.0
    """The share of syncs that take up to `sync_slow_us` longer."""
    sync_slow_us: int = 200 * MS


@dataclass(slots=True)
class TransactionLoad:
    """The settings of the transactional clients."""

    workers: int = 2
    """The number of group members that handle orders exactly once."""
    tellers: int = 2
    """The number of producers that move money without orders."""
    inputs: int = 2
    """The number of partitions of the orders."""
    accounts: int = 3
    """The number of partitions between which money is moved; at least two."""
    timeout_ms: int = 1_000
    aborted: float = 0.2
    """The share of transactions that are aborted on purpose."""
    think_us: int = 400 * MS
    """The longest pause of a worker between writing its results and committing its offsets, in
    which it may lose its membership."""
    balance_bytes: int = 0
    """The number of bytes added to each record of the compacted topic."""
    restarts: bool = False
    """Whether all nodes except one restart before the last read, and build their state from the
    compacted logs."""
    fault_kinds: tuple[str, ...] = ("freeze", "freeze", "crash", "zombie", "frozen zombie")
    """The faults of clients; see `TransactionRun`."""
    fault_every_us: int = 700 * MS
    """The mean time between two such faults."""
    repeated: float = 0.05
    """The share of requests that are delivered a second time."""
    repeated_us: int = 60 * SECOND
    """The longest delay of a repeated request; the shortest is 1 s."""


@dataclass(slots=True)
class Plan:
    """The settings of one run. Times are microseconds of virtual time."""

    nodes: int = 3
    shards: int = 1
    """The number of processes on each node, at first."""
    partitions: int = 1
    producers: int = 2
    readers: int = 1
    safety_us: int = 4 * SECOND
    """How long faults and load last."""
    heal_us: int = 20 * SECOND
    """The time in which everything must work again after the faults have ended."""
    down_after_heal: int = 0
    """The number of nodes (a minority) that stay dead while progress is required, and return
    later."""
    write_every_us: int = 60 * MS
    records_max: int = 3
    value_bytes_max: int = 0
    pause_from_us: int = 0
    pause_to_us: int = 0
    """Between these times nobody writes, so that logs may stop their heartbeats."""
    faults: dict[str, int] = field(default_factory=dict)
    """Kind of fault -> weight; other kinds do not happen."""
    fault_every_us: int = 400 * MS
    network: NetworkFaults = field(default_factory=NetworkFaults)
    machines: list[MachineTraits] = field(default_factory=list)
    limits: StoreLimits = SMALL_STORE
    raft: RaftConfig = field(default_factory=RaftConfig)
    retention_ms: int | None = None
    retention_bytes: int | None = None
    lease_us: int = 0
    """The mean time until a lease goes to another client; 0 for no lease."""
    snapshot_frames: int = 100_000
    """The number of log entries after which a snapshot of the state is due."""
    transactions: TransactionLoad | None = None
    events: bool = False
    """Whether clients write, limit and delete streams of events, whose space is reclaimed."""
    passing: bool = False
    """Whether a client creates and deletes a topic again and again."""
    workloads: tuple[str, ...] = ()
    """The names of the workloads to run, from `workloads.WORKLOADS`."""
    interrupted: float = 0.0
    """The share of helper threads' jobs that are interrupted."""
    wall_patience_ms: int = DOUBT_TIMEOUT_MS
    """The time after which a node accepts a jump of its time of day."""
    producers_known: int = 0
    """The limit for producers that a partition remembers; 0 for the product's default."""
    slice_rows: int = 0
    """The limit for rows in one chunk of a state's snapshot, when it is stored or sent; 0 for the
    product's default. With a limit, the cache of event streams is tiny too.
    """
    finalized: int = versions.NEWEST
    """The release whose formats the cluster writes; the newest, as in every new cluster."""

    @property
    def expires(self) -> bool:
        """Whether records are deleted by age or by size."""
        return self.retention_ms is not None or self.retention_bytes is not None

    @property
    def damages_disks(self) -> bool:
        """Whether a node may lose data, so that no other one may be dead then."""
        return any(kind in self.faults for kind in (*DISK_FAULTS, LOST_DISK))

    @property
    def needs_all(self) -> bool:
        """Whether all nodes must be alive while progress is required."""
        return self.nodes == 1 or self.damages_disks or "move" in self.faults

    def settle(self) -> None:
        """Remove combinations that not even a correct cluster can survive."""
        if self.nodes == 1:
            for kind in (*DISK_FAULTS, LOST_DISK, "move"):
                self.faults.pop(kind, None)
        if any(kind in self.faults for kind in DISK_FAULTS):
            # A move can leave a log with two voters for a while. If one of them then has a
            # damaged disk, there is no majority to elect a leader, so it cannot be repaired.
            self.faults.pop("move", None)
        if self.needs_all:
            self.down_after_heal = 0


def draw_plan(rng: random.Random) -> Plan:
    """Choose everything that all seeds have."""
    plan = Plan(
        nodes=rng.choice((1, 3, 3, 3, 3, 4, 5)),
        shards=rng.choice((1, 1, 1, 1, 2, 3)),
        partitions=rng.choice((1, 1, 2, 3)),
        producers=rng.choice((1, 2, 3)),
        readers=rng.choice((1, 1, 2)),
        safety_us=rng.choice((1, 2, 4)) * SECOND,
        write_every_us=rng.choice((40, 100, 250)) * MS,
        records_max=rng.choice((1, 3)),
        value_bytes_max=rng.choice((0, 0, 400, 2_000)),
        fault_every_us=rng.choice((150, 400, 1_000)) * MS,
        network=_draw_network(rng),
        raft=_draw_raft(rng),
        snapshot_frames=rng.choice((3, 20, 100_000)),
    )
    plan.limits = _draw_limits(rng, plan.value_bytes_max)
    plan.down_after_heal = rng.randint(0, 1)
    plan.machines = [_draw_machine(rng) for _ in range(plan.nodes)]
    if rng.random() < 0.3:
        plan.safety_us = 5 * SECOND
        plan.pause_from_us = SECOND // 2
        plan.pause_to_us = 4 * SECOND
    if rng.random() < 0.9:
        some = rng.sample(FAULTS, rng.randint(1, 6))
        plan.faults = {kind: rng.choice((1, 3)) for kind in sorted(some)}
    if rng.random() < 0.3:
        plan.faults[rng.choice((*DISK_FAULTS, LOST_DISK, LOST_DISK))] = rng.choice((1, 3))
    if rng.random() < 0.2:
        plan.lease_us = rng.choice((300, 1_000)) * MS
    plan.settle()
    return plan


CLOCKS_SHARE: Final = 1 / 8
"""The share of seeds with wrong clocks; the shares of other additions follow."""
TRANSACTIONAL_SHARE: Final = 1 / 24
"""Small, since these seeds take many times longer than others."""
EVENTS_SHARE: Final = 1 / 12
SLICED_SHARE: Final = 1 / 4
INTERRUPTED_SHARE: Final = 1 / 4
PASSING_SHARE: Final = 1 / 8
HIDDEN_SHARE: Final = 1 / 4
"""The share of those seeds that have faults."""
PARTIAL_SHARE: Final = 1 / 4
"""The share of seeds with faults that also have partial failures."""
PAUSED_SHARD_SHARE: Final = 1 / 4
"""The share of seeds with faults that also pause single shards."""
WORKLOAD_SHARE: Final = 1 / 8
GROWING_SHARE: Final = 1 / 4
"""The share of seeds whose journals begin small and grow."""


def draw_additions(plan: Plan, seed: int, workloads: Sequence[str]) -> None:
    """Add what only some seeds have. Each addition has its own random generator, so that a new one
    does not change any seed's other parts.

    workloads: the names to choose from.
    """

    def generator(part: str) -> random.Random:
        return random.Random(f"{part} {seed}")

    rng = generator("retention")
    kind = rng.choice(("all", "all", "all", "time", "bytes"))
    if kind == "time":
        plan.retention_ms = rng.choice((300, 2_000))
    elif kind == "bytes":
        plan.retention_bytes = rng.choice((1_000, 10_000))
    if (rng := generator("transactions")).random() < TRANSACTIONAL_SHARE:
        add_transactions(plan, rng)
    plan.events = generator("events").random() < EVENTS_SHARE
    plan.passing = generator("passing").random() < PASSING_SHARE
    if (rng := generator("clocks")).random() < CLOCKS_SHARE:
        add_wrong_clocks(plan, rng)
    if (rng := generator("interruptions")).random() < INTERRUPTED_SHARE:
        plan.interrupted = rng.choice((0.02, 0.1))
    if (rng := generator("slices")).random() < SLICED_SHARE:
        plan.slice_rows = rng.choice((1, 3))
    if plan.faults and (rng := generator("hidden")).random() < HIDDEN_SHARE:
        plan.faults[CLIENT_FAULT] = rng.choice((1, 3))
    if plan.faults and (rng := generator("partial")).random() < PARTIAL_SHARE:
        plan.faults[rng.choice(PARTIAL_FAULTS)] = rng.choice((1, 3))
    if plan.faults and (rng := generator("paused shards")).random() < PAUSED_SHARD_SHARE:
        plan.faults[SHARD_FAULT] = rng.choice((1, 3))
    if (rng := generator("workload")).random() < WORKLOAD_SHARE:
        plan.workloads = (rng.choice(workloads),)
    if generator("journals").random() < GROWING_SHARE:
        add_growing_journals(plan)


def add_growing_journals(plan: Plan) -> None:
    """Let journals begin with a quarter of their size, and let the disk fail when they grow."""
    plan.limits = replace(plan.limits, new_journal_bytes=plan.limits.journal_bytes // 4)
    if plan.faults:
        plan.faults[GROWTH_FAULT] = 3


def add_wrong_clocks(plan: Plan, rng: random.Random) -> None:
    """Add clocks that jump or start wrong, and let records expire by age."""
    plan.retention_ms = rng.choice((500, 2_000))
    plan.retention_bytes = None
    plan.wall_patience_ms = rng.choice((200, 1_000, DOUBT_TIMEOUT_MS))
    for kind in CLOCK_FAULTS:
        plan.faults[kind] = rng.choice((1, 3))


def add_transactions(plan: Plan, rng: random.Random) -> None:
    """Add transactions, and faults of their coordinators."""
    plan.transactions = TransactionLoad(
        workers=rng.choice((2, 3)),
        tellers=rng.choice((0, 1, 2)),
        inputs=rng.choice((1, 2, 3)),
        accounts=rng.choice((2, 3)),
        timeout_ms=rng.choice((1_000, 2_000, 6_000)),
        aborted=rng.choice((0.05, 0.3)),
        fault_every_us=rng.choice((500, 2_000)) * MS,
        repeated=rng.choice((0.0, 0.03, 0.1)),
        repeated_us=rng.choice((5, 5, 5, 60)) * SECOND,
        restarts=rng.random() < 0.5,
        balance_bytes=rng.choice((0, 200)),
    )
    plan.safety_us = max(plan.safety_us, 6 * SECOND)
    for kind in COORDINATOR_FAULTS:
        if plan.faults and rng.random() < 0.5:
            plan.faults[kind] = rng.choice((1, 3))


def _draw_network(rng: random.Random) -> NetworkFaults:
    return NetworkFaults(
        latency_us=rng.choice((50, 200, 5_000)),
        jitter_us=rng.choice((50, 300, 20_000)),
        loss=rng.choice((0.0, 0.0, 0.005, 0.05)),
        duplication=rng.choice((0.0, 0.0, 0.05)),
        reordering=rng.choice((0.0, 0.0, 0.1)),
        slow=rng.choice((0.0, 0.0, 0.02)),
    )


def _draw_raft(rng: random.Random) -> RaftConfig:
    # An idle log stops its heartbeats after so many ticks; 0: never.
    return RaftConfig(
        quiet_ticks=rng.choice((5, 30, 0)),
        append_bytes_max=rng.choice((4_000, 20_000, 4_000_000)),
        in_flight_bytes_max=rng.choice((5_000_000, 16_000_000)),
        in_flight_appends_max=rng.choice((2, 8, 64)),
        probe_bytes_max=rng.choice((0, 200, 64_000)),
    )


def _draw_limits(rng: random.Random, value_bytes_max: int) -> StoreLimits:
    limits = replace(SMALL_STORE, checkpoint_interval_ms=rng.choice((50, 200, 1_000)))
    if value_bytes_max > 400 or rng.random() < 0.3:
        limits = replace(limits, journal_bytes=64 * 1024, segment_bytes=64 * 1024)
    return limits


def _draw_machine(rng: random.Random) -> MachineTraits:
    return MachineTraits(
        drift=rng.choice((0.0, 0.0, 0.01, -0.01, 0.05)),
        wall_offset_ms=rng.choice((0, 0, -3_600_000, 500)),
        sync_us=rng.choice((100, 300, 5_000, 30_000)),
        sync_slow=rng.choice((0.0, 0.0, 0.05, 0.3)),
    )
